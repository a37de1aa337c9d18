// The page for trying the consistency levels. It sends real requests and shows their outcomes and the key's replicas.

import { get, permittedPrefixes, readProblem, send, timeout, token } from "./api.js";
import { badge, card, cards, code, field, form, h, heading, input, literal, note, p, table } from "./dom.js";
import { millis } from "./format.js";
import { live } from "./live.js";
import { health } from "./members.js";
import { compareReplicas } from "./replicas.js";

const LEVELS = {
  strong: "Needs a majority of the key's replicas. A read sees every earlier strong write.",
  weak: "Needs one replica. A read may return a stale value.",
  eventual: "A write is accepted even if no replica is reachable. A read may return a stale value.",
};
const ACTIONS = { Write: "PUT", Read: "GET", Delete: "DELETE" };
const HISTORY_ROWS = 8;
const SHOWN_BYTES_MAX = 200;

export function levelsPage(_, caller) {
  const [prefix = ""] = permittedPrefixes(caller, "write");
  const ownKey = `${prefix}${prefix && !prefix.endsWith("/") ? "/" : ""}console/try`;
  const key = input({ value: ownKey, required: true, pattern: "(?!\\.\\.?$).*", title: "Any key except . and .." });
  const value = input({ value: "hello" });
  const results = h("div", {}, note("No requests sent yet."));
  const latest = h("p", { role: "status", className: "latest" });
  const replicas = h("div", {});
  const history = [];

  const showReplicas = (name) => replicas.replaceChildren(live("Replicas", () => compareReplicas(name)));
  const run = async (action, level) => {
    if (!key.reportValidity()) return;
    const name = key.value;
    const request = `${level} ${action.toLowerCase()}`;
    latest.textContent = `${request}: sent…`;
    const startedAt = performance.now();
    const { tone, outcome, detail, acknowledgedBy } = await attempt(ACTIONS[action], level, name, value.value);
    latest.textContent = `${request}: ${outcome}`;
    history.unshift([request, badge(tone, outcome), millis(performance.now() - startedAt), acknowledgedBy, detail]);
    history.splice(HISTORY_ROWS);
    results.replaceChildren(table(["Request", "Outcome", "Latency", "Replicas", "Response"], history));
    showReplicas(name);
  };
  const levelCard = ([level, meaning]) => {
    const button = (action) =>
      h("button", { ariaLabel: `${action} ${level}`, onclick: () => run(action, level) }, action);
    return card("", level, h("div", { className: "row" }, Object.keys(ACTIONS).map(button)), note(meaning));
  };

  showReplicas(ownKey);
  return [
    live("Members", memberStatus),
    token.get() && note("A node that cannot reach a majority accepts only the root token, at any consistency level."),
    form(() => {}, field("Key", key), field("Value", value)),
    note("Write and Delete change this key at once, without a conflict check. Do not use a key that you need."),
    cards(Object.entries(LEVELS).map(levelCard)),
    [latest, heading("Results"), results],
    [heading("What each replica stores"), replicas],
  ];
}

async function memberStatus() {
  const { members, node } = await get("/v1/cluster");
  return [
    p(
      `These are real requests to ${node}. Pause one other node, then a second, and see which levels still work: `,
      [code("kill -STOP PID"), " pauses a node, and ", code("kill -CONT PID"), " resumes it. "],
      [code("kvstore dev"), " lists the PIDs in ", code("cluster.json"), " in its data directory."],
    ),
    h("p", { className: "row" }, members.map((member) => h("span", {}, `${member.name} `, health(member)))),
  ];
}

/** Send one request. Return its outcome and, in `acknowledgedBy`, the replicas that acknowledged it. */
async function attempt(method, consistency, key, value) {
  try {
    const body = method === "PUT" ? value : undefined;
    const response = await send(method, `/v1/kv/${encodeURIComponent(key)}`, { consistency, timeout }, body);
    const [, needed, names] = response.headers.get("KV-Receipt")?.match(/needed=(\d+).*replicas="([^"]*)"/) ?? [];
    const acknowledgedBy = needed && `${names || "none"} (${needed} needed)`;
    return { ...(await outcomeOf(method, response)), acknowledgedBy };
  } catch (problem) {
    return { tone: "warn", outcome: "unknown", detail: p(problem.message) };
  }
}

async function outcomeOf(method, response) {
  if (response.status === 404) return { tone: "good", outcome: "not found" };
  if (!response.ok) {
    const problem = await readProblem(response);
    const isCertain = method === "GET" || problem.outcome === "not-applied";
    return { tone: isCertain ? "bad" : "warn", outcome: isCertain ? "failed" : "unknown", detail: p(problem.detail) };
  }
  const text = method === "GET" ? await preview(await response.blob()) : `version ${(await response.json()).version}`;
  return { tone: "good", outcome: "ok", detail: literal(text) };
}

async function preview(blob) {
  return (await blob.slice(0, SHOWN_BYTES_MAX).text()) + (blob.size > SHOWN_BYTES_MAX ? "…" : "");
}
