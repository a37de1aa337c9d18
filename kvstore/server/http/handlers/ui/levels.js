// The corner to try the levels in: real reads and writes, their receipts, and what each replica holds afterwards.

import { get, prefixesOf, problemOf, send, timeout, token } from "./api.js";
import { badge, card, cards, code, field, form, h, heading, input, literal, note, p, table } from "./dom.js";
import { millis } from "./format.js";
import { sideBySide } from "./key.js";
import { live } from "./live.js";
import { health } from "./members.js";

const LEVELS = {
  strong: "Needs a majority of the key's replicas. A read sees every strong write before it.",
  weak: "Needs one replica. A read may show an older value.",
  eventual: "A write is kept even while no replica can be reached. A read may show an older value.",
};
const ACTIONS = { Write: "PUT", Read: "GET", Delete: "DELETE" };
const TRIES_KEPT = 8;
const SHOWN_BYTES_MAX = 200;

export function levelsPage(_, caller) {
  const [prefix = ""] = prefixesOf(caller, "write");
  const ownKey = `${prefix}${prefix && !prefix.endsWith("/") ? "/" : ""}console/try`;
  const key = input({ value: ownKey, required: true, pattern: "(?!\\.\\.?$).*", title: "Any key but . and .." });
  const value = input({ value: "hello" });
  const results = h("div", {}, note("Nothing tried yet."));
  const latest = h("p", { role: "status" });
  const replicas = h("div", {});
  const tries = [];

  const showReplicas = (name) => replicas.replaceChildren(live("Replicas", () => sideBySide(name)));
  const run = async (action, level) => {
    if (!key.reportValidity()) return;
    const [name, request] = [key.value, `${level} ${action.toLowerCase()}`];
    latest.textContent = `${request}: sent…`;
    const began = performance.now();
    const { tone, outcome, detail, by } = await attempt(ACTIONS[action], level, name, value.value);
    latest.textContent = `${request}: ${outcome}`;
    tries.unshift([request, badge(tone, outcome), millis(performance.now() - began), by, detail]);
    tries.splice(TRIES_KEPT);
    results.replaceChildren(table(["Request", "Outcome", "Took", "Answered by", "Answer"], tries));
    showReplicas(name);
  };
  const levelCard = ([level, meaning]) => {
    const button = (action) =>
      h("button", { ariaLabel: `${action} ${level}`, onclick: () => run(action, level) }, action);
    return card("", level, h("div", { className: "row" }, Object.keys(ACTIONS).map(button)), note(meaning));
  };

  showReplicas(ownKey);
  return [
    live("Members", whoIsUp),
    token.get() && note("A node without a majority takes only the root token, at every level."),
    form(() => {}, field("Key", key), field("Value", value)),
    cards(Object.entries(LEVELS).map(levelCard)),
    [latest, heading("What happened"), results],
    [heading("What each replica holds"), replicas],
  ];
}

async function whoIsUp() {
  const { members, node } = await get("/v1/cluster");
  return [
    p(
      `These are real requests to ${node}. Stop another node, then a second one, and see which levels go on: `,
      [code("kill -STOP PID"), " stops one, and ", code("kill -CONT PID"), " brings it back. "],
      [code("kvstore dev"), " lists the PIDs in ", code("cluster.json"), " in its data folder."],
    ),
    h("p", { className: "row" }, members.map((member) => h("span", {}, `${member.name} `, health(member)))),
  ];
}

/** What became of one request, and `by` whom it was answered. */
async function attempt(method, consistency, key, value) {
  try {
    const body = method === "PUT" ? value : undefined;
    const response = await send(method, `/v1/kv/${encodeURIComponent(key)}`, { consistency, timeout }, body);
    const [, needed, names] = response.headers.get("KV-Receipt")?.match(/needed=(\d+).*replicas="([^"]*)"/) ?? [];
    return { ...(await outcomeOf(method, response)), by: needed && `${names || "nobody"} (${needed} needed)` };
  } catch (problem) {
    return { tone: "warn", outcome: "unknown", detail: p(problem.message) };
  }
}

async function outcomeOf(method, response) {
  if (response.status === 404) return { tone: "good", outcome: "no value" };
  if (!response.ok) {
    const problem = await problemOf(response);
    const isSure = method === "GET" || problem.outcome === "not-applied";
    return { tone: isSure ? "bad" : "warn", outcome: isSure ? "failed" : "unknown", detail: p(problem.detail) };
  }
  const text = method === "GET" ? await beginning(await response.blob()) : `version ${(await response.json()).version}`;
  return { tone: "good", outcome: "done", detail: literal(text) };
}

async function beginning(blob) {
  return (await blob.slice(0, SHOWN_BYTES_MAX).text()) + (blob.size > SHOWN_BYTES_MAX ? "…" : "");
}
