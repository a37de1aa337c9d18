// Reads and changes access tokens.

import { Problem, get, readJson, send, timeout, write } from "./api.js";
import { parseSeconds } from "./format.js";
import { isAdmin, may } from "./permissions.js";

const TOKENS = "/v1/tokens";

export const expiryMs = ({ expires_at }) => (expires_at ? Date.parse(expires_at) : Infinity);

/** Return the tokens that the caller manages. `secondsLeft` uses the server's clock, as the browser's may be wrong. */
export async function fetchTokens() {
  const response = await send("GET", TOKENS, { timeout });
  const { tokens } = await readJson(response);
  const listedMs = Date.parse(response.headers.get("Date"));
  return tokens.map((token) => ({ ...token, listedMs, secondsLeft: Math.max(0, (expiryMs(token) - listedMs) / 1000) }));
}

/** Return true if the caller's own token is in its list, which needs `admin` for the prefix of each permission. */
export function managesItself(caller) {
  const prefixes = caller.allow.map((grant) => grant.slice(grant.indexOf(":") + 1));
  return prefixes.length > 0 && prefixes.every((prefix) => may(caller, "admin", prefix));
}

/** Return true if the caller may extend and rotate a token, which must be at least as restricted as its own. */
export function mayRenew(caller, token) {
  const offlineSeconds = ({ offline }) => (offline ? parseSeconds(offline) : 0);
  const perSecond = ({ rate }) => (rate ? parseInt(rate, 10) : Infinity);
  const isWithinLimits = offlineSeconds(token) <= offlineSeconds(caller) && perSecond(token) <= perSecond(caller);
  return expiryMs(token) <= expiryMs(caller) && (isAdmin(caller) || isWithinLimits);
}

export const addToken = async (body) => sendChange(body.name, await readBeforeChange(body.name), "POST", TOKENS, body);

/** Extend, rotate or revoke a token of the list, unless another token has taken its name since then. */
export async function changeToken({ name, created_at }, method, body) {
  const before = await readBeforeChange(name);
  if (before?.created_at !== created_at) {
    const event = before ? "was replaced by another with the same name" : "no longer exists";
    throw new Problem(409, `Conflict: the token ${name} ${event}. This request changed nothing.`);
  }
  return sendChange(name, before, method, `${TOKENS}/${encodeURIComponent(name)}`, body);
}

const readToken = async (name) => (await get(TOKENS, { timeout })).tokens.find((token) => token.name === name);

const readBeforeChange = (name) =>
  readToken(name).catch((problem) => {
    throw new Problem(problem.status, `${problem.message} The change was not sent.`, { outcome: "not-applied" });
  });

/**
 * A browser silently resends a request if its connection closes without a response. A refusal may therefore answer
 * the second copy of a change that was applied, so it counts only if the token is still as it was before.
 */
async function sendChange(name, before, method, path, body) {
  try {
    return await write(method, path, { timeout }, body);
  } catch (problem) {
    if (problem.isUnknown || problem.status === 400) throw problem;
    const isSame = (after) => JSON.stringify(after) === JSON.stringify(before);
    if (await readToken(name).then(isSame, () => false)) throw problem;
    const detail =
      `The node refused the request with status ${problem.status}, but the browser may have sent it twice. ` +
      "The token has changed, or cannot be read.";
    throw new Problem(problem.status, detail, { outcome: "unknown" });
  }
}
