// Finds out whether a change of a policy makes writes fail at once. The node itself reports a loss of history.

import { get, timeout } from "./api.js";
import { keyName, p } from "./dom.js";
import { count, size } from "./format.js";
import { isAdmin, mayAll } from "./permissions.js";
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
  const after = [...policies.filter((policy) => policy !== before), { ...before, ...changes }];
  const change = { caller, prefix, before, changes, settings, policies, after };
  const harms = await Promise.all([quotaHarms(change), sizeHarm(change), historyHarm(change)]);
  return harms.flat().filter(Boolean);
}

/** Return the value that a key gets from the longest of the visible prefixes that sets it. */
function inherited(policies, key, name) {
  const setting = policies.filter((policy) => key.startsWith(policy.prefix) && policy[name]);
  return setting.sort((a, b) => b.prefix.length - a.prefix.length)[0]?.[name];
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

async function sizeHarm(change) {
  const { caller, prefix, before, policies, after, settings } = change;
  const setting = settings.find(({ name }) => name === "value_bytes_max");
  const limitIn = (table, key) => inherited(table, key, setting.name) ?? Infinity;
  const bytes = limitIn(after, prefix);
  const effect = "Larger values stay, but writing one fails at once.";
  if (bytes === Infinity && before[setting.name] && !isAdmin(caller)) {
    return p(`These keys then get the size limit of any enclosing policy, which your token cannot see. ${effect}`);
  }
  if (bytes >= limitIn(policies, prefix)) return null;
  let found;
  const isRefused = ({ key, size }) => size > limitIn(after, key) && size <= limitIn(policies, key);
  const find = ({ keys }) => (found = keys.find(isRefused));
  const gap = await search(change, "/v1/kv", { limit: PAGE_SIZE }, "after", find);
  const limit = `${setting.label} will be ${settingText(setting, bytes)}`;
  if (found) return p(`${limit}, but `, keyName(found.key), ` already has ${size(found.size)}. ${effect}`);
  return gap && p(`${limit}. The present sizes are unknown, because ${gap}. ${effect}`);
}

/** The statistics do not say which keys were written, so any recent weak write is a reason to ask. */
async function historyHarm({ prefix, policies, after }) {
  const hasHistory = (table) => inherited(table, prefix, "keep_versions") ?? inherited(table, prefix, "keep_for");
  if (hasHistory(policies) || !hasHistory(after)) return null;
  const { members } = await get("/v1/stats").catch(() => ({ members: [] }));
  const isWeakWrite = ({ level, operation }) =>
    ["weak", "eventual"].includes(level) && !["get", "head"].includes(operation);
  return (
    members.some(({ figures }) => figures?.requests.some(isWeakWrite)) &&
    p("This turns history on, so weak and eventual writes to these keys fail at once. The cluster is receiving such " +
      "writes, possibly for other keys.")
  );
}
