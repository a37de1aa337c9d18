// The usage page. It draws what takes the space under a prefix, by kind of data and by folder.

import { get, timeout } from "./api.js";
import { alertCard, button, card, code, h, heading, keyName, link, note, p, row, table } from "./dom.js";
import { breadcrumbs } from "./folders.js";
import { count, number, size } from "./format.js";
import { maySome, outsideNote } from "./permissions.js";

const SHOWN_MAX = 100;
const KINDS = {
  keys: "Keys",
  history: "History",
  tombstones: "Tombstones",
  expired: "Expired values",
  locks: "Locks",
  votes: "Votes",
  internal: "Other internal data",
};

const sum = (items, field) => items.reduce((total, item) => total + item[field], 0);
const totalBytes = (folder) => folder.bytes + folder.history_bytes + folder.dead_bytes;
const largest = (folders) => [...folders].sort((a, b) => totalBytes(b) - totalBytes(a)).slice(0, SHOWN_MAX);

/** Return `part` with the numbers of `before`, if there is one, added to its own. */
function plus(before, part) {
  const add = ([name, value]) => [name, typeof value === "number" ? value + (before?.[name] ?? 0) : value];
  return Object.fromEntries(Object.entries(part).map(add));
}

/** Add a page to the report. It keeps the largest folders, followed by the last one, which may continue. */
function addPage(report, page) {
  for (const [kind, amount] of Object.entries(page.kinds)) report.kinds[kind] = plus(report.kinds[kind], amount);
  for (const folder of page.folders) {
    const continues = report.folders.at(-1)?.prefix === folder.prefix;
    report.folders.push(continues ? plus(report.folders.pop(), folder) : folder);
    if (!continues) report.folderCount += 1;
  }
  report.folders = [...largest(report.folders.slice(0, -1)), ...report.folders.slice(-1)];
  report.outside = plus(report.outside, page.outside_folders);
  report.down = page.down;
  report.isRestricted = page.is_restricted;
}

export function usagePage({ prefix = "" }, caller) {
  if (!maySome(caller, "read", prefix)) return outsideNote(caller, "read", "usage");
  const content = h("div", {});
  const measure = async () => {
    const report = { kinds: {}, folders: [], folderCount: 0 };
    const progress = h("p", { role: "status" }, "Measuring…");
    content.replaceChildren(progress, h("progress", { ariaLabel: "Measuring" }));
    try {
      let cursor = "";
      do {
        const page = await get("/v1/usage", { prefix, cursor, timeout });
        addPage(report, page);
        progress.textContent = `Measuring: ${describeTotal(report.kinds)} so far…`;
        cursor = page.next;
      } while (cursor !== undefined && content.isConnected);
      content.replaceChildren(h("div", {}, drawReport(prefix, report), row(button("Measure again", measure))));
    } catch (problem) {
      const retry = row(button("Try again", measure));
      content.replaceChildren(alertCard("Cannot measure the usage", p(problem.message), retry));
    }
  };
  measure();
  return [breadcrumbs(prefix, "usage"), content];
}

function describeTotal(kinds) {
  const amounts = Object.values(kinds);
  return `${size(sum(amounts, "bytes"))} in ${count(sum(amounts, "count"), "record")}`;
}

function drawReport(prefix, report) {
  return [
    report.down && heldBackCard(report.down),
    kindsCard(report.kinds),
    report.isRestricted && note("This includes only the keys that your token may read, and the locks that it may use."),
    folderTable(prefix, report),
    report.folderCount > SHOWN_MAX && note(`These are the largest ${SHOWN_MAX} of ${number(report.folderCount)} folders.`),
    note("A size is the length of the keys plus the length of their values, for one replica."),
  ];
}

function heldBackCard(down) {
  const commands = [code("kvstore cluster leave"), " or ", code("kvstore cluster replace")];
  return card(
    "warn",
    "Tombstones are held back",
    p("Each deleted or expired key keeps a tombstone while a member is down. Only its return or removal frees them."),
    p(`Bring back ${down.join(", ")}, or remove what is lost with `, commands, "."),
  );
}

/** Draw a bar whose width is `share`, a fraction from 0 to 1. Each part is a kind, a label and a number of bytes. */
function stackedBar(parts, share) {
  const segments = parts.filter(([, , bytes]) => bytes).map(([kind, label, bytes]) => {
    const segment = h("span", { className: `kind-${kind}`, title: `${label}: ${size(bytes)}` });
    segment.style.flexGrow = bytes;
    return segment;
  });
  const ariaLabel = segments.map((segment) => segment.title).join(", ") || "No data";
  const bar = h("span", { className: "stack", role: "img", ariaLabel }, segments);
  bar.style.width = `${100 * share}%`;
  return bar;
}

function kindsCard(kinds) {
  const parts = Object.entries(kinds).map(([kind, { bytes }]) => [kind, KINDS[kind] ?? kind, bytes]);
  const legend = parts.map(([kind, label, bytes]) => {
    const amount = h("small", { className: "quiet" }, `${size(bytes)} in ${count(kinds[kind].count, "record")}`);
    return h("li", {}, h("span", { className: `swatch kind-${kind}` }), label, " ", amount);
  });
  return card("", describeTotal(kinds), stackedBar(parts, 1), h("ul", { className: "legend" }, legend));
}

function folderTable(prefix, { folders, outside }) {
  const shown = [...largest(folders), outside].filter(totalBytes);
  const widest = Math.max(...shown.map(totalBytes));
  const folderRow = (folder) => {
    const parts = [
      ["keys", KINDS.keys, folder.bytes],
      ["history", KINDS.history, folder.history_bytes],
      ["tombstones", "Deleted or expired", folder.dead_bytes],
    ];
    const name =
      folder === outside
        ? link("keys", { prefix }, "Keys at this level")
        : link("usage", { prefix: folder.prefix }, keyName(folder.prefix.slice(prefix.lastIndexOf("/") + 1)));
    const sizes = parts.map(([, , bytes]) => (bytes ? size(bytes) : "–"));
    return [name, stackedBar(parts, totalBytes(folder) / widest), number(folder.keys), ...sizes];
  };
  const columns = ["Folder", "Space", "Keys", "Size", "History", "Deleted or expired"];
  return shown.length > 0 && [heading("Folders"), table(columns, shown.map(folderRow))];
}
