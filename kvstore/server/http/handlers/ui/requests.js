// Requests by level with their times, and the round trips between members.

import { get } from "./api.js";
import { badge, card, cards, facts, heading, link, note, p, table } from "./dom.js";
import { millis, number } from "./format.js";
import { live } from "./live.js";
import { timeBars } from "./members.js";

const LEVELS = ["strong", "weak", "eventual"];

export const requestsPage = () => live("Requests", draw);

async function draw() {
  const { members, slow } = await get("/v1/stats");
  const heard = members.filter((member) => member.figures);
  const traffic = heard.flatMap(({ name, figures }) => figures.requests.map((one) => ({ name, ...one })));
  const seconds = Math.max(0, ...heard.map(({ figures }) => figures.window_s));
  return [
    note(`The last ${Math.floor(seconds)} s, as timed by the node that each request came to.`),
    cards(LEVELS.map((level) => summary(level, traffic.filter((one) => one.level === level)))),
    heading("By level, operation and node"),
    traffic.length ? byLevel(traffic) : p("No requests just now. ", link("levels", {}, "Send some.")),
    heading("Round trips between members"),
    roundTrips(members, heard),
    slow.map((one) => card("bad", one.detail, note(one.advice))),
    members.filter((one) => !one.figures).map((one) => note(`No figures from ${one.name}: it is ${one.state}.`)),
  ];
}

function summary(level, traffic) {
  const all = (figure) => traffic.flatMap((one) => one[figure] ?? []);
  const sum = (figure) => all(figure).reduce((a, b) => a + b, 0);
  const worst = (figure) => (all(figure).length ? millis(Math.max(...all(figure))) : "–");
  return card(sum("errors") ? "bad" : "", level, facts({
    "Requests/s": number(sum("per_s")),
    "Worst median": worst("p50_ms"),
    "Worst p99": worst("p99_ms"),
    Failed: number(sum("errors")),
  }));
}

function byLevel(traffic) {
  const timed = timeBars(traffic.map((one) => one.p99_ms));
  const rank = (one) => [...LEVELS, ""].indexOf(one.level);
  traffic.sort((a, b) => rank(a) - rank(b) || a.operation.localeCompare(b.operation));
  const row = (one) => [
    `${one.level} ${one.operation}`,
    one.name,
    number(one.per_s),
    timed(one.p50_ms),
    timed(one.p99_ms),
    one.errors ? badge("bad", number(one.errors)) : "0",
  ];
  return table(["Request", "Node", "Per second", "Median", "p99", "Failed"], traffic.map(row));
}

function roundTrips(members, heard) {
  const from = ({ figures }) => members.map(({ name }) => figures.round_trips[name]?.now_ms);
  const timed = timeBars(heard.flatMap(from));
  const rows = heard.map((member) => [member.name, ...from(member).map(timed)]);
  return table(["From", ...members.map(({ name }) => `to ${name}`)], rows);
}
