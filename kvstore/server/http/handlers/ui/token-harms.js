// Finds out whether extending or rotating a token makes a secret stop working sooner than its users expect.

import { p } from "./dom.js";
import { duration, parseSeconds, wholeSeconds } from "./format.js";
import { fetchTokens } from "./token-api.js";

/** The server's time comes in whole seconds, so the same lifetime again could look slightly shorter. */
const TOLERANCE_S = 2;
/** No client can be given a new secret within a shorter grace period. */
const GRACE_S_MIN = 60;

/** Return a paragraph for each harm of a renewal. A duration that is not valid has none, as the node rejects it. */
export async function findHarms(caller, listed, { expires = "", grace = "" }, isRotation) {
  // The dialog may have been open for a long time. If this read fails, so does the one before the change.
  const token = (await fetchTokens().catch(() => [])).find(({ name }) => name === listed.name) ?? listed;
  const [lifetimeS, graceS] = [expires, grace].map(parseSeconds);
  const isOwn = token.name === caller.name;
  const isShortened = lifetimeS > 0 && lifetimeS < token.secondsLeft - TOLERANCE_S;
  const when = (seconds) => (seconds ? `in ${duration(seconds)}` : "at once");
  const harms = [];
  if (isShortened) {
    const before = token.expires_at ? `expires in ${duration(token.secondsLeft)}` : "never expires";
    harms.push(`At present, the token ${before}. It will expire ${when(lifetimeS)}, and then its clients fail.`);
    if (isOwn) harms.push("You are signed in with this token, which cannot give itself a longer lifetime again.");
  }
  if (isRotation && !token.expired && graceS < GRACE_S_MIN) {
    const secrets = graceS ? "The present secret stops" : "All present secrets stop";
    harms.push(`${secrets} working ${when(graceS)}. Every client is rejected until it has the new secret.`);
  }
  if (isRotation && isOwn && graceS >= 0) {
    harms.push(`You are signed in with this token, and will be signed out ${when(graceS)}. Keep the new secret.`);
  }
  const graceEnd = token.old_secrets_expire_at?.toSorted().at(-1);
  if (!isRotation && graceEnd && graceS < (Date.parse(graceEnd) - token.listedMs) / 1000 - TOLERANCE_S) {
    harms.push(
      `The old secrets stop working ${when(graceS)} instead of at ${wholeSeconds(graceEnd)}. ` +
        `Clients that still use one are rejected${isOwn && caller.old_secret ? ", and you are signed out" : ""}.`,
    );
  }
  return harms.map((text) => p(text));
}
