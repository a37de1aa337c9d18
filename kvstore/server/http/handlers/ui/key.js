// One key: each replica's own answer, side by side.

import { get, timeout } from "./api.js";
import { badge, card, cards, code, facts, h, heading, literal, note, p } from "./dom.js";
import { hexDump, moment, size } from "./format.js";
import { live } from "./live.js";

const DUMPED_BYTES_MAX = 1_024;
const AGREEMENTS = {
  same: ["good", "agree"],
  changing: ["warn", "being written"],
  different: ["bad", "differ"],
  unknown: ["warn", "not all answer"],
};
export const STATES = {
  value: "has a value",
  deleted: "has it as deleted",
  expired: "has it as expired",
  absent: "has nothing",
  unfit: "can't say now",
  unreachable: "does not answer",
};

export const agreement = (compared) => badge(...AGREEMENTS[compared.agreement]);
export const keyPage = ({ key = "" }) => [heading(literal(key)), live("Replicas", () => sideBySide(key))];

export async function sideBySide(key) {
  const compared = await get("/v1/replicas/values", { key, timeout });
  const advice = ["Nodes repair this by themselves in time; ", code("kvstore repair"), " does it now."];
  return [
    p(`In partition ${compared.partition}. Replicas: `, agreement(compared)),
    cards(compared.replicas.map(replicaCard)),
    compared.agreement === "different" && note("Looking repairs nothing. ", advice),
  ];
}

function replicaCard(replica) {
  const isUnheard = ["unfit", "unreachable"].includes(replica.state);
  return card(
    (replica.behind && "bad") || (isUnheard ? "warn" : "good"),
    [`${replica.name} ${STATES[replica.state]} `, replica.behind && badge("bad", "behind")],
    facts({
      Version: replica.version && code(replica.version),
      Expires: replica.expires_at && moment(replica.expires_at),
      Size: "size" in replica && size(replica.size),
      Type: replica.content_type && literal(replica.content_type),
      "SHA-256": replica.sha256 && code(`${replica.sha256.slice(0, 16)}…`),
    }),
    replica.size > 0 && value(replica),
  );
}

function value({ value: text, value_base64: base64, size: whole }) {
  const bytes = base64 ? Uint8Array.from(atob(base64), (one) => one.charCodeAt(0)) : new TextEncoder().encode(text);
  const isText = !base64 && !/[^\P{Cc}\t\r\n]/u.test(text);
  const shown = isText ? bytes : bytes.subarray(0, DUMPED_BYTES_MAX);
  return [
    h("pre", { tabIndex: 0 }, isText ? text : hexDump(shown)),
    !isText && note("Binary, shown as hexadecimal."),
    shown.length < whole && note(`The first ${size(shown.length)} of ${size(whole)}.`),
  ];
}
