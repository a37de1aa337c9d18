// Locks: who holds each, for how long, and who waits.

import { get, timeout } from "./api.js";
import { address, badge, card, field, form, h, input, link, literal, note, p, table } from "./dom.js";
import { count, duration, number, secondsOf } from "./format.js";
import { live } from "./live.js";

/** A lock can only be stuck once somebody has waited this long for the same holders. */
const STUCK_S = 5;
/** Clients renew after a third of the lease. With less than this share left, a renewal is overdue. */
const OVERDUE_SHARE = 0.4;
/** With a lease this long, a dead holder would look healthy for minutes, so it has to have renewed once. */
const LONG_LEASE_S = 300;
const ASKED_MAX = 10_000;
const SHOWN_MAX = 100;
const FINDINGS_MAX = 3;

/** For how long its line has not moved. A keeper of an older version only counts those who wait. */
function standstill({ waiters, waiting, holders }) {
  return waiters ? Math.min(waiting[0]?.waited ?? Infinity, ...holders.map((one) => one.held_for)) : -1;
}

/** Whether the holder may be dead. A leader that renews on time is healthy, however long its standbys wait. */
function isSilent({ lease, expires_in, renewals }) {
  const whole = secondsOf(lease);
  return (expires_in !== null && expires_in < whole * OVERDUE_SHARE) || (!renewals && whole >= LONG_LEASE_S);
}

const isStuck = (lock) => standstill(lock) >= STUCK_S && lock.holders.some(isSilent);
const isLineUnknown = (lock) => lock.expires_in === null;

/** The locks that are held, the most suspect first, and a sentence about how many they are. */
async function held(prefix) {
  const locks = [];
  let after = "";
  while (after !== undefined && locks.length < ASKED_MAX) {
    const page = await get("/v1/locks", { prefix, after, details: true, timeout });
    locks.push(...page.locks);
    after = page.next;
  }
  locks.sort((a, b) => isStuck(b) - isStuck(a) || standstill(b) - standstill(a) || a.holders[0].fence - b.holders[0].fence);
  return { locks, extent: `${count(locks.length, "lock")} held${after ? ", and more that were not looked at" : ""}.` };
}

export async function lockFindings() {
  const { locks, extent } = await held("");
  const [stuck, wanted] = [locks.filter(isStuck), locks.filter((lock) => lock.waiters)];
  const named = wanted.length ? (stuck.length ? stuck : wanted).slice(0, FINDINGS_MAX) : locks.slice(0, 1);
  const body = [named.map(finding), note(extent), p(link("locks", {}, "Who holds and who waits"))];
  if (stuck.length) return card("bad", `${count(stuck.length, "lock")} may be stuck`, body);
  if (locks.some(isLineUnknown)) return card("warn", "Not all nodes say who waits", body);
  if (wanted.length) return card("good", `Clients wait for ${count(wanted.length, "lock")}`, body);
  return card("good", "Nobody waits for a lock", body);
}

function finding({ name, holders: [holder], waiting: [first], waiters }) {
  const who = first ? [literal(first.owner), waiters > 1 && ` and ${number(waiters - 1)} more`] : number(waiters);
  return p(
    link("locks", { prefix: name }, literal(name)),
    [" has been held by ", literal(holder.owner), ` for ${duration(holder.held_for)}.`],
    holder.renewals > 0 && !isSilent(holder) && " The holder renews its lease on time.",
    waiters > 0 && [" Waiting: ", who, "."],
  );
}

export function locksPage({ prefix = "" }) {
  const text = input({ type: "search", value: prefix });
  const search = () => (location.hash = address("locks", { prefix: text.value }));
  const draw = async () => {
    const { locks, extent } = await held(prefix);
    const cut = locks.length > SHOWN_MAX && ` These are the ${SHOWN_MAX} that were waited for, or held, longest.`;
    return [note(extent, cut), locks.slice(0, SHOWN_MAX).map(lockCard)];
  };
  return [form(search, field("Locks that begin with", text), h("button", {}, "Search")), live("Locks", draw)];
}

/** Nodes wait a little longer than the lease, for clocks that drift: more than all of it would puzzle. */
function leaseLeft({ lease, expires_in }) {
  const whole = secondsOf(lease);
  return `${expires_in === null ? "?" : duration(Math.min(expires_in, whole))} of ${duration(whole)}`;
}

function lockCard(lock) {
  const holder = (one) => [
    literal(one.owner),
    duration(one.held_for),
    leaseLeft(one),
    one.renewals ? count(one.renewals, "time") : "never",
    literal(String(one.fence)),
  ];
  const waiter = (one, index) => [[`${index + 1}. `, literal(one.owner)], duration(one.waited), one.node];
  const unnamed = lock.waiters - lock.waiting.length;
  return card(
    isStuck(lock) ? "bad" : "",
    [literal(lock.name), " ", isStuck(lock) && badge("bad", "may be stuck")],
    lock.permits > 1 && p(`${lock.holders.length} of ${lock.permits} permits are taken.`),
    table(["Holder", "Held for", "Lease left", "Renewed", "Fence"], lock.holders.map(holder)),
    lock.waiting.length > 0 && table(["Waiter", "Has waited", "At node"], lock.waiting.map(waiter)),
    isLineUnknown(lock) && note("The node that knows who waits has not answered in time."),
    unnamed > 0 && note(`${count(unnamed, "waiter")} not named here.`),
    isStuck(lock) && note("A holder has not renewed its lease. The lock passes on at a release, or when the lease ends."),
  );
}
