"""The figures of one size of cluster. Counted, not timed: every machine gets the same."""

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
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat, HeartbeatReply, RememberedState
from kvstore.cluster.rebalancing.outcomes import ChangePlan, MemberShare, Transfer
from kvstore.storage.ballot import BALLOT_MAX, EPOCH_MS

REPLICAS = 3
EPOCH = 1_000
LARGE = 1 << 30
"""What counters stand at in a cluster that has run for long: small numbers take fewer bytes."""
ID = "0" * 32

ReplicaSets = list[tuple[str, ...]]


@dataclass(frozen=True, kw_only=True)
class ScaleFigures:
    """Of a cluster of so many nodes in one zone."""

    nodes: int
    founded: float
    """The fullest node over the mean, as are the next two."""
    balanced: float
    grown: float
    join: float
    """Replicas that move when one more joins, over one node's even share."""
    leave: float
    """The same when the fullest then leaves."""
    plan_bytes: int
    topology_bytes: int

    @property
    def connections(self) -> int:
        """Of one node: it dials each other one, and is dialled by it."""
        return 2 * (self.nodes - 1)

    @property
    def frames_per_s(self) -> float:
        """That one node sends: its beats, and its replies to those of the others."""
        return self.connections / HEARTBEAT_INTERVAL_S

    @property
    def bytes_per_s(self) -> float:
        """Of those frames."""
        beat = Heartbeat(EPOCH_MS, LARGE, 0, self.nodes - 1, ID, BALLOT_MAX)
        alive = HeartbeatReply(EPOCH_MS, LARGE, 0, RememberedState(ID, LARGE), BALLOT_MAX)
        frames = (
            RequestFrame(EPOCH, LARGE, LARGE, [(LARGE, beat)]),
            ReplyFrame(EPOCH, [(LARGE, alive)], BALLOT_MAX, LARGE),
        )
        return self.frames_per_s * sum(LENGTH_BYTES + len(encode(frame)) for frame in frames) / len(frames)


def compute_figures(sizes: Iterable[int], partitions: int) -> Iterator[ScaleFigures]:
    """Of a cluster that begins as one node and grows from each of these sizes to the next."""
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
    """Of the last one's join."""
    given: dict[str, list[int]] = defaultdict(list)
    for partition, (old, new) in enumerate(zip(before, after, strict=True)):
        for source in set(old) - set(new):
            given[source].append(partition)
    had = _replica_counts(before)
    has = _replica_counts(after)
    shares = tuple(MemberShare(name, "", "stays", True, had[name], has[name]) for name in names)
    transfers = tuple(Transfer(source, names[-1], tuple(some), LARGE, LARGE) for source, some in given.items())
    return ChangePlan(
        ID, EPOCH, (f"join {names[-1]}",), REPLICAS, REPLICAS, shares, transfers, has[names[-1]], LARGE, LARGE
    )


def _topology(names: list[str], before: ReplicaSets, after: ReplicaSets) -> Topology:
    """At its largest: while the last one joins, it has both placements."""
    node_ids = {name: node_id for node_id, name in enumerate(names)}
    members = tuple(Member(name, node_id, "10.100.100.100", 7400) for name, node_id in node_ids.items())
    *voters, joining = node_ids.values()

    def placement(sets: ReplicaSets) -> Placement:
        return tuple(tuple(node_ids[name] for name in one) for one in sets)

    steps = (f"join {names[-1]}",)
    change = MembershipChange(
        EPOCH, steps, ChangePhase.STREAMING, tuple(voters), members, REPLICAS, placement(after), (joining,)
    )
    return Topology(ID, EPOCH, members, REPLICAS, len(before), placement(before), change)
