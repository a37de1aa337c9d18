// Shows the node's judgement of whether the cluster serves all keys, and of how many more nodes may fail.

import { requireMember } from "./cluster.js";
import { card, note, p } from "./dom.js";
import { fetchJudgement } from "./problems.js";

export const isReachable = ({ state }) => state !== "down" && state !== "suspect";

/** Return the `tone` and the `text` of the judgement, and the `missing` members with their reasons. */
export async function availability() {
  const { health } = await fetchJudgement();
  const { serves_all_keys: isServing, summary, missing, doubtful } = health;
  const isDegraded = Object.keys({ ...missing, ...doubtful }).length > 0;
  const servingTone = isDegraded ? "warn" : "good";
  return { tone: isServing ? servingTone : "bad", text: p(summary), missing };
}

/** Return the card for a node that cannot verify the token without a quorum, or false for any other Problem. */
export function lostQuorumCard({ fields, message }) {
  if (fields?.code !== "quorum-unavailable" || fields.removed) return false;
  const hint = note("Without a quorum, only the root token and tokens with the offline option work.");
  return card("bad", "No quorum", p(message), hint);
}

/** Return a card that names the unavailable nodes and says what follows, or false if all nodes are available. */
export async function outageCard() {
  const [status, { tone, text, missing }] = await Promise.all([fetchJudgement(), availability()]);
  requireMember(status);
  const names = Object.keys(missing);
  if (!names.length) return false;
  const reasons = names.map((name) => p(`${name}: ${missing[name]}.`));
  return card(tone, `${names.join(", ")} ${names.length > 1 ? "are" : "is"} unavailable`, text, reasons);
}
