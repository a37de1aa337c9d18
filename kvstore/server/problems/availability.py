"""Judges whether every key has a majority of its replicas, and whether it would keep one if more members stopped.

A policy can demand more than a majority. Its prefix is *blocked* while some partition has fewer replicas than that. A
policy with a local quorum is blocked while a site still has members to take requests, but no majority of its replicas.

The problems, the gauges, the console and `GET /v1/cluster/health` all show this judgement.

A member is *missing* if it cannot take part in a strong write now. It is *doubtful* if it can, but should not be
relied on while another member stops, for example because it is sick or has only just started.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvstore.cluster.membership.topology import Placement, Topology
from kvstore.cluster.model.consistency import LOCAL, majority
from kvstore.cluster.model.consistency_policies import Demand
from kvstore.cluster.model.problems import StoreProblem
from kvstore.cluster.model.sites import SiteStatus, site_of
from kvstore.server.problems.kinds import Kind, kind_of

if TYPE_CHECKING:
    from kvstore.server.member.cluster_view import ClusterView
    from kvstore.server.problems.collector import ClusterFacts

NAMES_MAX = 8
"""More names would make a sentence too long to read."""


@dataclass(frozen=True)
class Availability:
    """What one node knows about the members, and what follows for the keys. Members are given by name."""

    node: str
    topology: Topology
    unreachable: Set[str] = frozenset()
    unhealthy: Mapping[str, str] = field(default_factory=dict)
    """The members that are up but reject writes, each with the reason."""
    doubtful: Mapping[str, str] = field(default_factory=dict)
    missing_links: Sequence[tuple[str, str]] = ()
    """The source and the target of each connection that does not work."""
    demands: Sequence[Demand] = ()

    @property
    def missing(self) -> dict[str, str]:
        return dict(sorted({**self.unhealthy, **dict.fromkeys(self.unreachable, "unreachable")}.items()))

    @property
    def is_cut_off(self) -> bool:
        """True if this node reaches no majority of the members, so that the others may see a different cluster."""
        members = len(self.topology.members)
        return members - len(self.unreachable) < majority(members)

    def without_majority(self) -> int:
        """Count the partitions that lack a majority now."""
        return self._count_without_majority(self.topology.replica_sets, self.missing.keys())

    def under_replicated(self) -> int:
        """Count the partitions with a missing replica, including those that lack a majority."""
        missing = self._node_ids(self.missing.keys())
        return sum(not missing.isdisjoint(node_ids) for node_ids in self.topology.owners)

    def unreliable(self, stopped: Collection[str] = ()) -> dict[str, str]:
        """Return the members that no quorum can rely on once those in `stopped` have stopped, with the reasons.

        These include one end of each broken link, because the member that stops may be the link's relay.
        """
        reasons = {**self.doubtful, **dict.fromkeys(stopped, "left out"), **self.missing}
        for source, target in sorted(self.missing_links):
            if source not in reasons:
                reasons.setdefault(target, f"no direct link from {source}")
        return dict(sorted(reasons.items()))

    def at_risk(self, stopped: Collection[str] = ()) -> int:
        """Count the partitions that have no majority of reliable replicas once the given members have stopped."""
        return self._count_without_majority(self._needed_sets(), self.unreliable(stopped).keys())

    def tolerance(self) -> tuple[int, tuple[str, ...]]:
        """Return how many more members may fail, no matter which, and the members that some key cannot do without.

        The number is negative if a partition already has too few reliable replicas.
        """
        absent = self._node_ids(self.unreliable().keys())
        margins = {node_ids: _margin(node_ids, absent) for sets in set(self._needed_sets()) for node_ids in sets}
        needed = {node_id for node_ids, margin in margins.items() if margin == 0 for node_id in node_ids}
        return min(margins.values(), default=0), self.topology.names(needed - absent)

    def blocked(self, stopped: Collection[str] = ()) -> list[Demand]:
        """Return the demands above a majority that are not met now, or once the given members have stopped."""
        if stopped:
            return self._unmet(self._needed_sets(), self.unreliable(stopped).keys())
        return self._unmet(self.topology.replica_sets, self.missing.keys())

    def blocked_by_failures(self, failures: int) -> list[Demand]:
        """Return the demands above a majority that may not be met if this many more members fail."""
        return self._unmet(self._needed_sets(), self.unreliable().keys(), failures)

    def _unmet(self, partitions: Sequence[Placement], absent: Set[str], failures: int = 0) -> list[Demand]:
        if not self.demands:
            return []
        absent_ids = self._node_ids(absent)
        counts = {(len(ids), len({*ids} - absent_ids) - failures) for sets in set(partitions) for ids in sets}
        lacks_local = bool(self.sites_without_quorum(absent, failures))

        def is_unmet(demand: Demand) -> bool:
            if demand.value == LOCAL:
                return lacks_local
            return any(demand.replicas(n) > max(left, majority(n)) for n, left in counts)

        return [*filter(is_unmet, self.demands)]

    def sites_without_quorum(self, absent: Set[str], failures: int = 0) -> list[str]:
        """Return the sites that may have a running member, but no local quorum, after this many more failures."""
        absent_ids, found = self._node_ids(absent), []
        for site, replicas in self.topology.sites.items():
            here = self.topology.at_site(site)
            running = len(here.by_node_id.keys() - absent_ids)
            margin = min(_margin(node_ids, absent_ids) for sets in set(here.replica_sets) for node_ids in sets)
            if replicas and running and margin < min(failures, running - 1):
                found.append(site)
        return found

    def sites(self) -> list[SiteStatus]:
        """Describe each site, if the cluster has sites."""
        missing, statuses = self.missing.keys(), []
        without_quorum = self.sites_without_quorum(missing)
        for site, replicas in self.topology.sites.items():
            names = [member.name for member in self.topology.members if site_of(member.zone) == site]
            available = len(names - missing)
            has_quorum = bool(replicas and available) and site not in without_quorum
            statuses.append(SiteStatus(site, replicas, len(names), available, has_quorum, not self.at_risk(names)))
        return statuses

    def _needed_sets(self) -> Sequence[Placement]:
        """Return both replica sets in every phase of a membership change, which advances while a member is stopped."""
        topology = self.topology
        if topology.change is None or not topology.change.placement:
            return topology.replica_sets
        return list(zip(topology.owners, topology.change.placement, strict=True))

    def _count_without_majority(self, partitions: Sequence[Placement], absent: Set[str]) -> int:
        absent_ids = self._node_ids(absent)
        return sum(any(_margin(node_ids, absent_ids) < 0 for node_ids in sets) for sets in partitions)

    def _node_ids(self, names: Set[str]) -> set[int]:
        return {member.node_id for member in self.topology.members if member.name in names}


def _margin(node_ids: Sequence[int], absent: Set[int]) -> int:
    return sum(node_id not in absent for node_id in node_ids) - majority(len(node_ids))


def judge(view: ClusterView, facts: ClusterFacts | None = None) -> Availability:
    """Judge from the heartbeats, and from the members' own reports if `facts` is given.

    Heartbeats take up to three seconds to show that a member has gone, and do not show that one is about to stop. A
    member is therefore doubtful unless it has just replied, and has reported no problem of its replica.
    """
    unreachable, unhealthy, doubtful = set(), {}, {}
    for member in view.members:
        sickness = member.sickness.description if member.sickness else None
        if member.state in ("down", "suspect"):
            unreachable.add(member.name)
        elif reasons := [reason for reason in member.unfit if reason != sickness]:
            unhealthy[member.name] = "; ".join(reasons)
        elif sickness:
            doubtful[member.name] = "sick member"
        elif facts is not None and (doubt := _doubt_about(member.name, facts)):
            doubtful[member.name] = doubt
    demands = view.policies.consistency.demands()
    return Availability(view.node_name, view.topology, unreachable, unhealthy, doubtful, view.missing_links, demands)


def _doubt_about(name: str, facts: ClusterFacts) -> str | None:
    if name not in facts.reports:
        return "did not report its health"
    for problem in facts.reports[name].problems:
        kind = kind_of(problem)
        if problem.member == name and (kind in (None, Kind.MEMBER_SICK) or (kind and kind.affects_replica)):
            return problem.title.lower()
    return None


def availability_problems(availability: Availability) -> Iterator[StoreProblem]:
    topology, missing = availability.topology, list_members(availability.missing)
    lost, degraded = availability.without_majority(), availability.under_replicated()
    if lost:
        yield Kind.KEYS_WITHOUT_MAJORITY.problem(
            f"Keys without a majority: {lost} of {topology.partitions} partitions have too few healthy replicas, as "
            f"{availability.node} sees the cluster. Missing: {missing}."
        )
    if degraded > lost:
        yield Kind.KEYS_UNDER_REPLICATED.problem(
            f"Under-replicated keys: {degraded} of {topology.partitions} partitions have fewer than {topology.n} "
            "healthy replicas."
        )
    if zones := zones_with_majority(topology):
        counts = {zone: f"{count} of {topology.partitions} partitions" for zone, count in sorted(zones.items())}
        yield Kind.ZONE_HOLDS_MAJORITY.problem(
            f"Zone holds a majority: strong requests for some keys fail during an outage of {list_members(counts)}."
        )


def zones_with_majority(topology: Topology) -> Counter[str]:
    """Count the partitions of which each zone holds a majority. The result is empty unless there are several zones."""
    zones = {member.node_id: member.zone for member in topology.members if member.zone}
    if len(set(zones.values())) < 2:
        return Counter()
    return Counter(
        zone
        for node_ids in topology.owners
        for zone, held in Counter(zones[node_id] for node_id in node_ids if node_id in zones).items()
        if held >= majority(len(node_ids))
    )


def list_members(reasons: Mapping[str, str]) -> str:
    """Return a text such as "n1 (unreachable), n2 (sick member)"."""
    more = f" and {len(reasons) - NAMES_MAX} more" if len(reasons) > NAMES_MAX else ""
    return ", ".join(f"{name} ({reason})" for name, reason in list(reasons.items())[:NAMES_MAX]) + more
