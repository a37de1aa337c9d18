// The page that shows a key's history and restores a version. It does not refresh, so the user acts on what is shown.

import { get, timeout } from "./api.js";
import { confirmAction, exclusive, failureCard, showLateFailure } from "./dialog.js";
import { diffView } from "./diff.js";
import { alertCard, badge, button, card, code, h, keyName, link, literal, note, p, propertyList } from "./dom.js";
import { row, statusCard } from "./dom.js";
import { breadcrumbs, folderOf } from "./folders.js";
import { size, timestamp } from "./format.js";
import { may } from "./permissions.js";
import { readKey } from "./store.js";
import { bytesOf, toBase64, valueView } from "./value.js";
import { ConditionalWriter } from "./writes.js";

const PAGE_SIZE = 10;
/** A larger value is compared only on request, so that a page of large values opens quickly. */
const COMPARED_AT_ONCE_BYTES_MAX = 64 << 10;

export function historyPage({ key = "", before }, caller) {
  const page = location.hash;
  const content = h("div", {}, note("Loading…"));
  const writer = new ConditionalWriter();
  const show = (...children) => {
    content.replaceChildren(h("div", {}, children));
    content.querySelector("[role=alert], [role=status]")?.focus();
  };
  const cannotRestore = (problem) => {
    const advice = "The version may have been restored. It is safe to try again, which cannot replace a later version.";
    return failureCard("Cannot restore the version", problem, writer.unknown, advice);
  };
  const askToRestore = exclusive(async (entry, current) => {
    let rollback;
    try {
      rollback = await readRollback(key, entry);
    } catch (problem) {
      return load(before, cannotRestore(problem));
    }
    const label = entry.deleted ? "Delete the key" : "Restore";
    const expiry = rollback.ttl ? ["that expires at ", timestamp(entry.expires_at)] : "and no expiry";
    const effect = entry.deleted
      ? p("This deletes the key.")
      : p("This writes a new version with the content type ", literal(rollback.content_type), " ", expiry, ".");
    const changes = [note("Changes to the current value:"), diffView(current?.bytes, entry.bytes)];
    const title = `Restore the version of ${timestamp(entry.time)}?`;
    if (content.isConnected && (await confirmAction(title, label, effect, changes))) restore(entry, current);
  });
  /** A retry passes the `operation` of its first attempt, because the node recognises only the same request. */
  const restore = async (entry, current, operation = undefined) => {
    for (const control of content.querySelectorAll("button")) control.disabled = true;
    let failure;
    try {
      // The key can get an owner, and the time to live gets shorter, while the question is open.
      operation ??= restoringOperation(entry, await readRollback(key, entry));
      if (await writer.writeIfUnchanged(key, current, operation)) return load(undefined, statusCard("Restored."));
      const outcome = p(writer.describeConflict("restored"));
      failure = alertCard("Conflict: the key was changed after you opened its history", outcome);
    } catch (problem) {
      failure = cannotRestore(problem);
      if (writer.unknown) failure.append(row(button("Try again", () => restore(entry, current, operation))));
    }
    if (content.isConnected) await load(undefined, failure);
    if (!content.isConnected) showLateFailure(["Restore ", keyName(key)], failure, page);
  };
  const load = async (olderThan, message) => {
    try {
      // The key is read first, so that a restore cannot overwrite a change that is newer than the history shown.
      const current = await readKey(key);
      const entries = await readEntries(key, olderThan);
      const mayWrite = may(caller, "write", key);
      const cards = entries.slice(0, PAGE_SIZE).map((entry, index) => {
        const isCurrent = !olderThan && !index && entry.deleted === !current;
        const canRestore = mayWrite && !isCurrent && (current || !entry.deleted);
        const action = canRestore && button("Restore this version", () => askToRestore(entry, current));
        return entryCard(entry, entries[index + 1], isCurrent, action);
      });
      const older = entries.length > PAGE_SIZE && { key, before: entries[PAGE_SIZE - 1].version };
      const newest = olderThan && link("history", { key }, "Newest versions");
      show(
        message,
        !current && p("The key does not exist now."),
        !mayWrite && note("Restoring a version needs the write permission for this key."),
        cards.length ? cards : p("No versions are recorded."),
        row(newest, older && link("history", older, "Older versions")),
      );
    } catch (problem) {
      if (problem.fields?.code === "not-found") return show(message, noHistoryCard(key, caller));
      const again = button("Reload", () => load(olderThan));
      show(message, card("bad", "Cannot read the history", p(problem.message), again));
    }
  };

  load(before);
  return [breadcrumbs(folderOf(key)), h("h2", { className: "key" }, link("key", { key }, keyName(key))), content];
}

function noHistoryCard(key, caller) {
  const next = may(caller, "admin", key)
    ? ["To turn it on, set the versions to keep in a ", link("policies", {}, "policy"), "."]
    : "An administrator can turn it on with a policy for its prefix.";
  return card("", "No history", p("No history is kept for this key. ", next));
}

/** Read a page of entries, and the entry that the last of them replaced. */
async function readEntries(key, before) {
  if (/^\.\.?$/.test(key)) throw new Error("A browser cannot put this key in a URL. Only its value can be shown here.");
  const entries = [];
  do {
    const query = { limit: PAGE_SIZE + 1 - entries.length, timeout, ...(before && { before }) };
    const page = await get(`/v1/history/${encodeURIComponent(key)}`, query);
    entries.push(...page.entries.map((entry) => ({ ...entry, bytes: entry.deleted ? null : bytesOf(entry) })));
    before = page.next;
  } while (before && entries.length <= PAGE_SIZE);
  return entries;
}

/** Ask the node with which content type and TTL to write an entry back. Throws an Error if it must not be written. */
async function readRollback(key, entry) {
  const page = await get(`/v1/history/${encodeURIComponent(key)}`, { version: entry.version, timeout });
  if (!page.entries.length) throw new Error("Not found: the version has left the history. Nothing was written.");
  if (page.rollback.refusal) throw new Error(page.rollback.refusal);
  return page.rollback;
}

function restoringOperation(entry, { content_type, ttl }) {
  if (entry.deleted) return { op: "delete" };
  const expiry = ttl && { ttl: `${Math.round(1000 * ttl)}ms` };
  return { op: "put", value_base64: toBase64(entry.bytes), content_type, ...expiry };
}

function entryCard(entry, previous, isCurrent, action) {
  const oldType = previous?.content_type;
  const hasNewType = oldType && oldType !== entry.content_type;
  const properties = propertyList({
    Token: entry.token ? literal(entry.token) : "not recorded",
    Version: code(entry.version),
    "Content type": !entry.deleted && [hasNewType && [literal(oldType), " → "], literal(entry.content_type)],
    Size: !entry.deleted && size(entry.bytes.length),
    Expiry: entry.expires_at && timestamp(entry.expires_at),
  });
  const isSmall = [entry, previous].every((side) => !(side?.bytes?.length > COMPARED_AT_ONCE_BYTES_MAX));
  const badges = [entry.deleted && [" ", badge("bad", "deleted")], isCurrent && [" ", badge("good", "current")]];
  return card(
    "",
    [timestamp(entry.time), badges],
    properties,
    previous && disclosure("Changes", isSmall, () => diffView(previous.bytes, entry.bytes)),
    !entry.deleted && disclosure("Value", isSmall && !previous, () => valueView(entry.bytes)),
    action && row(action),
  );
}

/** Create a collapsible section whose content is drawn when it is first opened. */
function disclosure(title, open, draw) {
  const details = h("details", { open }, h("summary", {}, title));
  details.addEventListener("toggle", () => details.append(h("div", {}, draw())), { once: true });
  return details;
}
