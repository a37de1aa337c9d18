"""Barriers, which freeze a replica's old records while a GC watermark is raised (see cluster/repair/tombstone_gc/).

    open         the barrier breaks if a write at or below its ballot is accepted or displaced on this replica
    committed    every accept at or below its ballot is rejected, for all keys of the partition

An open barrier only observes, so that the replicas can be compared while they keep working. If it is unbroken when it
is committed, the result of the comparison still holds. A committed barrier keeps that result true until the watermark
takes over.

A committed barrier is never lowered, because the node that raises the watermark may have reached other replicas
already. It is removed when this replica's own watermark has risen to it. A restart loses all barriers and with them the
permission to purge, because it is then unknown what was accepted in between.

This module does no I/O, and the caller passes in the time.
"""

from __future__ import annotations

from kvstore.storage.ballot import NONE

BARRIER_TIMEOUT_S = 60.0
"""How long an open barrier waits to be committed. Raising a GC watermark takes only a few round trips."""


class _Barrier:
    __slots__ = ("broken_by", "until_s", "watermark")

    def __init__(self, watermark: int, until_s: float) -> None:
        self.watermark = watermark
        self.until_s = until_s
        self.broken_by = ""


class Barriers:
    """The open and committed tombstone GC barriers of one replica. Each partition has at most one of each."""

    def __init__(self) -> None:
        self._pending: dict[int, _Barrier] = {}
        self._committed: dict[int, int] = {}

    @property
    def is_active(self) -> bool:
        """Return True if any partition has a barrier. Usually none has, and accepts skip the barrier checks."""
        return bool(self._pending or self._committed)

    def open(self, partition: int, watermark: int, now_s: float) -> None:
        """Open a barrier at `watermark`. It replaces the partition's open barrier, unless that has the same ballot."""
        barrier = self._pending.get(partition)
        if barrier is None or barrier.watermark != watermark:
            self._pending[partition] = _Barrier(watermark, now_s + BARRIER_TIMEOUT_S)

    def note_write(self, partition: int, ballot: int, reason: str) -> None:
        """Record an accepted or displaced write, which breaks an open barrier at or above its ballot."""
        barrier = self._pending.get(partition)
        if barrier is not None and ballot <= barrier.watermark and not barrier.broken_by:
            barrier.broken_by = reason

    def failure_reason(self, partition: int, watermark: int) -> str | None:
        """Return why the partition's barrier at `watermark` is broken or gone, or None if it is still intact."""
        barrier = self._pending.get(partition)
        if barrier is None or barrier.watermark != watermark:
            return "its GC barrier is no longer open"
        return barrier.broken_by or None

    def commit(self, partition: int, watermark: int) -> None:
        """Commit a barrier, so that writes at or below `watermark` are rejected from now on.

        The caller has checked that the barrier is intact and that all replicas are equal up to it.
        """
        self._committed[partition] = max(watermark, self._committed.get(partition, NONE))
        self.cancel(partition)

    def committed_ballot(self, partition: int) -> int:
        """Return the ballot up to which accepts are rejected in the partition, or NONE if no barrier is committed."""
        return self._committed.get(partition, NONE)

    def may_purge(self, partition: int, watermark: int) -> bool:
        """Return True if a committed barrier guarantees that records up to `watermark` are unchanged since the
        comparison.
        """
        return self.committed_ballot(partition) >= watermark

    def note_purged(self, partition: int, watermark: int) -> None:
        """Drop the partition's committed barrier if the GC watermark has reached it, as the watermark replaces it."""
        if self.committed_ballot(partition) <= watermark:
            self._committed.pop(partition, None)

    def invalidate(self, partition: int) -> None:
        """Drop all barriers of a partition whose records have changed by other means than accepts, such as recovery."""
        self._pending.pop(partition, None)
        self._committed.pop(partition, None)

    def cancel(self, partition: int) -> None:
        """Drop the partition's open barrier. A committed barrier stays."""
        self._pending.pop(partition, None)

    def expire(self, now_s: float) -> None:
        """Drop the open barriers that were not committed in time. Committed barriers stay."""
        for partition in [partition for partition, barrier in self._pending.items() if barrier.until_s <= now_s]:
            del self._pending[partition]
