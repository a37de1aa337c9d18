// Finds out whether a change of a policy makes writes fail at once. The node itself reports a loss of history.

import { get, post, Problem, timeout } from "./api.js";
import { keyName, p } from "./dom.js";
import { count, size } from "./format.js";
import { mayAll } from "./permissions.js";
import { settingText } from "./policy-settings.js";

/** How long the keys of a prefix are examined. After that, the user is told that the effect is unknown. */
const SEARCH_MS = 3_000;
const PAGE_SIZE = 1_000;
const AMOUNTS = { keys_max: (keys) => count(keys, "key"), bytes_max: size };
const REFUSED = { keys_max: "Writes of new keys", bytes_max: "Writes that add data" };

/**
 * Return a paragraph for each harm of applying `changes` to the policy of `prefix`.
 * `listing` is the present response of /v1/policies.
 */
export async function findHarms(caller, prefix, changes, { policies, settings }) {
  const before = policies.find((policy) => policy.prefix === prefix) ?? { prefix };
  const change = { caller, prefix, before, changes, settings };
  const reported = await readHarms(change);
  const effects = reported
    ? [sizeHarm(change, reported), reported.turns_history_on && historyHarm()]
    : [p("The node did not say whether this change makes writes fail.")];
  const harms = await Promise.all([quotaHarms(change), writesNeedHarm(change), ...effects]);
  return harms.flat().filter(Boolean);
}

/** Ask the node, which knows how policies nest. Return null if it or a proxy does not know the route. */
function readHarms({ prefix, changes }) {
  return post("/v1/policies/harms", { prefix, timeout }, changes).catch(({ status, message }) => {
    if (status === 404) return null;
    throw new Problem(status, message, { outcome: "not-applied" });
  });
}

/** Pass the pages of a listing to `isEnough` until that returns true. Return why it is incomplete, or null. */
async function search({ caller, prefix }, path, query, cursorName, isEnough) {
  if (!mayAll(caller, "read", prefix)) return "your token may not read these keys";
  const deadline = performance.now() + SEARCH_MS;
  try {
    for (let cursor = ""; performance.now() < deadline; ) {
      const page = await get(path, { prefix, timeout, ...query, [cursorName]: cursor });
      if (isEnough(page) || page.next === undefined) return null;
      cursor = page.next;
    }
    return "there are too many keys to examine";
  } catch {
    return "the keys could not be read";
  }
}

async function quotaHarms(change) {
  const { before, changes, settings } = change;
  const isLowered = ({ name }) => name in AMOUNTS && changes[name] && changes[name] < (before[name] ?? Infinity);
  const lowered = settings.filter(isLowered);
  const used = { keys_max: before.keys_used ?? 0, bytes_max: before.bytes_used ?? 0 };
  const isFull = ({ name }) => used[name] >= changes[name];
  let isPartial = false;
  const add = ({ kinds: { keys, history }, next }) => {
    used.keys_max += keys?.count ?? 0;
    used.bytes_max += (keys?.bytes ?? 0) + (history?.bytes ?? 0);
    isPartial = next !== undefined;
    return lowered.every(isFull);
  };
  // The nodes count the usage only of a prefix that already has a quota.
  const isCounted = before.keys_used != null;
  const gap = lowered.length > 0 && !isCounted && (await search(change, "/v1/usage", {}, "cursor", add));
  return lowered.map((setting) => {
    const { name, label } = setting;
    const limit = `${label} will be ${settingText(setting, changes[name])}`;
    const effect = `${REFUSED[name]} fail at once`;
    if (!isFull(setting)) {
      return gap && p(`${limit}. The usage is unknown, because ${gap}. ${effect} if it has reached that limit.`);
    }
    const usage = `${isPartial ? "at least " : ""}${AMOUNTS[name](used[name])}`;
    return p(`${limit}, but the prefix already holds ${usage}. ${effect}, until the usage is below the limit.`);
  });
}

async function sizeHarm(change, { lowered_size_limit: lowered, may_inherit_size_limit: mayInherit }) {
  const effect = "Larger values stay, but writing one fails at once.";
  if (mayInherit) {
    return p(`These keys then get the size limit of any enclosing policy, which your token cannot see. ${effect}`);
  }
  if (!lowered) return null;
  const setting = change.settings.find(({ name }) => name === "value_bytes_max");
  let found;
  const isRefused = ({ key, size }) =>
    size > lowered.new && size <= (lowered.old ?? Infinity) &&
    !lowered.except_prefixes.some((own) => key.startsWith(own));
  const find = ({ keys }) => (found = keys.find(isRefused));
  const gap = await search(change, "/v1/kv", { limit: PAGE_SIZE, consistency: "strong", r: "quorum" }, "after", find);
  const limit = `${setting.label} will be ${settingText(setting, lowered.new)}`;
  if (found) return p(`${limit}, but `, keyName(found.key), ` already has ${size(found.size)}. ${effect}`);
  return gap && p(`${limit}. The present sizes are unknown, because ${gap}. ${effect}`);
}

/** The statistics do not say which keys were written, so any recent weak write is a reason to ask. */
async function hasWeakWrites() {
  const { members } = await get("/v1/stats").catch(() => ({ members: [] }));
  const isWeakWrite = ({ level, operation }) =>
    ["weak", "eventual"].includes(level) && !["get", "head"].includes(operation);
  return members.some(({ figures }) => figures?.requests.some(isWeakWrite));
}

async function writesNeedHarm({ before, changes: { writes_need: needed } }) {
  if (!needed || needed === before.writes_need || !(await hasWeakWrites())) return null;
  const refused = needed === "strong" ? "the weak or eventual level" : `a w below "${needed}"`;
  return p(`Writes to these keys that name ${refused} fail at once. The cluster is receiving weak or eventual ` +
    "writes, possibly for other keys.");
}

async function historyHarm() {
  return (
    (await hasWeakWrites()) &&
    p("This turns history on, so weak and eventual writes to these keys fail at once. The cluster is receiving such " +
      "writes, possibly for other keys.")
  );
}
