// A dialog that sends one change, and stays open if the change fails.

import { postponeSignOut, token } from "./api.js";
import { failureCard, openDialog, whenClosed } from "./dialog.js";
import { button, form, h, note, p, row } from "./dom.js";

/**
 * Resolve to the result of `report`, or to undefined if the dialog is closed without a successful change.
 * `send` gets the form's non-empty fields by name, and `report` gets its result after the dialog has closed.
 */
export async function changeDialog({ title, body, action, isDestructive = false, ifUnknown, send, report }) {
  const session = token.get();
  const content = h("div", {}, body);
  const progress = h("div", {});
  const cancel = button("Cancel", () => isSending || dialog.close());
  const confirm = h("button", { className: isDestructive ? "danger" : "primary" }, action);
  const fields = Object.assign(form(submit, content, progress, row(confirm, cancel)), { className: "editor" });
  const dialog = openDialog(title, fields);
  let isSending = false;
  let attempt;
  let unknown = null; // A refused retry does not show whether an earlier attempt was applied.

  function submit() {
    if (isSending) return;
    attempt = sendAndReport();
    postponeSignOut(finished);
  }

  async function sendAndReport() {
    const values = [...new FormData(fields)].map(([name, value]) => [name, value.trim()]);
    isSending = true;
    progress.replaceChildren(note("Sending…"));
    try {
      const response = await send(Object.fromEntries(values.filter(([, value]) => value)));
      dialog.close();
      await dismissed;
      if (session === token.get()) return report(response);
    } catch (problem) {
      isSending = false;
      if (problem.isUnknown) unknown = problem;
      const failure = failureCard(`${action} failed`, unknown ?? problem, ifUnknown);
      if (unknown && unknown !== problem) failure.append(p(`A later attempt failed. ${problem.message}`));
      if (session === token.get()) await showFailure(failure);
    }
  }

  async function showFailure(failure) {
    if (dialog.open) {
      progress.replaceChildren(failure);
      return failure.focus();
    }
    // The user left the page while the request was in progress.
    const notice = openDialog(title, failure, row(button("Close", () => notice.close())));
    await whenClosed(notice);
  }

  dialog.addEventListener("cancel", (event) => isSending && event.preventDefault());
  if (isDestructive) {
    Object.assign(dialog, { role: "alertdialog", ariaDescription: content.textContent });
    cancel.focus();
  }
  const dismissed = whenClosed(dialog);
  const finished = dismissed.then(() => attempt);
  return finished;
}
