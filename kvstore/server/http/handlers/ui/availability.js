// Works out from the placement of the partitions whether the cluster still serves, and how many more nodes may fail.

import { get } from "./api.js";
import { card, h, note, p } from "./dom.js";
import { count, number } from "./format.js";
import { fetchProblems } from "./problems.js";

const NAMES_MAX = 8;

export const isReachable = ({ state }) => state !== "down" && state !== "suspect";

/** Return true if a member cannot take part in a strong write, because it is unreachable or unhealthy. */
const isUnavailable = (member) =>
  !isReachable(member) || member.unfit.some((reason) => reason !== member.sickness?.description);

/**
 * Compare the partitions of /v1/cluster/homes with the names of the available nodes.
 *
 * `spare` is the number of further nodes, no matter which, that may fail before a partition loses its majority.
 * `critical` names the nodes whose failure alone would cause that. A moving partition needs two majorities.
 */
export function assess(partitions, available) {
  const up = (names) => names.filter((name) => available.has(name));
  const margin = (names) => up(names).length - (Math.floor(names.length / 2) + 1);
  const setsOf = ({ replicas, future_replicas: future }) => (future ? [replicas, future] : [replicas]);
  const sets = partitions.flatMap(setsOf);
  return {
    spare: sets.reduce((least, names) => Math.min(least, margin(names)), Infinity),
    critical: [...new Set(sets.filter((names) => margin(names) === 0).flatMap(up))].sort(),
    withoutQuorum: partitions.filter((partition) => setsOf(partition).some((names) => margin(names) < 0)).length,
  };
}

/** Return the available members that a quorum can rely on if another node fails, which may be a link's relay. */
function reliableAmong(available, problems, brokenLinks) {
  const reliable = new Set(available);
  for (const problem of problems) if (problem.affects_replica) reliable.delete(problem.member);
  for (const { source, target } of brokenLinks) if (reliable.has(source)) reliable.delete(target);
  return reliable;
}

/** Return the `tone` and the sentences that describe the availability of the cluster in a response of /v1/cluster. */
export async function availability(cluster, problems = []) {
  const { members, node, restore_unfinished: isRestoring, broken_links: brokenLinks = [] } = cluster;
  const { partitions } = await get("/v1/cluster/homes");
  if (!partitions.length) return { tone: "warn", text: p(`${node} is not a member of a cluster yet.`) };
  if (isRestoring) return { tone: "bad", text: p("The cluster serves no keys, because a restore is unfinished.") };
  const available = new Set(members.filter((member) => !isUnavailable(member)).map(({ name }) => name));
  const { withoutQuorum } = assess(partitions, available);
  if (withoutQuorum) return { tone: "bad", text: outage(withoutQuorum, partitions, members, node) };
  const reliable = reliableAmong(available, problems, brokenLinks);
  const { spare, critical } = assess(partitions, reliable);
  if (spare < 0) return { tone: "warn", text: p("Some keys may lack a quorum already. No more nodes may fail.") };
  const isDegraded = reliable.size < members.length;
  const nodes = (amount) => count(amount, isDegraded ? "more node" : "node");
  const names = critical.length > NAMES_MAX ? `${critical.length} of the nodes` : critical.join(", ");
  const tolerance = spare
    ? `${nodes(spare)} may fail without causing an outage.`
    : `No ${isDegraded ? "more nodes" : "node"} may fail${critical.length < reliable.size ? ` among ${names}` : ""}.`;
  const verdict = isDegraded && [h("b", {}, "The cluster still serves all keys."), " "];
  return { tone: isDegraded ? "warn" : "good", text: p(verdict, tolerance) };
}

function outage(lost, partitions, members, node) {
  const total = partitions.length;
  const keys = lost === total ? "all keys" : `about ${number((100 * lost) / total)}% of the keys`;
  const reachable = members.filter(isReachable);
  const isCutOff = assess(partitions, new Set(reachable.map(({ name }) => name))).withoutQuorum > 0;
  const problem = isCutOff ? "no quorum" : "too few healthy replicas, although a majority is reachable";
  const unhealthy = reachable.filter(({ unfit }) => unfit.length).slice(0, NAMES_MAX);
  return [
    p(h("b", {}, `Strong writes fail for ${keys}.`), ` ${lost} of ${count(total, "partition")} have ${problem}.`),
    ...unhealthy.map(({ name, unfit }) => p(`${name} is up but unhealthy: ${unfit.join("; ")}.`)),
    isCutOff &&
      note(
        "Strong reads also need a majority of a key's replicas, but weak requests need only one. ",
        `This is the view from ${node}. If the network is split, other nodes may still have a quorum.`,
      ),
  ];
}

/** Return a card that names the unavailable nodes and says what follows, or false if all nodes are available. */
export async function outageCard() {
  const cluster = await get("/v1/cluster");
  const names = cluster.members.filter(isUnavailable).map(({ name }) => name);
  if (!names.length) return false;
  const { tone, text } = await availability(cluster, await fetchProblems());
  return card(tone, `${names.join(", ")} ${names.length > 1 ? "are" : "is"} unavailable`, text);
}
