// The placement page. It shows which members store each partition, and which partitions are being moved.

import { get } from "./api.js";
import { latestChange } from "./change.js";
import { readCluster } from "./cluster.js";
import { field, form, h, heading, input, note, pageUrl, table } from "./dom.js";
import { count } from "./format.js";
import { live } from "./live.js";
import { health } from "./members.js";
import { maySome } from "./permissions.js";

const ROLES = { first: "first replica", replica: "replica", arriving: "being moved here", none: "not stored here" };

const cell = (role, title = "") => h("span", { className: `cell ${role}`, title });

export function placementPage(_, caller) {
  const key = input({ required: true });
  const find = () => (location.hash = pageUrl("replicas", { key: key.value }));
  return [
    maySome(caller, "read") && form(find, field("Key", key), h("button", {}, "Find its replicas")),
    live("Partitions", partitionMap),
    heading("Membership change"),
    live("Membership change", () => latestChange(caller)),
  ];
}

function roleOf(name, { replicas, preference = replicas, arriving }) {
  if (replicas.includes(name)) return preference[0] === name ? "first" : "replica";
  return arriving.includes(name) ? "arriving" : "none";
}

async function partitionMap() {
  const [{ members, n }, { partitions }] = await Promise.all([readCluster(), get("/v1/cluster/homes")]);
  if (!partitions.length) return note("This node is not a member of a cluster yet, so it stores no partitions.");
  const row = (member) => {
    const roles = partitions.map((partition) => roleOf(member.name, partition));
    const countOf = (role) => roles.filter((other) => other === role).length;
    return [
      [h("b", {}, member.name), member.zone && ` in ${member.zone}`, " ", health(member)],
      [countOf("first") + countOf("replica"), countOf("arriving") > 0 && ` + ${countOf("arriving")}`],
      countOf("first"),
      h("div", { className: "strip" }, roles.map((role, index) => cell(role, `partition ${index}: ${ROLES[role]}`))),
    ];
  };
  return [
    note(
      `Each key is hashed to one of ${count(partitions.length, "partition")}. `,
      `Each partition is stored on ${count(n, "node")}. `,
      "Strong writes go through the primary, which is the first replica that is up.",
    ),
    table(["Node", "Replica of", "First replica of", "Partitions"], members.map(row)),
    h("p", { className: "row" }, Object.entries(ROLES).map(([role, label]) => h("span", {}, cell(role), ` ${label}`))),
  ];
}
