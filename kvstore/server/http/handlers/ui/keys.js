// The browser of keys, with what each replica holds.

import { get, timeout } from "./api.js";
import { address, badge, card, code, field, form, h, input, link, literal, note, p, table } from "./dom.js";
import { count, number, size } from "./format.js";
import { agreement, STATES } from "./key.js";
import { live } from "./live.js";
import { Survey } from "./survey.js";

const PAGE = 100;
const EMPTY_PAGES_MAX = 20;
const SURVEY_STEP_MS = 3_000;
const FINDINGS_MAX = 5;

const keyLink = (key) => link("key", { key }, literal(key));

export function keysPage({ prefix = "", after = "", different }) {
  const text = input({ type: "search", value: prefix });
  const only = input({ type: "checkbox", checked: different === "true" });
  const search = () => (location.hash = address("keys", { prefix: text.value, different: only.checked }));
  only.onchange = search;
  const survey = new Survey(prefix, SURVEY_STEP_MS);
  return [
    form(
      search,
      field("Keys that begin with", text),
      h("label", {}, only, " Only where replicas differ"),
      h("button", {}, "Search"),
    ),
    live("Keys", only.checked ? () => differing(survey) : () => listing(prefix, after)),
  ];
}

export async function replicaFindings(survey) {
  const pass = await survey.advance();
  const finding = ({ key, replicas }) => {
    const behind = replicas.filter((one) => one.behind).map((one) => one.name);
    return p(keyLink(key), ` is out of date on ${behind.join(", ")}.`);
  };
  const more = p(link("keys", { different: true }, "Compare all keys"));
  return verdict(pass, pass.keys.slice(0, FINDINGS_MAX).map(finding), more);
}

async function differing(survey) {
  const pass = await survey.advance();
  const rest = pass.different - pass.keys.length;
  return [verdict(pass), keyTable(pass.keys), rest > 0 && note(`And ${number(rest)} more: give a longer prefix.`)];
}

function verdict({ different, compared, unheard, isWhole }, findings, more) {
  const extent = note(`${count(compared, "key")} compared${isWhole ? "" : " so far"}. Looking repairs nothing.`);
  const body = [findings, missing([...unheard]), extent, more];
  if (different) return card("bad", `Replicas differ for ${count(different, "key")}`, body);
  if (!isWhole) return card("", "Comparing replicas…", body);
  return unheard.size ? card("warn", "Not all replicas answer", body) : card("good", "All replicas agree", body);
}

const missing = (unheard) => unheard.length > 0 && p(`Nothing is known of the keys on ${unheard.join(", ")}.`);

async function listing(prefix, after) {
  let page = { keys: [], next: after };
  // A page is empty where all of its keys were deleted lately.
  for (let pages = 0; pages < EMPTY_PAGES_MAX && !page.keys.length && "next" in page; pages++) {
    page = await get("/v1/replicas", { prefix, after: page.next, limit: PAGE, timeout });
  }
  return [
    missing(page.unheard),
    keyTable(page.keys) || p(page.next ? "Only deleted keys on this page." : "No keys here."),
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
  const replicas = keys.reduce((most, one) => (one.replicas.length > most.length ? one.replicas : most), []);
  const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
  const row = (one) => [keyLink(one.key), agreement(one), ...one.replicas.toSorted(byName).map(copy)];
  return table(["Key", "Replicas", ...replicas.map(() => "Replica")], keys.map(row));
}

function copy(replica) {
  const held = "size" in replica ? size(replica.size) : STATES[replica.state];
  return [
    h("div", {}, h("b", {}, replica.name), ` ${held} `, replica.behind && badge("bad", "behind")),
    replica.version && h("small", { className: "quiet version" }, code(replica.version)),
  ];
}
