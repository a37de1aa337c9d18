// The page for one key. It shows what each replica stores, side by side.

import { get, timeout } from "./api.js";
import { badge, card, cards, code, h, heading, literal, note, p, propertyList } from "./dom.js";
import { hexDump, size, timestamp } from "./format.js";
import { live } from "./live.js";

const DUMPED_BYTES_MAX = 1_024;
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
export const keyPage = ({ key = "" }) => [heading(literal(key)), live("Replicas", () => compareReplicas(key))];

export async function compareReplicas(key) {
  const compared = await get("/v1/replicas/values", { key, timeout });
  const advice = ["Anti-entropy will repair it. To repair it now, run ", code("kvstore repair"), "."];
  return [
    p(`In partition ${compared.partition}. Replicas: `, agreement(compared)),
    cards(compared.replicas.map(replicaCard)),
    compared.agreement === "different" && note("Viewing a key does not repair it. ", advice),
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
    replica.size > 0 && valuePreview(replica),
  );
}

function valuePreview({ value: text, value_base64: base64, size: totalBytes }) {
  const bytes = base64 ? Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)) : new TextEncoder().encode(text);
  const isText = !base64 && !/[^\P{Cc}\t\r\n]/u.test(text);
  const shown = isText ? bytes : bytes.subarray(0, DUMPED_BYTES_MAX);
  return [
    h("pre", { tabIndex: 0 }, isText ? text : hexDump(shown)),
    !isText && note("Binary, shown as hexadecimal."),
    shown.length < totalBytes && note(`Showing the first ${size(shown.length)} of ${size(totalBytes)}.`),
  ];
}
