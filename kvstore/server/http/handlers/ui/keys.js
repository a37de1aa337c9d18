// The key browser. It lists keys together with what each replica stores.

import { get, timeout } from "./api.js";
import { badge, card, code, field, form, h, input, link, literal, note, p, pageUrl, table } from "./dom.js";
import { count, number, size } from "./format.js";
import { agreement, STATES } from "./key.js";
import { live } from "./live.js";
import { ReplicaScan } from "./replica-scan.js";

const PAGE_SIZE = 100;
const EMPTY_PAGES_MAX = 20;
const SCAN_STEP_MS = 3_000;
const FINDINGS_MAX = 5;

const keyLink = (key) => link("key", { key }, literal(key));

export function keysPage({ prefix = "", after = "", different }) {
  const text = input({ type: "search", value: prefix });
  const only = input({ type: "checkbox", checked: different === "true" });
  const search = () => (location.hash = pageUrl("keys", { prefix: text.value, different: only.checked }));
  only.onchange = search;
  const scan = new ReplicaScan(prefix, SCAN_STEP_MS);
  return [
    form(
      search,
      field("Key prefix", text),
      h("label", {}, only, " Only keys whose replicas differ"),
      h("button", {}, "Search"),
    ),
    live("Keys", only.checked ? () => differing(scan) : () => listing(prefix, after)),
  ];
}

export async function replicaFindings(scan) {
  const pass = await scan.advance();
  const finding = ({ key, replicas }) => {
    const behind = replicas.filter((replica) => replica.behind).map((replica) => replica.name);
    return p(keyLink(key), ` is out of date on ${behind.join(", ")}.`);
  };
  const more = p(link("keys", { different: true }, "Compare all keys"));
  return resultCard(pass, pass.keys.slice(0, FINDINGS_MAX).map(finding), more);
}

async function differing(scan) {
  const pass = await scan.advance();
  const rest = pass.different - pass.keys.length;
  return [resultCard(pass), keyTable(pass.keys), rest > 0 && note(`${number(rest)} not shown. Use a longer prefix.`)];
}

function resultCard({ different, compared, unresponsive, isComplete }, findings, more) {
  const coverage = note(`${count(compared, "key")} compared${isComplete ? "" : " so far"}. Comparing does not repair.`);
  const body = [findings, noResponse([...unresponsive]), coverage, more];
  if (different) return card("bad", `Replicas differ for ${count(different, "key")}`, body);
  if (!isComplete) return card("", "Comparing replicas…", body);
  if (unresponsive.size) return card("warn", "Some replicas did not respond", body);
  return card("good", "All replicas agree", body);
}

const noResponse = (nodes) =>
  nodes.length > 0 && p(`No response from ${nodes.join(", ")}. Their keys were not compared.`);

async function listing(prefix, after) {
  let page = { keys: [], next: after };
  // A page can be empty if all of its keys were deleted recently.
  for (let pages = 0; pages < EMPTY_PAGES_MAX && !page.keys.length && "next" in page; pages++) {
    page = await get("/v1/replicas", { prefix, after: page.next, limit: PAGE_SIZE, timeout });
  }
  return [
    noResponse(page.unheard),
    keyTable(page.keys) || p(page.next ? "Only deleted keys on this page." : "No keys found."),
    h(
      "p",
      { className: "row" },
      after && link("keys", { prefix }, "First page"),
      page.next && link("keys", { prefix, after: page.next }, "Next page"),
    ),
  ];
}

function keyTable(keys) {
  if (!keys.length) return null;
  const replicas = keys.reduce((most, entry) => (entry.replicas.length > most.length ? entry.replicas : most), []);
  const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
  const row = (entry) => [keyLink(entry.key), agreement(entry), ...entry.replicas.toSorted(byName).map(replicaCell)];
  return table(["Key", "Replicas", ...replicas.map(() => "Replica")], keys.map(row));
}

function replicaCell(replica) {
  const summary = "size" in replica ? size(replica.size) : STATES[replica.state];
  return [
    h("div", {}, h("b", {}, replica.name), ` ${summary} `, replica.behind && badge("bad", "behind")),
    replica.version && h("small", { className: "quiet version" }, code(replica.version)),
  ];
}
