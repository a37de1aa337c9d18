// Lists the recorded changes under a prefix, newest first. It does not refresh, because it reads every key's history.

import { get, timeout } from "./api.js";
import { badge, button, card, code, field, h, heading, keyName, link, literal, note, p, row, table } from "./dom.js";
import { count, number, size, timestamp } from "./format.js";

const ROWS_PER_STEP = 50;
/** More pages are read only on request, so that opening a large folder does not burden the cluster. */
const PAGES_PER_STEP = 10;
const GAPS_SHOWN = 5;
const GAP_CAUSES = {
  off: "history was off for some or all of them",
  trimmed: "older entries were trimmed under the limits of a policy",
  erased: "the history was erased",
};
const PERIODS_MS = { "Any time": 0, "Last 10 minutes": 600_000, "Last hour": 3_600_000, "Last 24 hours": 86_400_000 };

/** Create the list for the keys page. It stays empty if the prefix has neither a policy nor a recorded history. */
export function recentChanges(prefix, folder) {
  const content = h("div", {});
  const show = (...children) => content.replaceChildren(h("div", {}, children));
  const options = Object.entries(PERIODS_MS).map(([name, value]) => h("option", { value }, name));
  const period = h("select", { onchange: () => reload() }, options);
  const controls = row(field("Period", period), button("Reload changes", () => reload()));
  const region = h("div", { role: "region", ariaLabel: "Changes" });
  const reveal = () => region.hasChildNodes() || region.append(heading("Changes"), controls, content);
  let current;

  const reload = () => {
    const periodMs = Number(period.value);
    const since = periodMs > 0 && { since: new Date(Date.now() - periodMs).toISOString() };
    current = { query: { prefix, timeout, ...since }, changes: [], gaps: new Map(), next: "", shown: ROWS_PER_STEP };
    read(current);
  };
  const read = async (list) => {
    show(note("Loading…"));
    try {
      for (let pages = 0; pages < PAGES_PER_STEP && list.next !== undefined && list === current; pages++) {
        const page = await get("/v1/changes", { ...list.query, ...(list.next && { after: list.next }) });
        list.changes = list.changes.concat(page.changes);
        for (const gap of page.gaps) list.gaps.set(JSON.stringify([gap.reason, gap.key, gap.is_prefix]), gap);
        list.next = page.next;
        reveal();
      }
      if (list === current) draw(list);
    } catch (problem) {
      if (list !== current) return;
      if (problem.status === 404) return region.replaceChildren();
      reveal();
      show(card("bad", "Cannot read the changes", p(problem.message)));
    }
  };
  const draw = (list) => {
    const changes = list.changes.toSorted((a, b) => Date.parse(b.time) - Date.parse(a.time));
    const rows = changes.slice(0, list.shown).map((change) => changeRow(change, folder));
    const showMore = () => {
      list.shown += ROWS_PER_STEP;
      draw(list);
    };
    const isComplete = list.next === undefined;
    const unread = p("Only the first keys of the folder were read, so newer changes may be missing.");
    show(
      !isComplete && card("warn", "This list is incomplete", unread, button("Read more keys", () => read(list))),
      list.gaps.size > 0 && card("warn", "Changes may be missing", ...gapNotes([...list.gaps.values()])),
      rows.length > 0 && table(["Key", "Time", "Change", "Token", "Version"], rows, "changes"),
      isComplete && !rows.length && p("No changes are recorded for this period."),
      rows.length < changes.length && [
        note(`Showing the newest ${number(rows.length)} of ${count(changes.length, "change")}.`),
        button("Show older changes", showMore),
      ],
    );
  };

  reload();
  return region;
}

function gapNotes(gaps) {
  const notes = gaps.slice(0, GAPS_SHOWN).map((gap) => {
    const keys = gap.key ? [gap.is_prefix ? "Keys under " : "The key ", keyName(gap.key)] : ["All keys"];
    const until = gap.until ? [", up to ", timestamp(gap.until)] : [];
    return p(...keys, ...until, `: ${GAP_CAUSES[gap.reason] ?? gap.reason}.`);
  });
  return gaps.length > GAPS_SHOWN ? [...notes, note(`Showing ${GAPS_SHOWN} of ${count(gaps.length, "gap")}.`)] : notes;
}

function changeRow(change, folder) {
  return [
    link("history", { key: change.key }, keyName(change.key.slice(folder.length) || change.key)),
    timestamp(change.time),
    change.deleted ? badge("bad", "deleted") : `written, ${size(change.size)}`,
    change.token ? literal(change.token) : "not recorded",
    code(change.version),
  ];
}
