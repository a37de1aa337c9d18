// Shows the difference between two values: line by line for text and JSON, and as a summary for binary data.

import { h, literal, note } from "./dom.js";
import { count, size } from "./format.js";
import { formatJson, isJsonDocument, textOf } from "./value.js";

/** These two limits bound the time of a comparison. Beyond them, only the first changes are shown. */
const CHANGED_LINES_MAX = 400;
const COMPARISONS_MAX = 5_000_000;
const CONTEXT_LINES = 2;
const LINE_CHARACTERS_MAX = 200;

/** Show what changed from the bytes `before` to the bytes `after`. Null stands for a key without a value. */
export function diffView(before, after) {
  const values = [before, after].map((bytes) => bytes ?? new Uint8Array());
  const offset = commonLength(...values);
  if (values.every((bytes) => bytes.length === offset)) {
    return note(offset ? "The value is the same." : after ? "The value is empty." : "");
  }
  const texts = values.map(textOf);
  if (texts.includes(null)) {
    const sizes = [before, after].map((bytes) => (bytes ? size(bytes.length) : "no value")).join(" → ");
    return note(`Binary data: ${sizes}.`, before && after && ` The first difference is at offset ${offset}.`);
  }
  const isJson = texts.every((text) => !text || isJsonDocument(text));
  const [old, fresh] = texts.map((text) => (text ? (isJson ? formatJson(text) : text).split("\n") : []));
  const end = editPath(old, fresh);
  const changes = hunks(end);
  if (!changes.length) return note("Only the white space of the JSON differs.");
  const isPartial = end.x < old.length || end.y < fresh.length;
  const compared = old.slice(0, end.x);
  const lines = changes.map((_, index) => hunkLines(changes, index, compared, fresh));
  return [h("pre", { tabIndex: 0, className: "diff" }, lines), isPartial && note("Showing only the first changes.")];
}

function commonLength(a, b) {
  let length = 0;
  while (length < a.length && a[length] === b[length]) length++;
  return length;
}

/**
 * Find the fewest line changes with Myers' algorithm, and return the last step of the path that got furthest.
 * A step removes or adds one line to reach `start`, and then skips equal lines up to `old[x]` and `fresh[y]`.
 */
function editPath(old, fresh) {
  const byDiagonal = new Map();
  const progress = ({ x, y }) => x + y - Math.abs(x - y) / (2 * CHANGED_LINES_MAX); // A tie favours the diagonal.
  let comparisons = 0;
  let best;
  for (let edits = 0; edits <= CHANGED_LINES_MAX; edits++) {
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const [left, above] = [byDiagonal.get(diagonal - 1), byDiagonal.get(diagonal + 1)];
      const isRemoval = left?.x < old.length && !(above?.y < fresh.length && above.x > left.x);
      const previous = isRemoval ? left : above;
      if (edits && !isRemoval && !(above?.y < fresh.length)) continue;
      let x = (previous?.x ?? 0) + Number(isRemoval);
      const start = { x, y: x - diagonal };
      while (x < old.length && old[x] === fresh[x - diagonal]) x++;
      const step = { x, y: x - diagonal, start, previous };
      byDiagonal.set(diagonal, step);
      if (!best || progress(step) > progress(best)) best = step;
      comparisons += x - start.x;
      if ((x === old.length && step.y === fresh.length) || (edits && comparisons > COMPARISONS_MAX)) return best;
    }
  }
  return best;
}

/** Return the runs of changed lines on a path. Each replaces the lines between the positions `from` and `to`. */
function hunks(end) {
  const found = [];
  for (let step = end; step.previous; step = step.previous) {
    if (found[0]?.from.x === step.start.x) found[0].from = step.previous;
    else found.unshift({ from: step.previous, to: step.start });
  }
  return found;
}

function hunkLines(changes, index, old, fresh) {
  const { from, to } = changes[index];
  const shownUpTo = index ? Math.min(changes[index - 1].to.x + CONTEXT_LINES, from.x) : 0;
  const first = Math.max(shownUpTo, from.x - CONTEXT_LINES);
  const last = Math.min(to.x + CONTEXT_LINES, changes[index + 1]?.from.x ?? Infinity);
  const [removed, added] = [old.slice(from.x, to.x), fresh.slice(from.y, to.y)];
  const unchanged = (text) => line("span", " ", text);
  return [
    first > shownUpTo && h("span", { className: "quiet" }, `⋯ ${count(first - shownUpTo, "unchanged line")}`),
    old.slice(first, from.x).map(unchanged),
    removed.map((text, at) => line("del", "-", text, added[at])),
    added.map((text, at) => line("ins", "+", text, removed[at])),
    old.slice(to.x, last).map(unchanged),
  ];
}

/** Show one line. Of a long line, show the part where it starts to differ from `counterpart`. */
function line(tag, sign, text, counterpart = "") {
  const isLong = Math.max(text.length, counterpart.length) > LINE_CHARACTERS_MAX;
  const start = isLong ? Math.max(0, commonLength(text, counterpart) - LINE_CHARACTERS_MAX / 2) : 0;
  const end = start + LINE_CHARACTERS_MAX;
  const shown = text.slice(start, end).replaceAll("\t", "⇥   ");
  return h(tag, {}, `${sign} `, start > 0 && "…", literal(shown), end < text.length && "…");
}
