"""Barriers, which guard a replica's old records against late writes while tombstones are garbage-collected.

Garbage collection (cluster/repair/tombstone_gc/) compares a partition's replicas up to some ballot. It then raises the
GC watermark, up to which tombstones may be purged, to that ballot. A barrier at that ballot has two states:

    open         writes are allowed, but one at or below the ballot invalidates ("breaks") the barrier
    committed    every write at or below the ballot is rejected, for all keys of the partition

An open barrier only observes, so that the replicas can be compared while they keep working. If it is unbroken when it
is committed, the result of the comparison still holds. A committed barrier keeps that result true until the watermark
takes over.

A committed barrier is never lowered, because the node that raises the watermark may have reached other replicas
already. It is removed when this replica's own watermark has risen to it. A restart loses all barriers and with them the
permission to purge, because it is then unknown what was accepted in between.

This module does no I/O, and the caller passes in the time.
"""

from collections.abc import Callable
from dataclasses import dataclass

from kvstore.storage.ballot import NONE

BARRIER_TIMEOUT_S = 60.0
"""How long a replica watches for late writes before it abandons an unconfirmed round of tombstone garbage collection.

Such a round takes only a few round trips.
"""


@dataclass(slots=True)
class _Barrier:
    watermark: int
    until_s: float
    broken_by: str = ""


class Barriers:
    """A replica's barriers, which guard old records against late writes while tombstones are garbage-collected.

    An open barrier only detects such writes, and a committed barrier rejects them. Each partition has at most one of
    each.
    """

    def __init__(self, on_active: Callable[[], None] = lambda: None) -> None:
        """`on_active` is called before a barrier is opened or committed."""
        self._on_active = on_active
        self._pending: dict[int, _Barrier] = {}
        self.committed: dict[int, int] = {}
        """The ballot of each committed barrier, by partition."""
        self.highest = NONE
        """An upper bound for the ballots of all barriers. Nearly every write is above it, and needs no check."""
        self.ended = 0
        """How often a barrier has been confirmed or cancelled. No tombstone is purged without that, on any member."""

    @property
    def is_active(self) -> bool:
        return bool(self._pending or self.committed)

    def open(self, partition: int, watermark: int, now_s: float) -> None:
        """Start watching a partition for late writes at or below `watermark`, in preparation for purging tombstones.

        This opens a barrier. It replaces the partition's open barrier, unless that one has the same ballot.
        """
        self._activate(watermark)
        barrier = self._pending.get(partition)
        if barrier is None or barrier.watermark != watermark:
            self._pending[partition] = _Barrier(watermark, now_s + BARRIER_TIMEOUT_S)

    def _activate(self, watermark: int) -> None:
        self.highest = max(self.highest, watermark)
        self._on_active()

    def note_write(self, partition: int, ballot: int, reason: str) -> None:
        """Record a write, so that tombstone garbage collection notices if an old record has changed.

        If the write's ballot is at or below that of the partition's open barrier, the barrier can no longer be
        committed.
        """
        barrier = self._pending.get(partition)
        if barrier is not None and ballot <= barrier.watermark and not barrier.broken_by:
            barrier.broken_by = reason

    def failure_reason(self, partition: int, watermark: int) -> str | None:
        """Return why tombstone garbage collection up to `watermark` cannot continue in the partition, or None if it
        can.

        Either a late write has arrived, or the barrier that watches for such writes is no longer open.
        """
        barrier = self._pending.get(partition)
        if barrier is None or barrier.watermark != watermark:
            return "its GC barrier is no longer open"
        return barrier.broken_by or None

    def commit(self, partition: int, watermark: int) -> None:
        """Start rejecting writes at or below `watermark` in the partition, so that tombstones can be purged safely.

        The caller has checked that no such write has arrived since open(), and that all replicas are equal up to that
        ballot.
        """
        self._activate(watermark)
        self.committed[partition] = max(watermark, self.committed.get(partition, NONE))
        self.cancel(partition)

    def committed_ballot(self, partition: int) -> int:
        """Return the ballot up to which tombstone garbage collection blocks writes in the partition, or NONE."""
        return self.committed.get(partition, NONE)

    def may_purge(self, partition: int, watermark: int) -> bool:
        """Return True if tombstones up to `watermark` may be purged from the partition.

        This requires a committed barrier, which has blocked all writes up to that ballot since the replicas were found
        to be equal.
        """
        return self.committed_ballot(partition) >= watermark

    def note_purged(self, partition: int, watermark: int) -> None:
        """Remove the partition's temporary block on old writes once tombstones have been purged up to its ballot.

        From then on, the permanent GC watermark takes its place.
        """
        if self.committed_ballot(partition) <= watermark:
            self.committed.pop(partition, None)

    def invalidate(self, partition: int) -> None:
        """Abandon tombstone garbage collection in a partition whose records were changed outside Paxos, as in recovery.

        Both the open and the committed barrier are dropped.
        """
        self._pending.pop(partition, None)
        self.committed.pop(partition, None)

    def cancel(self, partition: int) -> None:
        """Stop watching the partition for late writes on behalf of tombstone garbage collection.

        A committed barrier, which already rejects such writes, stays in force.
        """
        self.ended += 1
        self._pending.pop(partition, None)

    def expire(self, now_s: float) -> None:
        """Stop watching for late writes in partitions where tombstone garbage collection has not continued in time.

        Committed barriers, which already reject such writes, stay in force.
        """
        for partition in [partition for partition, barrier in self._pending.items() if barrier.until_s <= now_s]:
            del self._pending[partition]
