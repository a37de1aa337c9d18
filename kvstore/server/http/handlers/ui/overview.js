// The overview page. It shows problems that need attention, the recent traffic, and the table of members.

import { availability, lostQuorumCard } from "./availability.js";
import { changeInProgress } from "./change.js";
import { trafficCharts } from "./charts.js";
import { card, cards, heading, link, p } from "./dom.js";
import { count } from "./format.js";
import { replicaFindings } from "./keys.js";
import { live } from "./live.js";
import { lockFindings } from "./locks.js";
import { fetchCluster, memberTable } from "./members.js";
import { isAdmin, maySome } from "./permissions.js";
import { fetchProblems, problemCards } from "./problems.js";
import { ReplicaScan } from "./replica-scan.js";

/** This page stays open for hours, so each refresh spends only a short time on comparing replicas. */
const SCAN_STEP_MS = 300;

export function overviewPage(_, caller) {
  const scan = new ReplicaScan("", SCAN_STEP_MS);
  // An outage fails all parts of the page at once, and only the first reports it with a card.
  const part = (subject, read) => live(subject, read, { isMinor: true });
  return [
    live("Problems", () => problems(caller)),
    cards(
      part("Nodes", nodeSummary),
      maySome(caller, "lock") && part("Locks", lockFindings),
      maySome(caller, "read") && part("Replicas", () => replicaFindings(scan)),
    ),
    isAdmin(caller) && part("Membership change", changeInProgress),
    heading("Last 15 minutes"),
    part("Traffic", trafficCharts),
    heading("Members"),
    part("Members", memberTable),
  ];
}

const concernsReplica = (listed) => listed.some((problem) => problem.affects_replica);

async function problems(caller) {
  try {
    const [listed, { text }] = await Promise.all([fetchProblems(), availability()]);
    return problemCards(listed, caller, concernsReplica(listed) && text);
  } catch (problem) {
    return lostQuorumCard(problem) || Promise.reject(problem);
  }
}

/** Say how many nodes may fail, unless the card of a problem says it. */
async function nodeSummary() {
  const [cluster, listed, { tone, text }] = await Promise.all([fetchCluster(), fetchProblems(), availability()]);
  if (concernsReplica(listed)) return null;
  const title = listed.every(({ severity }) => severity === "info") ? "All nodes are healthy" : "All nodes are up";
  const more = p(link("requests", {}, "Show latencies and round trips"));
  if (tone !== "good") return card(tone === "bad" ? tone : "", "Availability", text, more);
  return card(tone, title, p(`${count(cluster.members.length, "member")} up.`), text, more);
}
