// Shows a membership change. Administrators see its progress, and other callers see only how many partitions move.

import { get } from "./api.js";
import { readCluster } from "./cluster.js";
import { badge, card, h, note, p } from "./dom.js";
import { count, percent, size } from "./format.js";
import { isAdmin } from "./permissions.js";
import { fetchJudgement, fetchProblems, nextStep } from "./problems.js";

const COMMIT_PHASES = ["admitting", "joint", "streaming", "switched", "done"];
const ABORT_PHASES = ["returning", "aborted"];
const IDLE_STATES = ["none", "done", "aborted"];

/** Return an administrator's card for the membership change that is in progress or staged, or else false. */
export async function changeInProgress() {
  const progress = await get("/v1/cluster/progress");
  return IDLE_STATES.includes(progress.state) ? stagedCard() : progressCard(progress);
}

async function stagedCard() {
  const { staged } = await fetchJudgement();
  const action = "To start it, check `kvstore cluster plan`, and run `kvstore cluster commit`.";
  return staged?.length > 0 && card("warn", `Staged membership change: ${staged.join(", ")}`, p(nextStep({ action })));
}

/** Show the current membership change or the result of the last one, and the nodes that are waiting to join. */
export async function latestChange(caller) {
  const waiting = (await fetchProblems()).filter(({ kind }) => ["waiting-to-join", "stoppable-node"].includes(kind));
  const progress = isAdmin(caller) && (await get("/v1/cluster/progress"));
  const change = progress ? progress.state !== "none" && progressCard(progress) : await summaryCard();
  const admissions = waiting.map((problem) => p(problem.detail, " ", nextStep(problem)));
  return [change || note("No membership change is in progress."), await stagedCard(), admissions];
}

async function summaryCard() {
  const { moving } = await readCluster();
  const body = p(`Moving ${count(moving.length, "partition")}.`);
  return moving.length > 0 && card("warn", "Membership change in progress", body);
}

function progressCard({ state, steps, share_done, partitions, partitions_done, keys_copied, bytes_copied, waits_for }) {
  if (IDLE_STATES.includes(state)) return card("", `Last membership change ${state}: ${steps.join(", ")}`);
  const phases = ABORT_PHASES.includes(state) ? ABORT_PHASES : COMMIT_PHASES;
  const phase = (name) => (name === state ? badge("warn", name) : h("span", { className: "quiet" }, name));
  return card(
    "warn",
    `Membership change in progress: ${steps.join(", ")}`,
    p(phases.map((name, index) => [index > 0 && " → ", phase(name)])),
    h("progress", { value: share_done, ariaLabel: "Fraction of the data that has been moved" }),
    p(
      `${percent(share_done)}: ${partitions_done} of ${count(partitions, "partition")}, `,
      `${count(keys_copied, "key")} and ${size(bytes_copied)} copied.`,
    ),
    waits_for.map((reason) => note(`Waiting: ${reason}`)),
  );
}
