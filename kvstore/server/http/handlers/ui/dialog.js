// Modal dialogs, and the other parts that the pages which change something have in common.

import { alertCard, button, h, heading, p, row } from "./dom.js";

const DOUBLE_TAP_MS = 400;
const IGNORE_POINTER = { pointerEvents: ["none", "none"] };

/** Open and return a modal dialog. Closing it removes it from the page, and returns the focus to where it was. */
export function openDialog(title, ...body) {
  const titleElement = heading(title);
  const dialog = h("dialog", { ariaLabel: titleElement.textContent }, titleElement, body);
  dialog.addEventListener("close", () => {
    dialog.remove();
    // The second half of a double tap on an answer must not reach the page below.
    for (const part of document.querySelectorAll("header, main")) part.animate(IGNORE_POINTER, DOUBLE_TAP_MS);
    if (document.activeElement === document.body) document.querySelector("h1")?.focus();
  });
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
  const actions = row(button("Cancel", () => dialog.close()), button(actionLabel, () => dialog.close("yes"), "danger"));
  actions.firstChild.autofocus = true;
  const dialog = openDialog(title, question, actions);
  Object.assign(dialog, { role: "alertdialog", ariaDescription: question.textContent });
  return whenClosed(dialog).then(() => dialog.returnValue === "yes");
}

/**
 * Describe a failed change. `title` is used only if the change was certainly not applied.
 * `unknown` is the Problem of the last attempt with an unknown outcome, which a later refusal does not resolve.
 */
export function failureCard(title, problem, unknown, adviceIfUnknown = "The change may have been applied.") {
  if (!unknown) return alertCard(title, p(problem.message));
  const later = problem !== unknown && p(`A later attempt failed too. ${problem.message}`);
  return alertCard("Outcome unknown", p(unknown.message), later, p(adviceIfUnknown));
}

/**
 * Show the card of a change that failed after the user had left its page, and resolve when the dialog is closed.
 * `page` is the URL fragment to which the user can return. The card's own buttons work only on that page.
 */
export async function showLateFailure(title, failure, page = undefined) {
  if (!document.querySelector("main")) return; // The user has signed out.
  const copy = failure.cloneNode(true);
  for (const control of copy.querySelectorAll(".row, button")) control.remove();
  const goBack = () => {
    dialog.close();
    location.hash = page;
  };
  const dialog = openDialog(title, copy, row(button("Close", () => dialog.close()), page && button("Go back", goBack)));
  copy.focus();
  await whenClosed(dialog);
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
