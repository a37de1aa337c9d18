// Modal dialogs, and the other parts that the pages which change something have in common.

import { alertCard, confirmRow, h, heading, p } from "./dom.js";

/** Open and return a modal dialog. Closing it removes it from the page, and returns the focus to where it was. */
export function openDialog(title, ...body) {
  const titleElement = heading(title);
  const dialog = h("dialog", { ariaLabel: titleElement.textContent }, titleElement, body);
  dialog.addEventListener("close", () => {
    dialog.remove();
    if (document.activeElement === document.body) document.querySelector("h1").focus();
  });
  // The second half of a double click must not press a button that has just appeared under the pointer.
  const ignoreDoubleClick = (event) => {
    if (event.detail < 2 || !event.target.closest("button")) return;
    event.preventDefault();
    event.stopPropagation();
  };
  dialog.addEventListener("click", ignoreDoubleClick, { capture: true });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export const whenClosed = (dialog) => new Promise((resolve) => dialog.addEventListener("close", resolve));

export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/** Ask before a destructive action, and resolve to true if the user confirms it. The focus starts on Cancel. */
export function confirmAction(title, actionLabel, ...body) {
  const question = h("div", {}, body);
  const actions = confirmRow(actionLabel, () => dialog.close("yes"), () => dialog.close());
  actions.firstChild.autofocus = true;
  const dialog = openDialog(title, question, actions);
  Object.assign(dialog, { role: "alertdialog", ariaDescription: question.textContent });
  return whenClosed(dialog).then(() => dialog.returnValue === "yes");
}

/** Describe a failed change. `title` is used only if the change was certainly not applied. */
export function failureCard(title, problem, adviceIfUnknown) {
  if (!problem.isUnknown) return alertCard(title, p(problem.message));
  return alertCard("Outcome unknown", p(problem.message), p(adviceIfUnknown ?? "The change may have been applied."));
}

/** Wrap an asynchronous function so that calls are ignored while one is running. */
export function exclusive(action) {
  let isRunning = false;
  return async (...parameters) => {
    if (isRunning) return;
    isRunning = true;
    try {
      return await action(...parameters);
    } finally {
      isRunning = false;
    }
  };
}
