// The keys page. It shows one folder and its recorded changes, or the keys whose replicas differ.

import { recentChanges } from "./changes.js";
import { badge, button, card, code, field, form, h, input, keyName, link, literal, note, p, pageUrl } from "./dom.js";
import { destructiveButton, table } from "./dom.js";
import { breadcrumbs, folderListing, folderOf } from "./folders.js";
import { count, number, size } from "./format.js";
import { live } from "./live.js";
import { coveredPrefixes, may, mayAll, maySome, outsideNote } from "./permissions.js";
import { ReplicaScan } from "./replica-scan.js";
import { STATES } from "./replicas.js";

const SCAN_STEP_MS = 3_000;
const FINDINGS_MAX = 5;

const keyLink = (key) => link("replicas", { key }, literal(key));

export function keysPage({ prefix = "", after = "", different }, caller) {
  const text = input({ type: "search", value: prefix });
  const only = input({ type: "checkbox", checked: different === "true" });
  const search = () => (location.hash = pageUrl("keys", { prefix: text.value, different: only.checked }));
  only.onchange = search;
  const scan = new ReplicaScan(prefix, SCAN_STEP_MS);
  const folder = folderOf(prefix);
  const writable = mayAll(caller, "write", folder)
    ? folder
    : coveredPrefixes(caller, "write").find((covered) => covered.startsWith(folder));
  const open = (page, start) => () => (location.hash = pageUrl(page, { prefix: start }));
  const isFolder = prefix.endsWith("/");
  const mayDelete = isFolder && mayAll(caller, "read", prefix) && mayAll(caller, "write", prefix);
  const newKey = writable !== undefined && button("New key", open("new", writable), "primary");
  if (!maySome(caller, "read")) return [outsideNote(caller, "read", "keys"), newKey || link("keys", {}, "All keys")];
  return [
    form(
      search,
      field("Key prefix", text),
      h("button", {}, "Search"),
      newKey,
      h("label", {}, only, " Only keys whose replicas differ"),
      mayDelete && destructiveButton("Delete folder", open("delete-folder", prefix)),
    ),
    breadcrumbs(prefix),
    maySome(caller, "read", prefix)
      ? live("Keys", only.checked ? () => differing(scan) : folderListing(prefix, after))
      : outsideNote(caller, "read", "keys"),
    Boolean(prefix) && !isFolder && may(caller, "read", prefix) &&
      p(link("history", { key: prefix }, "History of the key ", keyName(prefix))),
    !only.checked && mayAll(caller, "read", prefix) && recentChanges(prefix, folder),
  ];
}

export async function replicaFindings(scan) {
  const pass = await scan.advance();
  const finding = ({ key, replicas }) => {
    const behind = replicas.filter((replica) => replica.behind).map((replica) => replica.name);
    return p(keyLink(key), ` is out of date on ${behind.join(", ")}.`);
  };
  const more = p(link("keys", { different: true }, "Compare all keys"));
  // The list of problems already has a card for each member that does not respond.
  if (pass.isComplete && !pass.different && pass.unresponsive.size) {
    return card("", "Replicas not fully compared", note("Some nodes do not respond. No difference is known."));
  }
  return resultCard(pass, pass.keys.slice(0, FINDINGS_MAX).map(finding), more);
}

async function differing(scan) {
  const pass = await scan.advance();
  const rest = pass.different - pass.keys.length;
  return [resultCard(pass), keyTable(pass.keys), rest > 0 && note(`${number(rest)} not shown. Use a longer prefix.`)];
}

function resultCard({ different, compared, unresponsive, isComplete }, findings, more) {
  const coverage = note(`${count(compared, "key")} compared${isComplete ? "" : " so far"}.`);
  const body = [findings, noResponse([...unresponsive]), coverage, more];
  if (different) return card("bad", `Replicas differ for ${count(different, "key")}`, body);
  if (!isComplete) return card("", "Comparing replicas…", body);
  if (unresponsive.size) return card("warn", "Some replicas did not respond", body);
  return card("good", "All replicas agree", body);
}

const noResponse = (nodes) =>
  nodes.length > 0 && p(`No response from ${nodes.join(", ")}. Their keys were not compared.`);

function keyTable(keys) {
  if (!keys.length) return null;
  const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
  const row = (entry) => [keyLink(entry.key), entry.replicas.toSorted(byName).map(replicaCell)];
  return table(["Key", "What each replica stores"], keys.map(row));
}

function replicaCell(replica) {
  const summary = "size" in replica ? size(replica.size) : STATES[replica.state];
  const version = replica.version && h("small", { className: "quiet version" }, code(replica.version), " ");
  return h("div", {}, h("b", {}, replica.name), ` ${summary} `, version, replica.behind && badge("bad", "behind"));
}
