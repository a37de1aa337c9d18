// A change of members as it moves. Admins see its progress, others only that partitions move.

import { get, prefixesOf } from "./api.js";
import { badge, card, code, h, note, p } from "./dom.js";
import { count, percent, size } from "./format.js";

const FORWARD = ["admitting", "joint", "streaming", "switched", "done"];
const BACK = ["returning", "aborted"];
const AT_REST = ["none", "done", "aborted"];

const isAdmin = (caller) => prefixesOf(caller, "admin").includes("");

/** Nothing where none is under way. */
export async function changeUnderWay(caller) {
  if (!isAdmin(caller)) return outline();
  const progress = await get("/v1/cluster/progress");
  return !AT_REST.includes(progress.state) && progressCard(progress);
}

/** The one under way, or else how the last one ended; and who waits to join. */
export async function latestChange(caller) {
  const { candidates } = await get("/v1/cluster");
  const progress = isAdmin(caller) && (await get("/v1/cluster/progress"));
  const change = progress ? progress.state !== "none" && progressCard(progress) : await outline();
  return [
    change || note("No change of members is under way."),
    candidates.map(({ name }) => p(`${name} waits to be admitted: `, code(`kvstore cluster join ${name}`))),
  ];
}

async function outline() {
  const { moving } = await get("/v1/cluster");
  const body = [p(`${count(moving.length, "partition")} on the move.`), note("An admin's token shows how far it is.")];
  return moving.length > 0 && card("warn", "Members are changing", body);
}

function progressCard({ state, steps, share_done, partitions, partitions_done, keys_copied, bytes_copied, waits_for }) {
  if (AT_REST.includes(state)) return card("", `The last change is ${state}: ${steps.join(", ")}`);
  const phase = (name) => (name === state ? badge("warn", name) : h("span", { className: "quiet" }, name));
  return card(
    "warn",
    `Members are changing: ${steps.join(", ")}`,
    p((BACK.includes(state) ? BACK : FORWARD).map((name, index) => [index > 0 && " → ", phase(name)])),
    h("progress", { value: share_done, ariaLabel: "Share that has moved" }),
    p(
      `${percent(share_done)}: ${partitions_done} of ${count(partitions, "partition")}, `,
      `${count(keys_copied, "key")} and ${size(bytes_copied)} copied.`,
    ),
    waits_for.map((what) => note(`Waiting: ${what}`)),
  );
}
