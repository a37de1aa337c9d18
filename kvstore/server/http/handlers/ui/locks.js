// The locks page and the overview's lock card. They show the holders and waiters of each lock.

import { administersAny, get, may, permittedPrefixes, timeout } from "./api.js";
import { breakButton, holderLookup } from "./break-lock.js";
import { badge, card, field, form, h, input, keyed, link, literal, note, p, pageUrl, table } from "./dom.js";
import { count, duration, number, parseSeconds } from "./format.js";
import { live } from "./live.js";

/** A lock is reported as stuck only after a client has waited this long for the same holders. */
const STUCK_S = 5;
/** Clients renew after a third of the lease. With less than this fraction left, a renewal is overdue. */
const OVERDUE_SHARE = 0.4;
/** With a lease this long, a dead holder would look healthy for minutes, so it must have renewed at least once. */
const LONG_LEASE_S = 300;
const FETCHED_MAX = 10_000;
const SHOWN_MAX = 100;
const FINDINGS_MAX = 3;

/** Return how many seconds a lock's queue has not advanced, or -1 without waiters. Older nodes only count waiters. */
function blockedSeconds({ waiters, waiting, holders }) {
  return waiters ? Math.min(waiting[0]?.waited ?? Infinity, ...holders.map((holder) => holder.held_for)) : -1;
}

/** Return true if a holder may be dead. A leader that renews on time is healthy, however long its standbys wait. */
function mayBeDead({ lease, expires_in, renewals }) {
  const leaseSeconds = parseSeconds(lease);
  const isOverdue = expires_in !== null && expires_in < leaseSeconds * OVERDUE_SHARE;
  return isOverdue || (!renewals && leaseSeconds >= LONG_LEASE_S);
}

const isStuck = (lock) => blockedSeconds(lock) >= STUCK_S && lock.holders.some(mayBeDead);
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
  return { locks, summary: `${count(locks.length, "lock")} held${after ? ", and more that were not loaded" : ""}.` };
}

export async function lockFindings() {
  const { locks, summary } = await fetchHeldLocks("");
  const stuck = locks.filter(isStuck);
  const contended = locks.filter((lock) => lock.waiters);
  const highlighted = contended.length ? (stuck.length ? stuck : contended).slice(0, FINDINGS_MAX) : locks.slice(0, 1);
  const body = [highlighted.map(finding), note(summary), p(link("locks", {}, "Show holders and waiters"))];
  if (stuck.length) return card("bad", `${count(stuck.length, "lock")} may be stuck`, body);
  if (locks.some(areWaitersUnknown)) return card("warn", "Some nodes did not report their waiters", body);
  if (contended.length) return card("good", `Clients are waiting for ${count(contended.length, "lock")}`, body);
  return card("good", "No client is waiting for a lock", body);
}

function finding({ name, holders: [holder], waiting: [first], waiters }) {
  const others = waiters > 1 && ` and ${number(waiters - 1)} more`;
  const waiterNames = first ? [literal(first.owner), others] : number(waiters);
  return p(
    link("locks", { prefix: name }, literal(name)),
    [" has been held by ", literal(holder.owner), ` for ${duration(holder.held_for)}.`],
    holder.renewals > 0 && !mayBeDead(holder) && " The holder renews its lease on time.",
    waiters > 0 && [" Waiting: ", waiterNames, "."],
  );
}

export const mayUseLocksPage = (caller) => permittedPrefixes(caller, "lock").length > 0 || administersAny(caller);

export function locksPage({ prefix = "" }, caller) {
  const text = input({ type: "search", value: prefix });
  const search = () => (location.hash = pageUrl("locks", { prefix: text.value }));
  const result = h("div", {});
  const showResult = (element) => {
    result.replaceChildren(Object.assign(element, { tabIndex: -1 }));
    element.focus();
    list.refresh();
  };
  const drawLock = (lock) => keyed(lock.name, lockCard(lock, may(caller, "admin", lock.name), showResult));
  const draw = async () => {
    const { locks, summary } = await fetchHeldLocks(prefix);
    const truncated = locks.length > SHOWN_MAX && ` Showing the ${SHOWN_MAX} with the longest waits or hold times.`;
    return [note(summary, truncated), locks.slice(0, SHOWN_MAX).map(drawLock)];
  };
  const list = live("Locks", draw);
  const mayBreakUnlisted = permittedPrefixes(caller, "admin").some((granted) => !may(caller, "lock", granted));
  return [
    form(search, field("Lock name prefix", text), h("button", {}, "Search")),
    mayBreakUnlisted && holderLookup(showResult),
    result,
    list,
  ];
}

/** Format the time left on a lease. Nodes add a margin for clock drift, so the value is capped at the lease length. */
function leaseLeft({ lease, expires_in }) {
  const leaseSeconds = parseSeconds(lease);
  return `${expires_in === null ? "?" : duration(Math.min(expires_in, leaseSeconds))} of ${duration(leaseSeconds)}`;
}

function lockCard(lock, mayBreak, showResult) {
  const columns = ["Holder", "Held for", "Lease left", "Renewed", "Fencing token", ...(mayBreak ? ["Action"] : [])];
  const holderRow = (holder) => [
    literal(holder.owner),
    duration(holder.held_for),
    leaseLeft(holder),
    holder.renewals ? count(holder.renewals, "time") : "never",
    literal(String(holder.fence)),
    ...(mayBreak ? [breakButton(lock, holder, showResult)] : []),
  ];
  const waiterRow = ({ owner, waited, node }, index) => [[`${index + 1}. `, literal(owner)], duration(waited), node];
  const unnamed = lock.waiters - lock.waiting.length;
  return card(
    isStuck(lock) ? "bad" : "",
    [literal(lock.name), " ", isStuck(lock) && badge("bad", "may be stuck")],
    lock.permits > 1 && p(`${lock.holders.length} of ${lock.permits} permits are taken.`),
    table(columns, lock.holders.map(holderRow), "", lock.holders.map((holder) => holder.fence)),
    lock.waiting.length > 0 && table(["Waiter", "Time waited", "Node"], lock.waiting.map(waiterRow)),
    areWaitersUnknown(lock) && note("Timeout: the node that manages this lock did not report its waiters."),
    unnamed > 0 && note(`${count(unnamed, "waiter")} not shown.`),
    isStuck(lock) &&
      note("A holder has not renewed its lease. The next waiter gets the lock when it is released or its lease ends."),
  );
}
