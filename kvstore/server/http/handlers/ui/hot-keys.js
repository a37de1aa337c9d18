// The tables of the busiest keys and prefixes. The node lists only those that the caller may read.

import { get } from "./api.js";
import { keyName, link, note, p, table } from "./dom.js";
import { number } from "./format.js";

export async function hotKeys() {
  const { window_s: seconds, keys, prefixes, missing } = await get("/v1/stats/keys");
  return [
    note(`The last ${seconds} s, estimated from a sample. Only names that you may read are listed.`),
    missing.length > 0 && note(`No report from ${missing.join(", ")}, so the rates may be too low.`),
    ranking("Key", keys, (key) => link("key", { key }, keyName(key))),
    ranking("Prefix", prefixes, (prefix) => link("keys", { prefix }, keyName(prefix))),
  ];
}

function ranking(subject, names, linkTo) {
  if (!names.length) return p(`No ${subject.toLowerCase()} stands out.`);
  const row = ({ kind, name, reads_per_s: reads, writes_per_s: writes }) => [
    kind === "key" ? linkTo(name) : keyName(name),
    kind,
    number(reads),
    number(writes),
  ];
  const identities = names.map(({ kind, name }) => `${kind} ${name}`);
  return table([subject, "Kind", "Reads/s", "Writes/s"], names.map(row), "", identities);
}
