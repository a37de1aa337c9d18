// The members and their health. The verdict on who is slow is the cluster's own: /v1/stats.

import { get } from "./api.js";
import { badge, bar, card, h, link, note, p, table } from "./dom.js";
import { count, millis, number, percent, size } from "./format.js";

const CAUSES = { process: "slow process", busy: "too busy", disk: "slow disk", link: "slow link", silent: "silent" };
/** A full bar stands for at least this, so that healthy times look small. */
const SCALE_MS_MIN = 50;

let asking = null;

/** The cluster, each member with its `figures` and why it is `slow`. Those who ask together share an answer. */
function examine() {
  asking ??= Promise.all([get("/v1/cluster"), get("/v1/stats")])
    .then(([cluster, stats]) => {
      for (const member of cluster.members) {
        member.figures = stats.members.find((one) => one.name === member.name)?.figures;
        member.slow = stats.slow.filter((one) => one.member === member.name);
      }
      return cluster;
    })
    .finally(() => (asking = null));
  return asking;
}

/** What is wrong with a member, in a word; null where nothing is. */
function ailment({ state, unfit, slow = [] }) {
  if (state === "down") return "down";
  if (slow.some((one) => one.cause !== "silent")) return "slow";
  if (state === "suspect" || slow.length) return "silent";
  return unfit.length ? "unfit" : null;
}

export function health(member) {
  const word = ailment(member);
  if (word === "slow") return badge("bad", CAUSES[member.slow[0].cause] ?? word);
  return word ? badge("bad", word) : badge("good", "up");
}

/** Gives the function that draws one of these times, with a bar on the scale of all. */
export function timeBars(times) {
  const scale = Math.max(SCALE_MS_MIN, ...times.map((ms) => ms ?? 0));
  return (ms) => (ms == null ? "–" : [millis(ms), bar(ms / scale)]);
}

export async function memberFindings() {
  const { members, node, convergence } = await examine();
  const ill = members.filter(ailment);
  const more = p(link("requests", {}, "Times and round trips"));
  if (!ill.length && convergence.unfit.length) return card("warn", `${node} is not ready`, note(convergence.unfit[0]));
  if (!ill.length) return card("good", "All nodes are well", p(`${count(members.length, "member")} up.`), more);
  const why = ({ name, state, slow, unfit }) => [
    slow.map((one) => [p(one.detail), note(one.advice)]),
    unfit.map((reason) => p(`${name}: ${reason}.`)),
    !slow.length && ["down", "suspect"].includes(state) && p(`${node} hears nothing from ${name}.`),
  ];
  return card("bad", ill.map((one) => `${one.name} is ${ailment(one)}`).join(", "), ill.map(why), more);
}

export async function memberTable() {
  const { members, node, n, convergence } = await examine();
  const timesOf = ({ name, figures }) => {
    const trips = members.flatMap((other) => other.figures?.round_trips[name]?.now_ms ?? []);
    return figures ? [figures.commit?.now_ms, trips.length ? Math.min(...trips) : null] : [null, null];
  };
  const timed = timeBars(members.flatMap(timesOf));
  const row = (member) => {
    const { name, zone, http, figures } = member;
    return [
      [h("b", {}, name), " ", h("span", { className: "quiet" }, http, zone && ` in ${zone}`)],
      health(member),
      figures ? number(figures.total.per_s) : "–",
      ...timesOf(member).map(timed),
      figures ? [percent(figures.stalled), bar(figures.stalled)] : "–",
      figures ? size(figures.disk_free_bytes) : "–",
    ];
  };
  return [
    table(["Node", "Health", "Requests/s", "Disk commit", "Round trip", "Stands still", "Disk free"], members.map(row)),
    note(`Each key is on ${count(n, "node")}. A round trip is from the nearest other member.`),
    convergence.hints > 0 && p(`${node} keeps ${count(convergence.hints, "write")} for replicas that are away.`),
  ];
}
