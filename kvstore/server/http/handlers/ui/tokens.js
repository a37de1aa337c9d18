// Warns about access tokens that need renewal. Administrators see those that they manage, and others only their own.

import { get } from "./api.js";
import { card, note, p } from "./dom.js";
import { count } from "./format.js";

const SHOWN_MAX = 10;

export async function tokenFindings(caller) {
  if (!caller.name) return null;
  const managesTokens = caller.allow.some((grant) => grant.startsWith("admin:"));
  const fetchTokens = async () => (managesTokens ? (await get("/v1/tokens")).tokens : [await get("/v1/whoami")]);
  // The other cards report a node that is unreachable or has no quorum.
  const due = (await fetchTokens().catch(() => [])).filter((token) => token.needs_renewal);
  if (!due.length) return null;
  due.sort((a, b) => a.expires_at.localeCompare(b.expires_at));
  const describe = ({ name, expired, expires_at: time }) =>
    p(`${name} ${expired ? "expired" : "expires"} at ${time.replace(/\.\d+/, "")}.`);
  return card(
    due.some((token) => token.expired) ? "bad" : "warn",
    `${count(due.length, "token")} to renew`,
    due.slice(0, SHOWN_MAX).map(describe),
    note("Run kvstore token extend or kvstore token rotate, or revoke a token that is no longer needed."),
  );
}
