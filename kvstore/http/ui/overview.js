// The first page: what needs a look, and the members.

import { changeUnderWay } from "./change.js";
import { cards, heading } from "./dom.js";
import { replicaFindings } from "./keys.js";
import { live } from "./live.js";
import { lockFindings } from "./locks.js";
import { memberFindings, memberTable } from "./members.js";
import { Survey } from "./survey.js";

/** This page stays open for hours, so it compares few keys at a time. */
const PAGES_AT_A_TIME = 5;

export function overviewPage(_, caller) {
  const survey = new Survey("", PAGES_AT_A_TIME);
  return [
    cards(
      live("Nodes", memberFindings),
      live("Locks", lockFindings),
      live("Replicas", () => replicaFindings(survey)),
    ),
    live("Change of members", () => changeUnderWay(caller)),
    heading("Members"),
    live("Members", memberTable),
  ];
}
