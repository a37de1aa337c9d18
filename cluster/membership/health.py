"""Health flags, which say why a node cannot serve reads or writes right now. Every heartbeat carries them.

An unhealthy node rejects requests itself, and only that rejection matters for safety. Peers use the flags to avoid
sending requests that it would reject. As with liveness, no acknowledged write depends on what the peers know.

A sick member (sickness.py) is only slow. It rejects nothing, and comes last in every choice of nodes.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import IntFlag

from kvstore.cluster.membership.distances import Distances
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.protocol.messages.heartbeats import Delays


class HealthFlag(IntFlag):
    """A condition that keeps a node from serving some requests."""

    READ_ONLY = 1
    """The disk is full. The node serves reads, and only writes that need no space (see protocol/disk_full.py)."""
    RECOVERING = 2
    """The node has lost some or all of its promises and accepted values, and is recovering them from its peers."""
    BAD_CLOCK = 4
    """The node's wall clock differs from the other members' clocks by more than the allowed offset."""
    UNVERIFIED = 8
    """The node has just started, and is waiting for enough peers to confirm that it has not lost any data."""
    STUCK = 16
    """The node serves reads but cannot write to its database at all.

    Another program holds a write lock on the database, the disk has no space even for a delete, or the disk hangs.
    """
    LEAVING = 32
    """The node is shutting down, so peers should send it no new work. It still votes on work in progress."""


FLAG_DESCRIPTIONS = {
    HealthFlag.READ_ONLY: "read-only: its disk is full",
    HealthFlag.RECOVERING: "recovering: it has lost state and is restoring it from other replicas",
    HealthFlag.BAD_CLOCK: "clock skew: its wall clock is off",
    HealthFlag.UNVERIFIED: "just started: its peers have not yet confirmed that it has lost no state",
    HealthFlag.STUCK: "read-only: another program has locked its database, or its disk is completely full",
    HealthFlag.LEAVING: "it is stopping",
}
"""A fixed description of each health flag. It is shown for peers, because heartbeats carry flags but no reasons."""
READ_BLOCKING_FLAGS = HealthFlag.RECOVERING | HealthFlag.BAD_CLOCK | HealthFlag.UNVERIFIED
WRITE_BLOCKING_FLAGS = READ_BLOCKING_FLAGS | HealthFlag.READ_ONLY | HealthFlag.STUCK | HealthFlag.LEAVING
_SICKNESS_BY_NUMBER = {sickness.value: sickness for sickness in Sickness}


def _write_blocking_flags(needs_space: bool) -> HealthFlag:
    return WRITE_BLOCKING_FLAGS if needs_space else WRITE_BLOCKING_FLAGS & ~HealthFlag.READ_ONLY


class NodeHealth:
    """The health flags of this node, each with a reason that can be shown to people."""

    def __init__(self, on_healthy: Callable[[], None] = lambda: None) -> None:
        self.flags = HealthFlag(0)
        self.recovering: set[int] = set()
        """The partitions whose state this node has not recovered yet."""
        self._reasons: dict[HealthFlag, str] = {}
        self.on_healthy = on_healthy
        """Called when the last health flag of this node has been cleared."""
        self.trusts_own_data = False
        """True once this node has waited a while for its startup check, on the data directory of its previous run."""
        self.awaits_first_check = False
        """True until a new data directory has passed its startup check or begun a recovery."""
        self.finishes_running_writes = False
        """True in the grace period after the disk has become full. The node begins no write, but its replica votes."""

    @property
    def serves_weak_alone(self) -> bool:
        """True if this node was restarted without a majority, and serves weak requests until its peers verify it.

        It does not vote in that time: its replica serves only weak reads, and writes to it are deferred.
        """
        return self.trusts_own_data and self.flags == HealthFlag.UNVERIFIED

    def set_flag(self, flag: HealthFlag, reason: str) -> None:
        self._reasons[flag] = reason
        self.flags |= flag

    def clear_flag(self, flag: HealthFlag) -> None:
        """Clear a health flag of this node, and notify the node if no flag is left."""
        previous = self.flags
        self._reasons.pop(flag, None)
        self.flags &= ~flag
        if previous and not self.flags:
            self.on_healthy()

    def read_rejection(self, allows_unverified: bool = False) -> str | None:
        """Return the reason why this node cannot serve reads, or None if it can."""
        return None if allows_unverified and self.serves_weak_alone else self._first_reason(READ_BLOCKING_FLAGS)

    def write_rejection(self, needs_space: bool = True) -> str | None:
        """Return the reason why this node cannot take part in writes, or None if it can."""
        return self._first_reason(_write_blocking_flags(needs_space))

    def partition_rejection(self, partition: int, is_read: bool, needs_space: bool = True) -> str | None:
        """Return why this node's health keeps it from serving a read or a write in this partition, or None if it can
        serve it.
        """
        flags = HealthFlag.UNVERIFIED if is_read else _write_blocking_flags(needs_space) & ~HealthFlag.RECOVERING
        return self._first_reason(flags | HealthFlag.RECOVERING if partition in self.recovering else flags)

    def reason_for(self, flag: HealthFlag) -> str | None:
        """Return the reason why a health flag is set, or None if it is not set."""
        return self._reasons.get(flag)

    @property
    def reasons(self) -> list[str]:
        return list(self._reasons.values())

    def _first_reason(self, flags: HealthFlag) -> str | None:
        return next((reason for flag, reason in self._reasons.items() if flag & flags), None)


class PeerHealth:
    """Chooses which nodes to send requests to, based on their liveness, health and distance."""

    def __init__(self, is_alive: Callable[[int], bool], own_id: int, own: NodeHealth) -> None:
        self._is_alive = is_alive
        self._own_id = own_id
        self._own = own
        self.distances = Distances()
        self._unreadable: set[int] = set()
        self._unwritable: set[int] = set()
        self.flags: dict[int, HealthFlag] = {}
        """The most recent health flags of each peer, by node id."""
        self.delays: dict[int, Delays | None] = {}
        """The most recent delays of each peer, by node id."""
        self.stalled_disks: dict[int, float] = {}
        """The seconds for which each member's disk has just stalled, if no quorum could do without such a disk."""
        self.has_read_errors: dict[int, bool] = {}
        """Whether a disk read has recently failed on each peer, by node id."""
        self.highest_ballots: dict[int, int] = {}
        """The highest ballot that each peer has generated or seen, by node id."""
        self.has_hidden_member = False
        """True if a peer reaches a member that this node cannot reach, not even through a relay."""
        self.poorly_connected: set[int] = set()
        """The members that only some others can reach, mostly through relays. They come last as primaries."""
        self.sick: dict[int, Sickness] = {}
        """The members that are sick, which may include this node."""
        self.last_heartbeat_s: dict[int, float] = {}
        """When each peer's latest heartbeat arrived. A firewall can let those in although the peer counts as down."""
        self.is_unreachable = False
        """True if no peer that this node reaches can connect to it. It then follows their choice of primary."""
        self.shared_order: Mapping[tuple[int, ...], tuple[int, ...]] = {}
        """The topology's shared order while this node uses it, and otherwise empty (forwarding/order_switch.py)."""

    def is_reporting(self, node_id: int) -> bool:
        """Return True if the node appears to be alive, and this node has had a heartbeat with its health flags."""
        return (node_id in self.flags or node_id == self._own_id) and self._is_alive(node_id)

    def note_flags(self, node_id: int, flags: int) -> None:
        """Record the health flags from a peer's heartbeat."""
        if self.flags.get(node_id) == flags:
            return
        reported = HealthFlag(flags)
        self.flags[node_id] = reported
        (self._unreadable.add if reported & READ_BLOCKING_FLAGS else self._unreadable.discard)(node_id)
        (self._unwritable.add if reported & WRITE_BLOCKING_FLAGS else self._unwritable.discard)(node_id)

    def note_delays(self, node_id: int, delays: Delays | None) -> None:
        """Record the delays from a peer's heartbeat. A cause that only a later release knows counts as starvation."""
        self.delays[node_id] = delays
        cause = 0 if delays is None else delays.sickness
        self.note_sickness(node_id, _SICKNESS_BY_NUMBER.get(cause, Sickness.STARVED))

    def note_sickness(self, node_id: int, sickness: Sickness) -> None:
        if sickness:
            self.sick[node_id] = sickness
        else:
            self.sick.pop(node_id, None)

    def forget_departed(self, members: Iterable[int]) -> None:
        """Forget the delays, the sickness, the read errors and the ballots of nodes that have left the cluster."""
        for node_id in self.delays.keys() - members:
            del self.delays[node_id]
            self.has_read_errors.pop(node_id, None)
            self.highest_ballots.pop(node_id, None)
            self.sick.pop(node_id, None)

    def disk_stall_s(self) -> float:
        """Return how long stalled disks have just held up some writes, or 0. That time was not spent in a queue."""
        return max(self.stalled_disks.values(), default=0.0)

    def sickness_of(self, node_id: int) -> Sickness:
        return self.sick.get(node_id, Sickness.NONE)

    @property
    def own_sickness(self) -> Sickness:
        return self.sickness_of(self._own_id)

    def read_penalty(self, node_id: int) -> int:
        """Return a sort key that is 0 unless the node is sick, or is a peer that serves reads but misses writes."""
        misses_writes = node_id in self._unwritable and node_id not in self._unreadable
        return self.sick.get(node_id, 0) + (Sickness.HUNG_DISK if misses_writes else 0)

    def should_clients_leave(self, members: Collection[int]) -> bool:
        """Return True if this node is sick, and most live members are better. So a majority always stays in service."""
        if not (own := self.own_sickness):
            return False
        others = (node_id for node_id in members if self.is_writable(node_id))
        better = sum((self.sickness_of(node_id), node_id) < (own, self._own_id) for node_id in others)
        return 2 * better > sum(map(self._is_alive, members))

    def is_readable(self, node_id: int) -> bool:
        """Return True if the node appears to be alive and has no health flag that blocks reads."""
        if node_id == self._own_id:
            flags = self._own.flags
            return not flags or not flags & READ_BLOCKING_FLAGS
        return node_id not in self._unreadable and self._is_alive(node_id)

    def is_writable(self, node_id: int, needs_space: bool = True) -> bool:
        """Return True if the node appears to be alive and has no health flag that blocks writes."""
        if node_id == self._own_id:
            flags = self._own.flags
            return not flags or not flags & _write_blocking_flags(needs_space)
        if node_id in self._unwritable and (needs_space or self.flags[node_id] & _write_blocking_flags(needs_space)):
            return False
        return self._is_alive(node_id)

    @property
    def is_clock_right(self) -> bool:
        """Return True unless this node's own wall clock is known to be wrong."""
        return not (self._own.flags and self._own.flags & HealthFlag.BAD_CLOCK)

    def readable(self, node_ids: Iterable[int]) -> list[int]:
        """Return the given nodes that can serve reads, in their original order but with penalised ones last."""
        found = [node_id for node_id in node_ids if self.is_readable(node_id)]
        return sorted(found, key=self.read_penalty) if self.sick or self._unwritable else found

    def unverified(self, node_ids: Iterable[int]) -> list[int]:
        """Return the given nodes that may serve weak reads although no majority has verified them since a restart."""
        return list(filter(self._is_unverified, node_ids))

    def _is_unverified(self, node_id: int) -> bool:
        if node_id == self._own_id:
            return self._own.serves_weak_alone
        return self.flags.get(node_id) == HealthFlag.UNVERIFIED and self._is_alive(node_id)

    @property
    def has_unwritable_node(self) -> bool:
        """True if this node or a peer reports a health problem that may keep it from serving some writes."""
        return bool(self._unwritable or self._own.flags)

    def by_preference(self, node_ids: tuple[int, ...]) -> tuple[int, ...]:
        """Return a partition's replicas in the order in which they become its primary."""
        return self.shared_order.get(node_ids, node_ids)

    def writable(self, node_ids: Sequence[int], needs_space: bool = True) -> list[int]:
        """Return the given nodes that can serve writes, in the order of preference but with sick members last.

        To choose a primary, pass all replicas of a partition as the topology lists them, and filter afterwards.

        If the write needs no disk space, as with a delete, nodes with a full disk are included too. They come last, so
        that the first node, which acts as the primary, is the same as for other writes.
        """
        node_ids = self.shared_order.get(tuple(node_ids), node_ids)
        if not (self._unwritable or self._own.flags or self.is_unreachable or self.sick or self.poorly_connected):
            own_id = self._own_id
            is_alive = self._is_alive
            return [node_id for node_id in node_ids if node_id == own_id or is_alive(node_id)]
        found = [node_id for node_id in node_ids if self.is_writable(node_id)]
        if self.poorly_connected:
            found.sort(key=self.poorly_connected.__contains__)
        if self.sick:
            found.sort(key=self.sickness_of)
        if self.is_unreachable:
            found.sort(key=self._own_id.__eq__)
        if not needs_space and len(found) < len(node_ids):
            found += [
                node_id for node_id in node_ids if node_id not in found and self.is_writable(node_id, needs_space=False)
            ]
        return found

    def isolation_reason(self, node_ids: Sequence[int], majority: int) -> str | None:
        """Return an error message if this node cannot reach a majority of these replicas, and otherwise None.

        Other nodes may still reach a majority: a firewall can let their connections in and block this node's outgoing
        ones.
        """
        is_enough = sum(map(self._is_alive, node_ids)) >= min(majority, len(node_ids))
        return None if is_enough else "Quorum unavailable: the node reaches too few of the key's replicas"

    def primary_of(self, node_ids: Sequence[int]) -> int | None:
        """Return the primary for strong writes, which is the first writable node of a replica set, or None."""
        return next(iter(self.writable(node_ids, needs_space=False)), None)
