"""The counters and per-peer results of anti-entropy, which the status page and the metrics report."""

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import NamedTuple

from kvstore.cluster.membership.topology import Topology


@dataclass(slots=True)
class RepairTotals:
    """Counts the keys that anti-entropy found to differ, the keys that it repaired, and the bytes transferred."""

    keys_differed: int = 0
    """The number of keys that differed between replicas, and still did when they were checked again."""
    keys_fetched: int = 0
    """The number of records that this node copied from its peers."""
    keys_sent: int = 0
    """The number of records that this node sent to its peers and that the peers accepted."""
    keys_cleared: int = 0
    """The number of keys whose repair needed a full consensus round, because a replica had promised a higher ballot."""
    comparing_bytes: int = 0
    """The encoded size of the hash sums, digests and row summaries that were sent and received."""
    record_bytes: int = 0
    """The size of the keys and values that were sent and received for repairs, plus an estimated message overhead."""

    def add(self, other: RepairTotals) -> None:
        """Add the counters of a finished comparison to these totals."""
        for counter in fields(RepairTotals):
            setattr(self, counter.name, getattr(self, counter.name) + getattr(other, counter.name))


@dataclass(slots=True)
class ComparisonCounters(RepairTotals):
    """The anti-entropy counters of a single comparison, together with the keys that differed."""

    differed: set[bytes] = field(default_factory=set)

    def note_difference(self, key: bytes) -> None:
        self.differed.add(key)
        self.keys_differed = len(self.differed)

    @property
    def keys_repaired(self) -> int:
        """Return the number of repairs that succeeded, in either direction."""
        return self.keys_fetched + self.keys_sent + self.keys_cleared


class SyncStatus(NamedTuple):
    """Counts this node's partitions by whether they matched the other replicas at the last comparison."""

    in_sync: int
    differing: int
    unchecked: int
    """The number of partitions that have not been compared with every other replica since this node started."""


class AntiEntropyStats:
    """Holds this node's anti-entropy totals, and the result of its last comparison with each peer."""

    def __init__(self, topology: Callable[[], Topology], own_id: int) -> None:
        self._topology = topology
        self._own_id = own_id
        self.totals = RepairTotals()
        self.differing: dict[int, set[int]] = {}
        """The partitions that differed at the last comparison with each peer, by node id.

        Peers not yet compared are missing.
        """
        self.compared_s: dict[int, float] = {}
        """The monotonic time of the last comparison with each peer, by node id."""
        self.last_request_s: dict[int, float] = {}
        """The monotonic time at which each peer last started a comparison with this node, by node id."""

    def shared_partitions(self, node_id: int) -> list[int]:
        """Return the partitions that both this node and the given node hold."""
        owners = self._topology().owners
        return [
            partition for partition, node_ids in enumerate(owners) if node_id in node_ids and self._own_id in node_ids
        ]

    def record_comparison(self, node_id: int, differing: set[int], now_s: float) -> None:
        """Record which partitions differed in a comparison of all partitions that this node shares with a peer."""
        self.differing[node_id] = differing
        self.compared_s[node_id] = now_s

    def sync_status(self) -> SyncStatus:
        """Return how many of this node's partitions are in sync, differing, and not yet checked."""
        owners = self._topology().owners
        held = set(self.shared_partitions(self._own_id))
        differing = {one for one in held if any(one in self.differing.get(node_id, ()) for node_id in owners[one])}
        compared = {self._own_id, *self.differing}
        unchecked = {one for one in held - differing if not compared.issuperset(owners[one])}
        return SyncStatus(len(held - differing - unchecked), len(differing), len(unchecked))

    @property
    def last_round_s(self) -> float | None:
        """Return the monotonic time of the oldest among this node's latest anti-entropy comparisons with each peer.

        Only peers that share a partition with this node count. Return None if one of them has not been compared yet, or
        if there is no such peer.
        """
        peers = set(filter(self.shared_partitions, self._topology().by_node_id)) - {self._own_id}
        if not peers <= self.compared_s.keys():
            return None
        return min((self.compared_s[node_id] for node_id in peers), default=None)
