// The form that creates or edits a key. A failed save leaves the form as it is, so the user's text is never lost.

import { confirmAction } from "./dialog.js";
import { alertCard, button, field, h, input, note, p, row } from "./dom.js";
import { duration, expiry, parseSeconds, size } from "./format.js";
import { readKey, writeIfUnchanged } from "./store.js";
import { editableForm, formatJson, isJsonDocument, jsonError, textOf, toBase64, valueView } from "./value.js";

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
  const targetKey = () => (entry ? key : name.key());

  /** Return the write. Whatever the user did not change is taken from `base`, the version that the write replaces. */
  const operation = (base) => {
    const isEdited = !entry || value.isChanged();
    const hasNewType = type.value !== entry?.content_type;
    const bytes = isEdited ? value.bytes() : (base ?? entry).bytes;
    const contentType = (hasNewType ? type.value.trim() : (base ?? entry).content_type) || detectType(bytes);
    if ((isEdited || hasNewType) && JSON_TYPE.test(contentType)) requireJson(textOf(bytes) ?? "");
    return { op: "put", value_base64: toBase64(bytes), content_type: contentType, ...ttl.fields(base) };
  };
  const save = async (target, base) => {
    const isUntouched = entry && !value.isChanged() && type.value === entry.content_type && !ttl.isChanged();
    if (!isUntouched && !(await writeIfUnchanged(target, base, operation(base)))) {
      const current = await readKey(target).catch((problem) => {
        throw problem.status === 403 ? new Error("Conflict: the key already exists. Nothing was saved.") : problem;
      });
      const overwrite = () => save(targetKey(), targetKey() === target ? current : null);
      return feedback.replaceChildren(conflictCard(entry, current, () => attempt(overwrite)));
    }
    finish({ savedKey: target, message: isUntouched ? "Nothing was changed." : "Saved." });
  };
  const attempt = async (action) => {
    feedback.replaceChildren();
    controls.disabled = true;
    try {
      await action();
    } catch (problem) {
      feedback.replaceChildren(alertCard("Cannot save the key", p(problem.message)));
    }
    controls.disabled = false;
    feedback.firstChild?.focus();
  };
  const onsubmit = async (event) => {
    event.preventDefault();
    const harm = ttl.describeHarm();
    if (harm && !(await confirmAction("Let the key expire sooner?", "Shorten its life", p(harm)))) return;
    attempt(() => save(targetKey(), entry));
  };
  const finish = (detail) => {
    drafts.delete(page);
    form.dispatchEvent(new CustomEvent("finished", { bubbles: true, detail }));
  };
  const settings = row(field("Content type", type), ttl.element);
  const actions = row(h("button", { className: "primary" }, "Save"), button("Cancel", () => finish({})));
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
    if (mode.value === "after") return { ttl: time.value.trim().replace(/^\d+(\.\d+)?$/, "$&s") };
    if (mode.value === "keep" && !base && "expires_in" in entry) {
      throw new Error("The key no longer exists, so its expiry cannot be kept. Choose a new expiry, and save again.");
    }
    return { keep_ttl: mode.value === "keep" };
  };
  const describeHarm = () => {
    const seconds = entry && mode.value === "after" ? parseSeconds(fields(entry).ttl) : NaN;
    if (!(seconds > 0 && seconds < (entry.expires_in ?? Infinity))) return null;
    const before = "expires_in" in entry ? `expires ${expiry(entry.expires_in)}` : "never expires";
    return `At present, the key ${before}. After this change it is deleted in ${duration(seconds)}.`;
  };
  return { element: [field("Expiry", mode), timeField], isChanged: () => mode.value !== "keep", fields, describeHarm };
}

function conflictCard(entry, current, retry) {
  const kept = "Nothing was saved, and your text is still in the form.";
  if (!current) return alertCard("Conflict: the key was deleted or has expired", p(kept), button("Create it", retry));
  return alertCard(
    entry ? "Conflict: the key was changed after you opened it" : "Conflict: the key already exists",
    p(kept, ` The stored value (type: ${current.content_type}, expires: ${expiry(current.expires_in)}) is:`),
    valueView(current.bytes),
    row(button("Overwrite with my changes", retry, "danger")),
  );
}
