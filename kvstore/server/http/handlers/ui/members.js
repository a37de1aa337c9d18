// Shows the members and their health. The server decides which members are slow, and reports them in /v1/stats.

import { get, shared } from "./api.js";
import { readCluster } from "./cluster.js";
import { badge, bar, h, note, p, table } from "./dom.js";
import { count, duration, millis, number, percent, size } from "./format.js";

const CAUSES = {
  process: "slow process",
  busy: "overloaded",
  disk: "slow disk",
  link: "slow link",
  silent: "unresponsive",
};
/** A full latency bar represents at least this many milliseconds, so that healthy latencies look small. */
const SCALE_MS_MIN = 50;

/** Fetch the cluster, and add `figures` (statistics) and `slow` to each member. */
export const fetchCluster = shared(async () => {
  const [cluster, stats] = await Promise.all([readCluster(), get("/v1/stats")]);
  for (const member of cluster.members) {
    member.figures = stats.members.find((entry) => entry.name === member.name)?.figures;
    member.slow = stats.slow.filter((finding) => finding.member === member.name);
  }
  return cluster;
});

/** Return one word for a member's problem, or null if the member is healthy. */
function problemOf({ state, unfit, sickness, slow = [] }) {
  if (state === "down") return "down";
  if (sickness) return "sick";
  if (slow.some((finding) => finding.cause !== "silent")) return "slow";
  if (state === "suspect" || slow.length) return "unresponsive";
  return unfit.length ? "unhealthy" : null;
}

export function health(member) {
  const word = problemOf(member);
  if (word === "sick") return badge("bad", member.sickness.cause.replace("-", " "));
  if (word === "slow") return badge("bad", CAUSES[member.slow[0].cause] ?? word);
  return word ? badge("bad", word) : badge("good", "up");
}

/** Return a function that draws a latency with a bar. All bars share a scale that fits the given latencies. */
export function timeBars(times) {
  const scale = Math.max(SCALE_MS_MIN, ...times.map((ms) => ms ?? 0));
  return (ms) => (ms == null ? "–" : [millis(ms), bar(ms / scale)]);
}

/** Show a member's version and uptime, if it has reported them. */
const release = (figures) =>
  figures?.version && note(h("small", {}, `version ${figures.version}, up for ${duration(figures.uptime_s)}`));

function describeSite({ replicas, members, available, has_local_quorum: hasQuorum, can_be_lost: canBeLost }) {
  return p(
    `${count(replicas, "replica")} of every key, and ${available} of ${count(members, "node")} available. `,
    replicas > 0 && (hasQuorum ? badge("good", "local quorum") : badge("bad", "no local quorum")),
    " ",
    available > 0 && (canBeLost ? badge("good", "can be lost") : badge("warn", "needed for strong requests")),
  );
}

export async function memberTable() {
  const { members, node, n, convergence, sites = [], site_tolerance: tolerance } = await fetchCluster();
  const timesOf = ({ name, figures }) => {
    const trips = members.flatMap((other) => other.figures?.round_trips[name]?.now_ms ?? []);
    return figures ? [figures.commit?.now_ms, trips.length ? Math.min(...trips) : null] : [null, null];
  };
  const drawLatency = timeBars(members.flatMap(timesOf));
  const row = (member) => {
    const { name, zone, http, figures } = member;
    return [
      [h("b", {}, name), " ", h("span", { className: "quiet" }, http, zone && ` in ${zone}`), release(figures)],
      health(member),
      figures ? number(figures.total.per_s) : "–",
      ...timesOf(member).map(drawLatency),
      figures ? [percent(figures.stalled), bar(figures.stalled)] : "–",
      figures?.data_bytes ? size(figures.data_bytes) : "–",
      figures ? size(figures.disk_free_bytes) : "–",
    ];
  };
  const columns = ["Node", "Health", "Requests/s", "Disk commit", "Round trip", "Stalled", "Data", "Disk free"];
  const siteTable = (site) => [
    h("h3", {}, `Site ${site.name}`),
    describeSite(site),
    table(columns, members.filter(({ zone }) => zone.startsWith(`${site.name}/`)).map(row)),
  ];
  return [
    sites.length ? [sites.map(siteTable), p(tolerance)] : table(columns, members.map(row)),
    note(`Each key is stored on ${count(n, "node")}. Round trips are measured from the nearest other member.`),
    convergence.hints > 0 && p(`${node} stores ${count(convergence.hints, "hint")} for unreachable replicas.`),
  ];
}
