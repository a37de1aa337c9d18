// The form that creates or edits a key. A failed save leaves the form as it is, so the user's text is never lost.

import { confirmAction, failureCard, showLateFailure } from "./dialog.js";
import { alertCard, button, field, h, input, keyName, note, p, row } from "./dom.js";
import { apiDuration, duration, expiry, parseSeconds, size } from "./format.js";
import { readKey } from "./store.js";
import { editableForm, formatJson, isJsonDocument, jsonError, textOf, toBase64, valueView } from "./value.js";
import { ConditionalWriter } from "./writes.js";

const JSON_TYPE = /^[^;]*[/+]json\s*(;|$)/i;
const TEXT_TYPE = "text/plain; charset=utf-8";
/** The API accepts no more than this in one request, whatever the node's limit for one value is. */
const FILE_BYTES_MAX = 16 << 20;

/** The forms with unsaved changes, by URL fragment. They survive a visit to another page. */
export const drafts = new Map();
addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/**
 * Create the form for a key. `entry` is the stored value, or null for a new key whose name starts as `key`.
 * The form ends with a `finished` event. Its detail has `savedKey` and `message`, unless the user cancelled.
 */
export function editor(key, entry) {
  const page = location.hash;
  const name = nameField(key);
  const value = valueField(entry?.bytes ?? new Uint8Array());
  const type = input({ value: entry?.content_type ?? "", placeholder: "Text or JSON, as detected" });
  const ttl = expiryField(entry);
  const feedback = h("div", {});
  const controls = h("fieldset", {});
  const writer = new ConditionalWriter();
  /** The key and the version of the last attempt, and its effect on the expiry, which the user has accepted. */
  let last = { target: key, base: entry, harm: null };
  let isEdited = false;
  let hasNewType = false;
  const targetKey = () => (entry ? key : name.key());
  const isChanged = () =>
    targetKey() !== key || value.isChanged() || type.value !== (entry?.content_type ?? "") || ttl.isChanged();

  /** Return the write. Whatever the user did not change is taken from `base`, the version that the write replaces. */
  const operation = (base) => {
    // Undoing an edit that may have been saved is a change too.
    isEdited = !entry || value.isChanged() || (isEdited && Boolean(writer.unknown));
    hasNewType = type.value !== entry?.content_type || (hasNewType && Boolean(writer.unknown));
    const bytes = isEdited ? value.bytes() : (base ?? entry).bytes;
    const contentType = (hasNewType ? type.value.trim() : (base ?? entry).content_type) || detectType(bytes);
    if ((isEdited || hasNewType) && JSON_TYPE.test(contentType)) requireJson(textOf(bytes) ?? "");
    return { op: "put", value_base64: toBase64(bytes), content_type: contentType, ...ttl.fields(base) };
  };
  /** Write the form over `base`. Return a card if that is a conflict. */
  const save = async (target, base) => {
    if (entry && !isChanged() && !writer.unknown) return finish({ savedKey: target, message: "Nothing was changed." });
    const isSaved = await writer.writeIfUnchanged(target, base, operation(base));
    if (isSaved) return finish({ savedKey: target, message: "Saved." });
    const outcome = `${writer.describeConflict("saved")} Your text is still in the form.`;
    try {
      const current = await readKey(target);
      return conflictCard(entry, current, outcome, () => submit({ target, base: current }));
    } catch (problem) {
      const reason = problem.status !== 403 && p(`The stored value cannot be read. ${problem.message}`);
      return alertCard(conflictTitle(entry), p(outcome), reason);
    }
  };
  const describeFailure = (problem) => {
    const advice = "The key may have been saved. It is safe to save again, and your text is still in the form.";
    return failureCard("Cannot save the key", problem, writer.unknown, advice);
  };
  /** Save the form over the version that the user has `seen`, unless the key's name has been edited since. */
  const submit = async (seen) => {
    if (!form.reportValidity()) return;
    const target = targetKey();
    const base = target === seen.target ? seen.base : null;
    const harm = ttl.describeHarm(base);
    const isAccepted = !harm || (writer.unknown && harm === last.harm);
    if (!isAccepted && !(await confirmAction("Let the key expire sooner?", "Shorten its life", p(harm)))) return;
    if (!entry && !writer.unknown && !(await acceptsOddities(target, type.value.trim() ? "" : value.text()))) return;
    last = { target, base, harm };
    drafts.set(page, form);
    feedback.replaceChildren();
    controls.disabled = true;
    const failure = await save(target, base).catch(describeFailure);
    controls.disabled = false;
    if (!failure) return;
    feedback.replaceChildren(failure);
    if (form.isConnected) failure.focus();
    else showLateFailure(["Save ", keyName(target)], failure, page);
  };
  const onsubmit = (event) => {
    event.preventDefault();
    submit(last);
  };
  const cancel = async () => {
    const effect = writer.unknown ? "An earlier attempt to save them may have been applied." : "They are not saved.";
    if (!isChanged() || (await confirmAction("Discard your changes?", "Discard changes", p(effect)))) finish({});
  };
  const finish = (detail) => {
    drafts.delete(page);
    form.dispatchEvent(new CustomEvent("finished", { bubbles: true, detail }));
  };
  const settings = row(field("Content type", type), ttl.element);
  const actions = row(h("button", { className: "primary" }, "Save"), button("Cancel", cancel));
  controls.append(entry ? "" : row(name.element), value.element, settings, actions);
  const form = h("form", { className: "editor", onsubmit, oninput: () => drafts.set(page, form) }, controls, feedback);
  return form;
}

/** Create the control for a new key's name. An input drops line breaks, so it shows those of `prefix` as symbols. */
function nameField(prefix) {
  const shown = prefix.replaceAll("\r", "␍").replaceAll("\n", "␊");
  const name = input({ value: shown, required: true });
  const key = () => (name.value.startsWith(shown) ? prefix + name.value.slice(shown.length) : name.value);
  return { element: field("Key", name), key };
}

/** Ask about a new key that is probably a mistake. `text` is its value if the content type is to be detected. */
async function acceptsOddities(key, text) {
  const reason = /^\s*[{[]/.test(text) && jsonError(text);
  if (key.endsWith("/")) {
    const effect = p("The key has no name after the last slash. It would be stored under the name of its folder.");
    if (!(await confirmAction(["Create the key ", keyName(key), "?"], "Create the key", effect))) return false;
  }
  const effect = p(`The value starts like JSON, but is not valid: ${reason}. It would be stored as plain text.`);
  return !reason || confirmAction("Store the value as text?", "Store as text", effect);
}

function detectType(bytes) {
  const text = textOf(bytes);
  if (text === null) return "application/octet-stream";
  return isJsonDocument(text) ? "application/json" : TEXT_TYPE;
}

function requireJson(text) {
  const reason = jsonError(text);
  if (reason) throw new Error(`Invalid JSON: ${reason}. Correct the value, or choose another content type.`);
}

/** Create the controls for the value: a text area, a button that indents JSON, and a file to load the value from. */
function valueField(stored) {
  const area = h("textarea", { rows: 12, spellcheck: false, autocapitalize: "off" });
  const hint = note();
  const file = h("input", { type: "file" });
  let editable;
  let isFromFile = false;
  const indent = button("Format JSON", () => {
    const reason = jsonError(area.value);
    hint.textContent = reason ? `Invalid JSON: ${reason}.` : editable.hint;
    if (reason) return;
    area.value = (area.value.startsWith("\uFEFF") ? "\uFEFF" : "") + formatJson(area.value);
    area.dispatchEvent(new Event("input", { bubbles: true }));
  });
  const load = (bytes) => {
    editable = editableForm(bytes);
    area.value = editable.text;
    hint.textContent = editable.hint;
    area.readOnly = Boolean(editable.isReadOnly);
    indent.hidden = Boolean(editable.isHex);
  };
  file.onchange = async () => {
    const [chosen] = file.files;
    if (!chosen) return;
    file.setCustomValidity("The file is still being loaded."); // Saving now would store the previous value.
    try {
      if (chosen.size > FILE_BYTES_MAX) throw new Error(`It has ${size(chosen.size)}, which is too large.`);
      load(new Uint8Array(await chosen.arrayBuffer()));
      isFromFile = true;
    } catch (error) {
      file.value = "";
      hint.textContent = `The file was not loaded. ${error.message}`;
    }
    file.setCustomValidity("");
  };
  load(stored);
  return {
    element: h("div", {}, field("Value", area), hint, row(indent, field("Load a file", file))),
    isChanged: () => isFromFile || area.value !== editable.text,
    text: () => area.value,
    bytes: () => editable.toBytes(area.value),
  };
}

/** Create the controls for the expiry. `fields(base)` returns the fields of the write that replaces `base`. */
function expiryField(entry) {
  const choices = { ...(entry && { keep: "Keep as it is" }), never: "Never", after: "After a time to live" };
  const mode = h("select", {}, Object.entries(choices).map(([value, label]) => h("option", { value }, label)));
  const time = input({ placeholder: "30s, 5m, 12h or 7d" });
  const timeField = Object.assign(field("Time to live", time), { hidden: true });
  mode.onchange = () => (timeField.hidden = mode.value !== "after");
  const fields = (base) => {
    if (mode.value === "after") return { ttl: apiDuration(time.value.trim().replace(/^[\d,]+(\.\d+)?$/, "$&s")) };
    if (mode.value === "keep" && !base && "expires_in" in entry) {
      throw new Error("The key no longer exists, so its expiry cannot be kept. Choose a new expiry, and save again.");
    }
    return { keep_ttl: mode.value === "keep" };
  };
  const describeHarm = (base) => {
    const seconds = base && mode.value === "after" ? parseSeconds(fields(base).ttl) : NaN;
    if (!(seconds > 0 && seconds < (base.expires_in ?? Infinity))) return null;
    const before = "expires_in" in base ? `expires ${expiry(base.expires_in)}` : "never expires";
    return `At present, the key ${before}. After this change it is deleted in ${duration(seconds)}.`;
  };
  return { element: [field("Expiry", mode), timeField], isChanged: () => mode.selectedIndex > 0, fields, describeHarm };
}

const conflictTitle = (entry) => `Conflict: the key ${entry ? "was changed after you opened it" : "already exists"}`;

function conflictCard(entry, current, outcome, overwrite) {
  if (!current) {
    return alertCard("Conflict: the key was deleted or has expired", p(outcome), button("Create it", overwrite));
  }
  return alertCard(
    conflictTitle(entry),
    p(outcome, ` The stored value (type: ${current.content_type}, expires: ${expiry(current.expires_in)}) is:`),
    valueView(current.bytes),
    row(button("Overwrite with my changes", overwrite, "danger")),
  );
}
