"""Computes the balance and overhead of a cluster of a given size.

Nothing is timed, so the results are the same on every machine.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain

import msgspec

from kvstore.cluster.link.frames import LENGTH_BYTES, ReplyFrame, RequestFrame, encode
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.topology import (
    ChangePhase,
    Member,
    MembershipChange,
    Placement,
    Topology,
    encode_topology,
)
from kvstore.cluster.model.placement import rebalance_replica_sets, replica_set
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply, RememberedState
from kvstore.cluster.rebalancing.outcomes import ChangePlan, MemberShare, Transfer
from kvstore.storage.ballot import BALLOT_MAX, EPOCH_MS

REPLICAS = 3
EPOCH = 1_000
LARGE = 1 << 30
"""A typical counter value in a long-running cluster. Small values would be encoded in fewer bytes."""
ID = "0" * 32

ReplicaSets = list[tuple[str, ...]]


@dataclass(frozen=True, kw_only=True)
class ScaleFigures:
    """The balance and overhead of a single-zone cluster with a given number of nodes."""

    nodes: int
    founded: float
    """The fullest node's replica count divided by the mean, in a cluster that started with all its members."""
    balanced: float
    """The fullest node's replica count divided by the mean, after `kvstore cluster balance`."""
    grown: float
    """The fullest node's replica count divided by the mean, in a cluster that grew from one node."""
    join: float
    """The number of replicas that move when one more node joins, divided by one node's even share."""
    leave: float
    """The number of replicas that move when the fullest node then leaves, divided by one node's even share."""
    plan_bytes: int
    topology_bytes: int

    @property
    def connections(self) -> int:
        """The number of peer connections per node: one outgoing and one incoming for each other node."""
        return 2 * (self.nodes - 1)

    @property
    def frames_per_s(self) -> float:
        """The number of heartbeats and heartbeat replies that one node sends per second."""
        return self.connections / HEARTBEAT_INTERVAL_S

    @property
    def bytes_per_s(self) -> float:
        """The bytes of heartbeats and heartbeat replies that one node sends per second."""
        beat = Heartbeat(EPOCH_MS, LARGE, 0, self.nodes - 1, ID, BALLOT_MAX)
        alive = HeartbeatReply(EPOCH_MS, LARGE, 0, RememberedState(ID, LARGE), BALLOT_MAX)
        frames = (
            RequestFrame(EPOCH, LARGE, LARGE, [(LARGE, beat)]),
            ReplyFrame(EPOCH, [(LARGE, alive)], BALLOT_MAX, LARGE),
        )
        return self.frames_per_s * sum(LENGTH_BYTES + len(encode(frame)) for frame in frames) / len(frames)


def compute_figures(sizes: Iterable[int], partitions: int) -> Iterator[ScaleFigures]:
    """Yield the figures for each size, for a cluster that starts with one node and grows through the sizes."""
    grown: ReplicaSets = [("n1",)] * partitions
    for nodes in sizes:
        zones = _zones(nodes)
        more = _zones(nodes + 1)
        founded = [replica_set(partition, zones, REPLICAS) for partition in range(partitions)]
        grown = rebalance_replica_sets(grown, zones, REPLICAS, joining=zones.keys() - chain(*grown))
        joined = rebalance_replica_sets(grown, more, REPLICAS, joining=more.keys() - zones)
        [(fullest, _)] = _replica_counts(joined).most_common(1)
        left = rebalance_replica_sets(joined, {name: "" for name in more if name != fullest}, REPLICAS)
        share = REPLICAS * partitions / len(more)
        yield ScaleFigures(
            nodes=nodes,
            founded=_fullest_over_mean(founded, nodes),
            balanced=_fullest_over_mean(rebalance_replica_sets(founded, zones, REPLICAS, balance=True), nodes),
            grown=_fullest_over_mean(grown, nodes),
            join=_moved(grown, joined) / share,
            leave=_moved(joined, left) / share,
            plan_bytes=len(msgspec.json.encode(_plan(list(more), grown, joined))),
            topology_bytes=len(encode_topology(_topology(list(more), grown, joined))),
        )


def _zones(nodes: int) -> dict[str, str]:
    return {f"n{number}": "" for number in range(1, nodes + 1)}


def _replica_counts(sets: ReplicaSets) -> Counter[str]:
    return Counter(chain(*sets))


def _fullest_over_mean(sets: ReplicaSets, nodes: int) -> float:
    held = _replica_counts(sets)
    return max(held.values()) * nodes / held.total()


def _moved(before: ReplicaSets, after: ReplicaSets) -> int:
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))


def _plan(names: list[str], before: ReplicaSets, after: ReplicaSets) -> ChangePlan:
    """Return the membership change plan for the join of the last node in `names`."""
    given: dict[str, list[int]] = defaultdict(list)
    for partition, (old, new) in enumerate(zip(before, after, strict=True)):
        for source in set(old) - set(new):
            given[source].append(partition)
    had = _replica_counts(before)
    has = _replica_counts(after)
    shares = tuple(MemberShare(name, "", "stays", True, had[name], has[name]) for name in names)
    transfers = tuple(Transfer(source, names[-1], tuple(moved), LARGE, LARGE) for source, moved in given.items())
    return ChangePlan(
        ID, EPOCH, (f"join {names[-1]}",), REPLICAS, REPLICAS, shares, transfers, has[names[-1]], LARGE, LARGE
    )


def _topology(names: list[str], before: ReplicaSets, after: ReplicaSets) -> Topology:
    """Return the topology while the last node joins. It is largest then, because it holds two placements."""
    node_ids = {name: node_id for node_id, name in enumerate(names)}
    members = tuple(Member(name, node_id, "10.100.100.100", 7400) for name, node_id in node_ids.items())
    *voters, joining = node_ids.values()

    def placement(sets: ReplicaSets) -> Placement:
        return tuple(tuple(node_ids[name] for name in replicas) for replicas in sets)

    steps = (f"join {names[-1]}",)
    change = MembershipChange(
        EPOCH, steps, ChangePhase.STREAMING, tuple(voters), members, REPLICAS, placement(after), (joining,)
    )
    return Topology(ID, EPOCH, members, REPLICAS, len(before), placement(before), change)
