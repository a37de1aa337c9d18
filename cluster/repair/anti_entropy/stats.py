"""The ledger: what anti-entropy found and did, for status and metrics."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import NamedTuple

from kvstore.cluster.membership.topology import Topology


@dataclass(slots=True)
class RepairTotals:
    """What comparisons found and did."""

    keys_differed: int = 0
    """Those that still did a moment later."""
    keys_fetched: int = 0
    """Records taken over from others."""
    keys_sent: int = 0
    """Records that others took over."""
    keys_cleared: int = 0
    """Keys on which a promise stood in the way, and which a round brought together."""
    comparing_bytes: int = 0
    """Of sums, digests and rows, both ways, as they are encoded."""
    record_bytes: int = 0
    """Of records and what asks for them, both ways: keys, values, and an estimate of what is around them."""

    def add(self, other: RepairTotals) -> None:
        """One more comparison has ended."""
        for counter in fields(RepairTotals):
            setattr(self, counter.name, getattr(self, counter.name) + getattr(other, counter.name))


@dataclass(slots=True)
class ComparisonCounters(RepairTotals):
    """What one comparison found and did."""

    differed: set[bytes] = field(default_factory=set)
    """The keys."""

    def note_difference(self, key: bytes) -> None:
        """The key differs."""
        self.differed.add(key)
        self.keys_differed = len(self.differed)

    @property
    def keys_repaired(self) -> int:
        """Records that found their way."""
        return self.keys_fetched + self.keys_sent + self.keys_cleared


class SyncStatus(NamedTuple):
    """How many of this node's partitions were equal with all their replicas when they were last compared."""

    in_sync: int
    differing: int
    unchecked: int
    """With some replica they were not compared yet since this node started."""


class AntiEntropyStats:
    """One node's."""

    def __init__(self, topology: Callable[[], Topology], own_id: int) -> None:
        self._topology = topology
        self._own_id = own_id
        self.totals = RepairTotals()
        self.differing: dict[int, set[int]] = {}
        """By the peer's slot: the partitions that differed when they were last compared; absent before the first."""
        self.compared_s: dict[int, float] = {}
        """By the peer's slot: when that was, by the monotonic clock."""
        self.last_request_s: dict[int, float] = {}
        """By the peer's slot: when it last compared itself with this node."""

    def shared_partitions(self, node_id: int) -> list[int]:
        """The partitions that this node and that one hold."""
        owners = self._topology().owners
        return [
            partition for partition, node_ids in enumerate(owners) if node_id in node_ids and self._own_id in node_ids
        ]

    def record_comparison(self, node_id: int, differing: set[int], now_s: float) -> None:
        """All partitions shared with that peer were compared."""
        self.differing[node_id] = differing
        self.compared_s[node_id] = now_s

    def sync_status(self) -> SyncStatus:
        """How this node's partitions stand."""
        counts = [0, 0, 0]
        for partition in self.shared_partitions(self._own_id):
            counts[self._status_index(partition)] += 1
        return SyncStatus(*counts)

    def _status_index(self, partition: int) -> int:
        others = self._topology().owners[partition]
        seen = [self.differing.get(node_id) for node_id in others if node_id != self._own_id]
        if any(differing is not None and partition in differing for differing in seen):
            return 1
        return 2 if None in seen else 0

    @property
    def last_round_s(self) -> float | None:
        """When all peers that share partitions had last been compared with; None before the first time."""
        peers = {node_id for member in self._topology().members if self.shared_partitions(node_id := member.node_id)}
        times = [self.compared_s.get(node_id) for node_id in peers - {self._own_id}]
        known = [time_s for time_s in times if time_s is not None]
        return min(known) if known and len(known) == len(times) else None
