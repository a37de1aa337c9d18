// Where keys live: which member holds which partitions, and which are on their way.

import { get } from "./api.js";
import { latestChange } from "./change.js";
import { address, field, form, h, heading, input, note, table } from "./dom.js";
import { count } from "./format.js";
import { live } from "./live.js";
import { health } from "./members.js";

const ROLES = { first: "first replica", replica: "replica", arriving: "on its way here", none: "not here" };

const cell = (role, title = "") => h("span", { className: `cell ${role}`, title });

export function placementPage(_, caller) {
  const key = input({ required: true });
  const find = () => (location.hash = address("key", { key: key.value }));
  return [
    form(find, field("Key", key), h("button", {}, "Find its replicas")),
    live("Partitions", partitionMap),
    heading("Change of members"),
    live("Change of members", () => latestChange(caller)),
  ];
}

function roleOf(name, { replicas, arriving }) {
  if (replicas.includes(name)) return replicas[0] === name ? "first" : "replica";
  return arriving.includes(name) ? "arriving" : "none";
}

async function partitionMap() {
  const [{ members, n }, { partitions }] = await Promise.all([get("/v1/cluster"), get("/v1/cluster/homes")]);
  if (!partitions.length) return note("This node is no member of a cluster yet, and holds nothing.");
  const row = (member) => {
    const roles = partitions.map((partition) => roleOf(member.name, partition));
    const having = (role) => roles.filter((one) => one === role).length;
    return [
      [h("b", {}, member.name), member.zone && ` in ${member.zone}`, " ", health(member)],
      [having("first") + having("replica"), having("arriving") > 0 && ` + ${having("arriving")}`],
      having("first"),
      h("div", { className: "strip" }, roles.map((role, index) => cell(role, `partition ${index}: ${ROLES[role]}`))),
    ];
  };
  return [
    note(
      `A key's hash picks one of ${count(partitions.length, "partition")}, and each is on ${count(n, "node")}. `,
      "Strong writes go through the first replica that is up.",
    ),
    table(["Node", "Holds", "First for", "Partitions"], members.map(row)),
    h("p", { className: "row" }, Object.entries(ROLES).map(([role, words]) => h("span", {}, cell(role), ` ${words}`))),
  ];
}
