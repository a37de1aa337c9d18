"""Fitness: what stands against a node's taking part just now, told to all in every heartbeat.

A node that is unfit refuses by itself; that others know it saves them the detour. As with liveness, no acknowledged
write rests on what others know, but all rests on what the node itself refuses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntFlag

from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, REBALANCING_PROTOCOL, REQUEST_LOG_PROTOCOL


class HealthFlag(IntFlag):
    """What stands against a node."""

    READ_ONLY = 1
    """Its disk is full: it answers reads, and takes no writes but those that need no room (protocol/room.py)."""
    RECOVERING = 2
    """It lost what it had promised and accepted, all or some of it, and is learning it anew."""
    BAD_CLOCK = 4
    """Its wall clock is off by more than is allowed."""
    UNVERIFIED = 8
    """It has just started, and not enough peers have said yet that its memory is whole."""
    STUCK = 16
    """Nothing can be written to its disk: another program holds a write lock on its database, or there is no room even
    for a deletion. It answers reads."""
    LEAVING = 32
    """It stops, and begins nothing more for others. It only tells them: what is begun still gets its vote."""


FLAG_DESCRIPTIONS = {
    HealthFlag.READ_ONLY: "read-only: its disk is full",
    HealthFlag.RECOVERING: "recovering: it lost some of what it had promised and accepted",
    HealthFlag.BAD_CLOCK: "its wall clock is off",
    HealthFlag.UNVERIFIED: "just started, and not yet sure that its memory is whole",
    HealthFlag.STUCK: "read-only: nothing can be written to its disk just now",
    HealthFlag.LEAVING: "it is stopping",
}
"""What a peer's bars mean, for those who see only the bars."""
WRITE_BLOCKING_FLAGS = (
    HealthFlag.READ_ONLY
    | HealthFlag.STUCK
    | HealthFlag.RECOVERING
    | HealthFlag.BAD_CLOCK
    | HealthFlag.UNVERIFIED
    | HealthFlag.LEAVING
)
READ_BLOCKING_FLAGS = HealthFlag.RECOVERING | HealthFlag.BAD_CLOCK | HealthFlag.UNVERIFIED


def _write_blocking_flags(needs_space: bool) -> HealthFlag:
    return WRITE_BLOCKING_FLAGS if needs_space else WRITE_BLOCKING_FLAGS & ~HealthFlag.READ_ONLY


class NodeHealth:
    """What stands against this node, each with its reason in words."""

    def __init__(self) -> None:
        self.flags = HealthFlag(0)
        self.recovering: set[int] = set()
        """The partitions of which this node has still to learn what it holds."""
        self._reasons: dict[HealthFlag, str] = {}
        self.on_fit: Callable[[], None] = lambda: None
        """Called when nothing stands against it any longer."""

    def set_flag(self, flag: HealthFlag, reason: str) -> None:
        """From now on this stands against it."""
        self._reasons[flag] = reason
        self.flags |= flag

    def clear_flag(self, flag: HealthFlag) -> None:
        """It does no longer."""
        previous = self.flags
        self._reasons.pop(flag, None)
        self.flags &= ~flag
        if previous and not self.flags:
            self.on_fit()

    def read_rejection(self) -> str | None:
        """Why this replica can't say what it holds; None when it can."""
        return self._first_reason(READ_BLOCKING_FLAGS)

    def write_rejection(self, needs_space: bool = True) -> str | None:
        """Why this node neither promises, accepts nor proposes; None when it does."""
        return self._first_reason(_write_blocking_flags(needs_space))

    def partition_rejection(self, partition: int, is_read: bool, needs_space: bool = True) -> str | None:
        """Why this replica can't answer a read, or a prepare or accept, of a key of the partition; None when it can."""
        flags = HealthFlag.UNVERIFIED if is_read else _write_blocking_flags(needs_space) & ~HealthFlag.RECOVERING
        return self._first_reason(flags | HealthFlag.RECOVERING if partition in self.recovering else flags)

    def reason_for(self, flag: HealthFlag) -> str | None:
        """The reason of this one; None when it does not stand."""
        return self._reasons.get(flag)

    @property
    def reasons(self) -> list[str]:
        """All that stands against it, in words."""
        return list(self._reasons.values())

    def _first_reason(self, flags: HealthFlag) -> str | None:
        return next((reason for flag, reason in self._reasons.items() if flag & flags), None)


class PeerHealth:
    """Whom to ask for what: who seems alive, less those who said that they are unfit."""

    def __init__(self, is_alive: Callable[[int], bool], own_id: int, own: NodeHealth) -> None:
        self._is_alive = is_alive
        self._own_id = own_id
        self._own = own
        self._unreadable: set[int] = set()
        self._unwritable: set[int] = set()
        self.flags: dict[int, HealthFlag] = {}
        """What each peer last said of itself, by slot."""
        self.protocols = {own_id: LATEST_PROTOCOL}
        """The highest that each has said that it speaks, by slot."""
        self._restarted: set[int] = set()
        """The peers whose entry in `protocols` describes a process that has ended."""

    def note_restart(self, node_id: int) -> None:
        """Record that a peer has restarted. It may run an older release now, which only its next heartbeat shows."""
        self._restarted.add(node_id)

    def note_protocol(self, node_id: int, protocol: int) -> None:
        """Record the protocol version from a peer's heartbeat."""
        self.protocols[node_id] = protocol
        self._restarted.discard(node_id)

    def supports_protocol(self, node_id: int, protocol: int) -> bool:
        """Return True if the process that runs in this slot now has reported at least this protocol version."""
        return self.protocols.get(node_id, 0) >= protocol and node_id not in self._restarted

    def keeps_request_logs(self, node_id: int) -> bool:
        """Return True if the node is known to support request ids. An older release silently drops them."""
        return self.supports_protocol(node_id, REQUEST_LOG_PROTOCOL)

    def supports_rebalancing(self, node_id: int) -> bool:
        """Whether the node seems alive, and understands what is said about members that change."""
        return self.protocols.get(node_id, 0) >= REBALANCING_PROTOCOL and self._is_alive(node_id)

    def note_flags(self, node_id: int, flags: int) -> None:
        """A peer has said what stands against it."""
        reported = HealthFlag(flags)
        self.flags[node_id] = reported
        (self._unreadable.add if reported & READ_BLOCKING_FLAGS else self._unreadable.discard)(node_id)
        (self._unwritable.add if reported & WRITE_BLOCKING_FLAGS else self._unwritable.discard)(node_id)

    def is_readable(self, node_id: int) -> bool:
        """Whether the node seems worth asking for what it holds."""
        if node_id == self._own_id:
            flags = self._own.flags
            return not flags or not flags & READ_BLOCKING_FLAGS
        return node_id not in self._unreadable and self._is_alive(node_id)

    def is_writable(self, node_id: int, needs_space: bool = True) -> bool:
        """Whether the node seems worth asking for a promise or an accept, and may be a primary."""
        if node_id == self._own_id:
            flags = self._own.flags
            return not flags or not flags & _write_blocking_flags(needs_space)
        if node_id in self._unwritable and (needs_space or self.flags[node_id] & _write_blocking_flags(needs_space)):
            return False
        return self._is_alive(node_id)

    @property
    def is_clock_right(self) -> bool:
        """Whether nothing is known against this node's own wall clock."""
        return not self._own.flags & HealthFlag.BAD_CLOCK

    def readable(self, node_ids: Iterable[int]) -> list[int]:
        """Those of them that are, in order."""
        return [node_id for node_id in node_ids if self.is_readable(node_id)]

    def writable(self, node_ids: Sequence[int], needs_space: bool = True) -> list[int]:
        """Those of them that are, in order; those with a full disk last, who are the primaries of no other writes."""
        if not self._unwritable and not self._own.flags:
            own_id = self._own_id
            is_alive = self._is_alive
            return [node_id for node_id in node_ids if node_id == own_id or is_alive(node_id)]
        found = [node_id for node_id in node_ids if self.is_writable(node_id)]
        if not needs_space and len(found) < len(node_ids):
            found += [
                node_id for node_id in node_ids if node_id not in found and self.is_writable(node_id, needs_space=False)
            ]
        return found

    def isolation_reason(self, node_ids: Sequence[int], majority: int) -> str | None:
        """Why this node can propose nothing to these replicas, though others may: a firewall can let their calls in
        and none of its own out. None where it reaches enough."""
        is_enough = sum(map(self._is_alive, node_ids)) >= min(majority, len(node_ids))
        return None if is_enough else "it reaches too few of the key's replicas"

    def primary_of(self, node_ids: Sequence[int]) -> int | None:
        """The one of a replica set to which strong writes go: the first that is writable; None where there is none."""
        return next(iter(self.writable(node_ids, needs_space=False)), None)
