// Finds out whether a change of a policy makes requests fail at once. The node itself reports a loss of history.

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
  if (!reported) return [p("The node did not say whether this change makes requests fail.")];
  const weakWrites = reported.turns_history_on || reported.raised_writes_need ? await describeWeakWrites() : null;
  return [
    reported.blocked?.map((text) => p(text)),
    quotaHarms(change, reported.usage),
    await sizeHarm(change, reported),
    weakWrites && reported.raised_writes_need && writesNeedHarm(reported.raised_writes_need, weakWrites),
    weakWrites && reported.turns_history_on && historyHarm(weakWrites),
  ].flat().filter(Boolean);
}

/** Ask the node, which knows how policies nest. Return null if it or a proxy does not know the route. */
function readHarms({ prefix, changes }) {
  return post("/v1/policies/harms", { prefix, timeout }, changes).catch(({ status, message }) => {
    if (status === 404) return null;
    throw new Problem(status, message, { outcome: "not-applied" });
  });
}

/** Pass the pages of a listing to `isEnough` until that returns true. Return why it is incomplete, or null. */
async function search({ caller, prefix }, isEnough) {
  if (!mayAll(caller, "read", prefix)) return "your token may not read these keys";
  const deadline = performance.now() + SEARCH_MS;
  try {
    for (let after = ""; performance.now() < deadline; ) {
      const page = await get("/v1/kv", { prefix, timeout, limit: PAGE_SIZE, consistency: "strong", r: "quorum", after });
      if (isEnough(page) || page.next === undefined) return null;
      after = page.next;
    }
    return "there are too many keys to examine";
  } catch {
    return "the keys could not be read";
  }
}

function quotaHarms({ before, changes, settings }, usage) {
  const isLowered = ({ name }) => name in AMOUNTS && changes[name] && changes[name] < (before[name] ?? Infinity);
  const used = { keys_max: usage?.keys ?? 0, bytes_max: usage?.bytes ?? 0 };
  return settings.filter(isLowered).map((setting) => {
    const { name, label } = setting;
    const limit = `${label} will be ${settingText(setting, changes[name])}`;
    const effect = `${REFUSED[name]} fail at once`;
    if (used[name] < changes[name]) {
      const unknown = "The node could not count the whole prefix in time.";
      return !usage?.is_complete && p(`${limit}. ${unknown} ${effect} if its usage has reached that limit.`);
    }
    const amount = `${usage.is_complete ? "" : "at least "}${AMOUNTS[name](used[name])}`;
    return p(`${limit}, but the prefix already holds ${amount}. ${effect}, until the usage is below the limit.`);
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
  const gap = await search(change, find);
  const limit = `${setting.label} will be ${settingText(setting, lowered.new)}`;
  if (found) return p(`${limit}, but `, keyName(found.key), ` already has ${size(found.size)}. ${effect}`);
  return gap && p(`${limit}. The present sizes are unknown, because ${gap}. ${effect}`);
}

/** Return null if there are none. The statistics do not say which keys were written, so any is a reason to ask. */
async function describeWeakWrites() {
  const { members } = await get("/v1/stats").catch(() => ({ members: [] }));
  const writes = members.reduce((sum, { figures }) => sum + (figures?.weak_writes ?? 0), 0);
  const amount = count(writes, "weak or eventual write");
  return writes ? `The cluster has received ${amount} in the last ten seconds, possibly for other keys.` : null;
}

function writesNeedHarm(needed, weakWrites) {
  if (needed === "hidden") {
    return p(`These keys then need what any enclosing policy needs, which your token cannot see. ${weakWrites}`);
  }
  const refused = needed === "strong" ? "the weak or eventual level" : `a w below "${needed}"`;
  return p(`Writes to these keys that name ${refused} fail at once. ${weakWrites}`);
}

const historyHarm = (weakWrites) =>
  p(`This turns history on, so weak and eventual writes to these keys fail at once. ${weakWrites}`);
