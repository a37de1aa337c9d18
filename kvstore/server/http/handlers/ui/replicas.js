// The page that shows what each replica of one key stores, side by side. It needs no quorum and repairs nothing.

import { get, timeout } from "./api.js";
import { badge, card, cards, code, heading, link, literal, note, p, propertyList } from "./dom.js";
import { size, timestamp } from "./format.js";
import { live } from "./live.js";
import { bytesOf, valueView } from "./value.js";

const AGREEMENTS = {
  same: ["good", "agree"],
  changing: ["warn", "being written"],
  different: ["bad", "differ"],
  unknown: ["warn", "not all respond"],
};
export const STATES = {
  value: "has a value",
  deleted: "has a tombstone",
  expired: "has an expired value",
  absent: "has no record",
  unfit: "is unhealthy",
  unreachable: "is unreachable",
};

export const agreement = (compared) => badge(...AGREEMENTS[compared.agreement]);
export const replicasPage = ({ key = "" }) => [
  heading(literal(key)),
  live("Replicas", () => compareReplicas(key)),
  p(link("key", { key }, "Open the key")),
];

export async function compareReplicas(key) {
  const compared = await get("/v1/replicas/values", { key, timeout });
  const advice = "The replicas do that in the background, or when the key is read at the strong level.";
  return [
    p(`In partition ${compared.partition}. Replicas: `, agreement(compared)),
    cards(compared.replicas.map(replicaCard)),
    compared.agreement === "different" && note("Comparing does not repair the key. ", advice),
  ];
}

function replicaCard(replica) {
  const isUnavailable = ["unfit", "unreachable"].includes(replica.state);
  return card(
    (replica.behind && "bad") || (isUnavailable ? "warn" : "good"),
    [`${replica.name} ${STATES[replica.state]} `, replica.behind && badge("bad", "behind")],
    propertyList({
      Version: replica.version && code(replica.version),
      Expires: replica.expires_at && timestamp(replica.expires_at),
      Size: "size" in replica && size(replica.size),
      Type: replica.content_type && literal(replica.content_type),
      "SHA-256": replica.sha256 && code(`${replica.sha256.slice(0, 16)}…`),
    }),
    replica.size > 0 && valueView(bytesOf(replica), replica.size),
  );
}
