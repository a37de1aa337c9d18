// The pages that show, edit, delete and create one key. They do not refresh, so the user acts on what is shown.

import { confirmAction, failureCard, showLateFailure } from "./dialog.js";
import { alertCard, button, card, code, h, keyName, link, literal, note, p, pageUrl, propertyList } from "./dom.js";
import { destructiveButton, row, statusCard } from "./dom.js";
import { drafts, editor } from "./editor.js";
import { breadcrumbs, folderOf, weakReadCard } from "./folders.js";
import { expiry, size } from "./format.js";
import { may } from "./permissions.js";
import { readKey, readStrongOrWeak } from "./store.js";
import { valueView } from "./value.js";
import { ConditionalWriter } from "./writes.js";

/** How long the browser has to start a download before the memory of the value is released. */
const DOWNLOAD_MS = 60_000;

export function newKeyPage({ prefix = "" }, caller) {
  const content = h("div", {}, drafts.get(location.hash) ?? editor(prefix, null));
  content.addEventListener("finished", ({ detail: { savedKey: key } }) => {
    if (key && !may(caller, "read", key)) {
      content.replaceChildren(statusCard(["Saved ", keyName(key), "."]), editor(prefix, null));
      return content.firstChild.focus();
    }
    if (content.isConnected) location.hash = key ? pageUrl("key", { key }) : pageUrl("keys", { prefix });
  });
  return [breadcrumbs(prefix), content];
}

export function keyPage({ key = "" }, caller) {
  const page = location.hash;
  const content = h("div", {}, note("Loading…"));
  const writer = new ConditionalWriter();
  const show = (...children) => content.replaceChildren(h("div", {}, children));
  const showDraft = () => show(note("These changes are not saved yet."), drafts.get(page));

  const edit = (entry) => {
    show(editor(key, entry));
    content.querySelector("textarea").focus();
  };
  const askToDelete = async (entry) => {
    const risk = p("It can be restored only if its prefix keeps history.");
    if (await confirmAction("Delete this key?", "Delete the key", p(keyName(key)), risk)) remove(entry);
  };
  const fail = async (failure) => {
    if (content.isConnected) await load(failure);
    if (content.isConnected) failure.focus();
    else showLateFailure(["Delete ", keyName(key)], failure, page);
  };
  const remove = async (entry) => {
    for (const control of content.querySelectorAll("button")) control.disabled = true;
    try {
      const isDeleted = await writer.writeIfUnchanged(key, entry, { op: "delete" });
      if (isDeleted) return content.isConnected && (location.hash = pageUrl("keys", { prefix: folderOf(key) }));
      fail(alertCard("Conflict: the key was changed after you opened it", p(writer.describeConflict("deleted"))));
    } catch (problem) {
      const advice = "The key may have been deleted. It is safe to try again, which cannot delete a later version.";
      const failure = failureCard("Cannot delete the key", problem, writer.unknown, advice);
      if (writer.unknown) failure.append(row(button("Try again", () => remove(entry))));
      fail(failure);
    }
  };
  const actions = (entry) =>
    row(
      may(caller, "write", key) && button("Edit", () => edit(entry)),
      button("Download", () => download(key, entry.bytes)),
      button("Reload", reload),
      may(caller, "write", key) && destructiveButton("Delete", () => askToDelete(entry)),
    );
  const load = async (message) => {
    try {
      // Unsaved text is shown without a request, so that the user can still copy it while the node is down.
      const read = drafts.has(page) || (await readStrongOrWeak((level, cancel) => readKey(key, level, cancel)));
      if (drafts.has(page)) return showDraft();
      const entry = read.result;
      const warning = read.consistency === "weak" && weakReadCard("key");
      const create = may(caller, "write", key) && p(link("new", { prefix: key }, "Create it"));
      show(message, warning, entry ? [actions(entry), details(entry)] : card("", "The key does not exist", create));
    } catch (problem) {
      if (drafts.has(page)) return showDraft();
      show(message, card("bad", "Cannot read the key", p(problem.message), button("Reload", reload)));
    }
  };
  const reload = () => load();

  content.addEventListener("finished", ({ detail: { message } }) => load(message && statusCard(message)));
  load();
  const links = row(link("history", { key }, "History"), link("replicas", { key }, "Compare its replicas"));
  return [breadcrumbs(folderOf(key)), h("h2", { className: "key" }, keyName(key)), content, links];
}

function details(entry) {
  const expiresAt = "expires_in" in entry && new Date(Date.now() + entry.expires_in * 1000);
  const properties = propertyList({
    "Content type": literal(entry.content_type),
    Size: size(entry.bytes.length),
    Expires: [expiry(entry.expires_in), expiresAt && ` (${expiresAt.toLocaleString()})`],
    Version: code(entry.version),
  });
  return h("section", { className: "card value" }, properties, valueView(entry.bytes));
}

/** Save the value as a file. The generic type stops the browser from displaying a stored HTML page. */
function download(key, bytes) {
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href, download: key.slice(folderOf(key).length) || "value" }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
}
