// A dialog that sends one change, and stays open if the change fails.

import { postponeSignOut, token } from "./api.js";
import { confirmAction, failureCard, openDialog, showLateFailure, whenClosed } from "./dialog.js";
import { button, form, h, note, row } from "./dom.js";

/**
 * Resolve to the result of `report`, or to undefined if the dialog is closed without a successful change.
 * `send` gets the form's non-empty fields by name, and `report` gets its result after the dialog has closed.
 * `findHarms` gets the same fields, and returns paragraphs. If there are any, they are shown below `question` first,
 * with a button that says `answer`.
 */
export async function changeDialog(options) {
  const { title, body, action, isDestructive = false, ifUnknown, question, answer, findHarms, send, report } = options;
  const session = token.get();
  const content = h("div", {}, body);
  const progress = h("div", {});
  const cancel = button("Cancel", () => isSending || dialog.close());
  const confirm = h("button", { className: isDestructive ? "danger" : "primary" }, action);
  const actions = isDestructive ? row(cancel, confirm) : row(confirm, cancel);
  const fields = Object.assign(form(submit, content, progress, actions), { className: "editor" });
  const dialog = openDialog(title, fields);
  let isSending = false;
  let attempt;
  let unknown = null;

  function submit() {
    if (isSending) return;
    attempt = sendAndReport();
  }

  async function sendAndReport() {
    const entries = [...new FormData(fields)].map(([name, value]) => [name, value.trim()]);
    const values = Object.fromEntries(entries.filter(([, value]) => value));
    const { promise: outcomeSeen, resolve: allowSignOut } = Promise.withResolvers();
    isSending = true;
    try {
      if (findHarms && !(await isAccepted(values))) {
        isSending = false;
        return progress.replaceChildren();
      }
      progress.replaceChildren(note("Sending…"));
      postponeSignOut(outcomeSeen);
      const response = await send(values);
      dialog.close();
      await dismissed;
      if (session === token.get()) return await report(response);
    } catch (problem) {
      isSending = false;
      problem.message = withLabel(problem);
      if (problem.isUnknown) unknown = problem;
      if (session === token.get()) await showFailure(failureCard(`${action} failed`, problem, unknown, ifUnknown));
    } finally {
      // A change with an unknown outcome may be the very reason why the token is rejected, so its advice stays too.
      allowSignOut(unknown && dismissed);
    }
  }

  async function isAccepted(values) {
    progress.replaceChildren(note("Checking…"));
    const harms = await findHarms(values);
    progress.replaceChildren();
    if (!harms.length) return session === token.get();
    return dialog.open && confirmAction(question, answer, harms);
  }

  /** Return the node's message, with the label of a rejected field in place of its name in the API. */
  function withLabel({ message, fields: { parameter } = {} }) {
    const label = parameter && fields.elements.namedItem(parameter)?.labels[0].firstChild.textContent;
    return label ? message.replace(`Invalid ${parameter}:`, `Invalid ${label.toLowerCase()}:`) : message;
  }

  async function showFailure(failure) {
    if (!dialog.open) return showLateFailure(title, failure);
    progress.replaceChildren(failure);
    failure.focus();
  }

  dialog.addEventListener("cancel", (event) => isSending && event.preventDefault());
  if (isDestructive) {
    Object.assign(dialog, { role: "alertdialog", ariaDescription: content.textContent });
    cancel.focus();
  }
  const dismissed = whenClosed(dialog);
  return dismissed.then(() => attempt);
}
