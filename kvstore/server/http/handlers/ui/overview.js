// The first page: what needs a look, and the members.

import { changeUnderWay } from "./change.js";
import { cards, heading } from "./dom.js";
import { replicaFindings } from "./keys.js";
import { live } from "./live.js";
import { lockFindings } from "./locks.js";
import { memberFindings, memberTable } from "./members.js";
import { Survey } from "./survey.js";

/** This page stays open for hours, so it spends little of each refresh on comparing keys. */
const SURVEY_STEP_MS = 300;

export function overviewPage(_, caller) {
  const survey = new Survey("", SURVEY_STEP_MS);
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
