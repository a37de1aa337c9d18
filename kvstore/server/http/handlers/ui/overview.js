// The overview page. It shows problems that need attention, the recent traffic, and the table of members.

import { changeInProgress } from "./change.js";
import { trafficCharts } from "./charts.js";
import { cards, heading } from "./dom.js";
import { replicaFindings } from "./keys.js";
import { live } from "./live.js";
import { lockFindings } from "./locks.js";
import { memberFindings, memberTable } from "./members.js";
import { problemCards } from "./problems.js";
import { ReplicaScan } from "./replica-scan.js";

/** This page stays open for hours, so each refresh spends only a short time on comparing replicas. */
const SCAN_STEP_MS = 300;

export function overviewPage(_, caller) {
  const scan = new ReplicaScan("", SCAN_STEP_MS);
  return [
    live("Problems", () => problemCards(caller)),
    cards(
      live("Nodes", memberFindings),
      live("Locks", lockFindings),
      live("Replicas", () => replicaFindings(scan)),
    ),
    live("Membership change", () => changeInProgress(caller)),
    heading("Last 15 minutes"),
    live("History", trafficCharts),
    heading("Members"),
    live("Members", memberTable),
  ];
}
