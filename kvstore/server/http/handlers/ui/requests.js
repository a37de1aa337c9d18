// The requests page. It shows request rates and latencies by consistency level, and round trips between members.

import { get } from "./api.js";
import { outageCard } from "./availability.js";
import { restartNote, trafficCharts } from "./charts.js";
import { readCluster } from "./cluster.js";
import { badge, card, cards, heading, literal, note, p, propertyList, table } from "./dom.js";
import { millis, number } from "./format.js";
import { hotKeys } from "./hot-keys.js";
import { live } from "./live.js";
import { timeBars } from "./members.js";
import { isAdmin, maySome } from "./permissions.js";

const LEVELS = ["strong", "weak", "eventual"];
/** Why a member has no statistics, for each `state` in /v1/stats. */
const STATES = {
  silent: "did not respond in time",
  down: "is down",
  changing: "is switching to another topology",
};

export const requestsPage = (_, caller) => [
  live("Nodes", outageCard),
  heading("Last 15 minutes"),
  live("History", trafficCharts, { isMinor: true }),
  heading("Now"),
  live("Requests", draw, { isMinor: true }),
  (maySome(caller, "read") || maySome(caller, "lock")) && [
    heading("Hot keys"),
    live("Hot keys", hotKeys, { isMinor: true }),
  ],
  isAdmin(caller) && [heading("By token"), live("Tokens", byToken)],
];

async function byToken() {
  const { node, tokens } = await get("/v1/stats/tokens");
  if (!tokens.length) return p("No requests with an access token.");
  const row = ({ name, rate, requests, rejected }) => [
    literal(name),
    rate ?? "none",
    number(requests),
    rejected ? badge("warn", number(rejected)) : "0",
  ];
  return [
    note(`Requests that ${node} has received since it started. A rate limit applies at each node separately.`),
    table(["Token", "Rate limit", "Requests", "Rejected"], tokens.map(row)),
  ];
}

async function draw() {
  const [stats] = await Promise.all([get("/v1/stats"), readCluster()]); // This fails on a removed node.
  const { members, slow } = stats;
  const reporting = members.filter((member) => member.figures);
  const traffic = reporting.flatMap(({ name, figures }) => figures.requests.map((entry) => ({ name, ...entry })));
  const seconds = Math.max(0, ...reporting.map(({ figures }) => figures.window_s));
  return [
    note(`Requests of the last ${Math.floor(seconds)} s, as measured by the node that received each request.`),
    restartNote(stats),
    cards(
      summary("All requests", traffic),
      LEVELS.map((level) => summary(level, traffic.filter((entry) => entry.level === level))),
    ),
    heading("By consistency level, operation and node"),
    traffic.length ? byLevel(traffic) : p("No recent requests."),
    heading("Round trips between members"),
    roundTrips(members, reporting),
    slow.filter(({ cause }) => cause !== "silent").map((finding) => card("bad", finding.detail, note(finding.advice))),
    members
      .filter(({ figures }) => !figures)
      .map(({ name, state }) => note(`No statistics: ${name} ${STATES[state]}.`)),
  ];
}

function summary(title, traffic) {
  const all = (field) => traffic.flatMap((entry) => entry[field] ?? []);
  const sum = (field) => all(field).reduce((a, b) => a + b, 0);
  const worst = (field) => (all(field).length ? millis(Math.max(...all(field))) : "–");
  return card(sum("errors") ? "bad" : "", title, propertyList({
    "Requests/s": number(sum("per_s")),
    "Worst median": worst("p50_ms"),
    "Worst p99": worst("p99_ms"),
    Failed: number(sum("errors")),
    Denied: number(sum("denied")),
  }));
}

function byLevel(traffic) {
  const drawLatency = timeBars(traffic.map((entry) => entry.p99_ms));
  const rank = (entry) => [...LEVELS, ""].indexOf(entry.level);
  traffic.sort((a, b) => rank(a) - rank(b) || a.operation.localeCompare(b.operation));
  const row = (entry) => [
    `${entry.level} ${entry.operation}`.trim(),
    entry.name,
    number(entry.per_s),
    drawLatency(entry.p50_ms),
    drawLatency(entry.p99_ms),
    entry.errors ? badge("bad", number(entry.errors)) : "0",
    entry.denied ? badge("warn", number(entry.denied)) : "0",
  ];
  return table(["Request", "Node", "Per second", "Median", "p99", "Failed", "Denied"], traffic.map(row));
}

function roundTrips(members, reporting) {
  const from = ({ figures }) => members.map(({ name }) => figures.round_trips[name]?.now_ms);
  const drawLatency = timeBars(reporting.flatMap(from));
  const rows = reporting.map((member) => [member.name, ...from(member).map(drawLatency)]);
  return table(["From", ...members.map(({ name }) => `to ${name}`)], rows);
}
