// Lists one folder of keys, with the start of each value. A folder is a key prefix that ends with a slash.

import { get, timeout } from "./api.js";
import { card, h, keyName, link, literal, note, p, row, table } from "./dom.js";
import { expiry, size } from "./format.js";
import { ownQuorum, readKeys, readStrongOrWeak } from "./store.js";
import { textOf } from "./value.js";

const PAGE_SIZE = 50;
const EMPTY_PAGES_MAX = 20;
/** Larger values are not fetched for the list, so that a folder of large values opens quickly. */
const PREVIEW_BYTES_MAX = 32 << 10;
const PREVIEW_CHARACTERS = 80;

export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/** Create links to the root and to each folder that contains the prefix. */
export function breadcrumbs(prefix, page = "keys") {
  const folders = [...prefix.matchAll(/[^/]*\//g)].map(({ 0: name, index }) =>
    link(page, { prefix: prefix.slice(0, index) + name }, literal(name)),
  );
  const links = [link(page, {}, "All keys"), folders.map((folder) => [" › ", folder])];
  return h("p", { role: "navigation", ariaLabel: "Folders" }, links);
}

/** Return a function that draws one page of a folder. It fetches a value again only if its version has changed. */
export function folderListing(prefix, after) {
  const previews = new Map();
  return async () => {
    const listing = await readStrongOrWeak((consistency, cancel) => fetchPage(prefix, after, consistency, cancel));
    const { keys, next } = listing.result;
    const update = (consistency, cancel) => updatePreviews(previews, keys, consistency, cancel);
    await (listing.consistency === "weak" ? update("weak") : readStrongOrWeak(update));
    const rows = keys.map((item) => itemRow(item, folderOf(prefix), previews.get(item.key)));
    return [
      listing.consistency === "weak" && weakReadCard("list"),
      rows.length ? table(["Name", "Value", "Size", "Expires"], rows, "keys") : p(next ? "" : "No keys found."),
      row(after && link("keys", { prefix }, "First page"), next && link("keys", { prefix, after: next }, "Next page")),
    ];
  };
}

export function weakReadCard(subject) {
  const explanation = note(`No quorum responded in time, so the ${subject} was read with weak consistency.`);
  return card("warn", `This ${subject} may be out of date`, explanation);
}

async function fetchPage(prefix, after, consistency, cancel) {
  let page = { keys: [], next: after };
  // A page can be empty if all of its keys were deleted recently.
  for (let pages = 0; pages < EMPTY_PAGES_MAX && !page.keys.length && "next" in page; pages++) {
    const query = { prefix, after: page.next, delimiter: "/", limit: PAGE_SIZE, consistency, timeout };
    page = await get("/v1/kv", { ...query, ...ownQuorum(consistency) }, cancel);
  }
  return page;
}

async function updatePreviews(previews, items, consistency, cancel) {
  const listed = new Map(items.map(({ key, version }) => [key, version]));
  for (const [key, { version }] of previews) if (listed.get(key) !== version) previews.delete(key);
  const wanted = items.filter((item) => !item.is_prefix && item.size <= PREVIEW_BYTES_MAX && !previews.has(item.key));
  const keys = wanted.map(({ key }) => key);
  const entries = keys.length ? await readKeys(keys, consistency, cancel, ownQuorum(consistency)) : [];
  for (const { key, version, bytes } of entries.filter(Boolean)) previews.set(key, { version, text: textOf(bytes) });
}

function itemRow(item, folder, preview) {
  const name = keyName(item.key.slice(folder.length) || item.key);
  if (item.is_prefix) return [link("keys", { prefix: item.key }, h("b", {}, name)), quiet("folder"), null, null];
  return [link("key", { key: item.key }, name), previewCell(item, preview), size(item.size), expiry(item.expires_in)];
}

function previewCell(item, preview) {
  if (!preview) return quiet(item.size > PREVIEW_BYTES_MAX ? "large value" : "just changed");
  if (!preview.text) return quiet(preview.text === null ? "binary" : "empty");
  const characters = [...preview.text.replace(/\s+/g, " ")];
  const ellipsis = characters.length > PREVIEW_CHARACTERS ? "…" : "";
  return literal(characters.slice(0, PREVIEW_CHARACTERS).join("") + ellipsis);
}

const quiet = (text) => h("span", { className: "quiet" }, text);
