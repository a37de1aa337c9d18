// The locks page and the overview's lock card. They show the holders and waiters of each lock.

import { get, timeout } from "./api.js";
import { breakButton, holderLookup } from "./break-lock.js";
import { badge, card, field, form, h, input, link, literal, note, p, pageUrl } from "./dom.js";
import { count, duration, number, parseSeconds } from "./format.js";
import { live } from "./live.js";
import { may, maySome, outsideNote, permittedPrefixes } from "./permissions.js";
import { isSorted, sortableTable, sorted } from "./sorting.js";

const FETCHED_MAX = 10_000;
const SHOWN_MAX = 100;
const FINDINGS_MAX = 3;
/** Each row is one holder of a lock. */
const COLUMNS = [
  { label: "Lock", value: ({ lock }) => lock.name },
  { label: "Holder", value: ({ holder }) => holder.owner },
  { label: "Held for", value: ({ holder }) => holder.held_for },
  { label: "Lease left", value: ({ holder }) => secondsLeft(holder) },
  { label: "Renewed", value: ({ holder }) => holder.renewals },
  { label: "Fencing token", value: ({ holder }) => BigInt(holder.fence) },
  { label: "Waiters", value: ({ lock }) => lock.waiters },
];

/** Return how many seconds a lock's queue has not advanced, or -1 without waiters. */
function blockedSeconds({ waiters, waiting, holders }) {
  return waiters ? Math.min(waiting[0]?.waited ?? Infinity, ...holders.map((holder) => holder.held_for)) : -1;
}

const isStuck = (lock) => lock.holders.some((holder) => holder.stuck);
const areWaitersUnknown = (lock) => lock.expires_in === null;

/** Fetch the locks that are held, with the most likely stuck ones first, and a sentence that gives their number. */
async function fetchHeldLocks(prefix) {
  const locks = [];
  let after = "";
  while (after !== undefined && locks.length < FETCHED_MAX) {
    const page = await get("/v1/locks", { prefix, after, details: true, timeout });
    locks.push(...page.locks);
    after = page.next;
  }
  locks.sort(
    (a, b) =>
      isStuck(b) - isStuck(a) || blockedSeconds(b) - blockedSeconds(a) || a.holders[0].fence - b.holders[0].fence,
  );
  const summary = `${count(locks.length, "lock")} held${after ? ", and more that were not loaded" : ""}.`;
  return { locks, summary, isComplete: !after };
}

export async function lockFindings() {
  const { locks, summary } = await fetchHeldLocks("");
  const stuck = locks.filter(isStuck);
  const contended = locks.filter((lock) => lock.waiters);
  const highlighted = contended.length ? (stuck.length ? stuck : contended).slice(0, FINDINGS_MAX) : locks.slice(0, 1);
  const body = [highlighted.map(finding), note(summary), p(link("locks", {}, "Show holders and waiters"))];
  if (stuck.length) {
    return card("warn", [`${count(stuck.length, "lock")} may be stuck `, badge("warn", "warning")], body);
  }
  if (locks.some(areWaitersUnknown)) return card("", "The waiters of some locks are unknown", body);
  if (contended.length) return card("good", `Clients are waiting for ${count(contended.length, "lock")}`, body);
  return card("good", "No client is waiting for a lock", body);
}

function finding({ name, holders, waiting: [first], waiters }) {
  const stuck = holders.filter((each) => each.stuck);
  const holder = stuck[0] ?? holders[0];
  const others = waiters > 1 && ` and ${number(waiters - 1)} more`;
  const waiterNames = first ? [literal(first.owner), others] : number(waiters);
  return p(
    link("locks", { prefix: name }, literal(name)),
    [" has been held by ", literal(holder.owner), ` for ${duration(holder.held_for)}.`],
    holder.stuck && " The holder has not renewed its lease on time.",
    stuck.length > 1 && ` The same is true of ${count(stuck.length - 1, "other holder")}.`,
    holder.renewals > 0 && holder.overdue === false && " The holder renews its lease on time.",
    waiters > 0 && [" Waiting: ", waiterNames, "."],
  );
}

export function locksPage({ prefix = "" }, caller) {
  const text = input({ type: "search", value: prefix });
  const search = () => (location.hash = pageUrl("locks", { prefix: text.value }));
  const result = h("div", {});
  const showResult = (element) => {
    result.replaceChildren(Object.assign(element, { tabIndex: -1 }));
    element.focus();
    list.refresh?.();
  };
  const draw = ({ locks, summary, isComplete }) => {
    const all = sorted("locks", COLUMNS, locks.flatMap((lock) => lock.holders.map((holder) => ({ lock, holder }))));
    const shown = all.slice(0, SHOWN_MAX);
    const mayBreak = ({ lock }) => may(caller, "admin", lock.name);
    const hasActions = shown.some(mayBreak);
    const rows = shown.map((item) => [
      ...holderCells(item, item === shown.find(({ lock }) => lock === item.lock)),
      ...(hasActions ? [mayBreak(item) && breakButton(item.lock, item.holder, showResult)] : []),
    ]);
    const columns = hasActions ? [...COLUMNS, { label: "Action" }] : COLUMNS;
    const keys = shown.map(({ lock, holder }) => `${holder.fence} ${lock.name}`);
    const order = isSorted("locks") ? "in the chosen order" : "by the time waited or held";
    return [
      note(
        summary,
        all.length > SHOWN_MAX && ` Showing the first ${SHOWN_MAX} of ${number(all.length)} holders, ${order}.`,
        !isComplete && " The order covers only the loaded locks, so enter a prefix to narrow the list.",
      ),
      rows.length > 0 && sortableTable("locks", columns, rows, keys, () => list.redraw()),
      shown.some(({ holder }) => holder.stuck) &&
        note("A stuck holder has not renewed its lease. The next waiter gets the lock when that lease ends."),
    ];
  };
  const list = maySome(caller, "lock", prefix)
    ? live("Locks", () => fetchHeldLocks(prefix), { draw })
    : maySome(caller, "lock") && outsideNote(caller, "lock", "locks");
  const mayBreakUnlisted = permittedPrefixes(caller, "admin").some((granted) => !may(caller, "lock", granted));
  return [
    maySome(caller, "lock") && form(search, field("Lock name prefix", text), h("button", {}, "Search")),
    mayBreakUnlisted && holderLookup(showResult),
    result,
    list,
  ];
}

/** Return the time left on a lease, or null. It is capped at the lease, as nodes add a margin for clock drift. */
const secondsLeft = ({ lease, expires_in }) => (expires_in === null ? null : Math.min(expires_in, parseSeconds(lease)));

/** Only the first row of a semaphore names its waiters. */
function holderCells({ lock, holder }, isFirst) {
  const left = secondsLeft(holder);
  return [
    [
      p(literal(lock.name), " ", holder.stuck && badge("warn", "may be stuck")),
      lock.permits > 1 && note(`${lock.holders.length} of ${lock.permits} permits are taken.`),
    ],
    literal(holder.owner),
    duration(holder.held_for),
    `${left === null ? "?" : duration(left)} of ${duration(parseSeconds(holder.lease))}`,
    holder.renewals ? count(holder.renewals, "time") : "never",
    literal(String(holder.fence)),
    areWaitersUnknown(lock) ? "unknown" : isFirst && lock.waiting.length ? waiterList(lock) : number(lock.waiters),
  ];
}

function waiterList({ waiters, waiting }) {
  const item = ({ owner, waited, node }) => h("li", {}, literal(owner), note(`for ${duration(waited)} at ${node}`));
  const unnamed = waiters - waiting.length;
  return [h("ol", {}, waiting.map(item)), unnamed > 0 && note(`and ${number(unnamed)} more`)];
}
