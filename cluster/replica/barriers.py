"""Gates: how a member keeps still below a ballot while a floor is raised to it (cluster/repair/tombstone_gc/).

    up        nothing at or below the ballot has been accepted or kept aside here since, or the gate is broken
    sealed    from its confirmation on, an accept at or below the ballot is refused, for any key of the partition

The first only watches, so that replicas can be compared while they work; what they showed then is still true when the
gate is confirmed. The second keeps it true until the floor itself does. A seal is never lowered, for whoever raises
the floor may have reached others already; it goes when this replica's own floor has risen to it. A restart forgets
both, and with them the right to purge: nobody can know then what was accepted between.

Pure: no I/O, no clock; the time comes in.
"""

from __future__ import annotations

from kvstore.storage.ballot import NONE

BARRIER_TIMEOUT_S = 60.0
"""How long a gate stays up for a confirmation. Raising a floor takes a few round trips."""


class _Barrier:
    __slots__ = ("broken_by", "until_s", "watermark")

    def __init__(self, watermark: int, until_s: float) -> None:
        self.watermark = watermark
        self.until_s = until_s
        self.broken_by = ""


class Barriers:
    """One member's gates and seals, by partition; at most one gate each."""

    def __init__(self) -> None:
        self._pending: dict[int, _Barrier] = {}
        self._committed: dict[int, int] = {}

    @property
    def is_active(self) -> bool:
        """Whether anything has to be looked at: mostly nothing has."""
        return bool(self._pending or self._committed)

    def open(self, partition: int, watermark: int, now_s: float) -> None:
        """Watches from now on. In place of the gate that was up, unless this very one was."""
        barrier = self._pending.get(partition)
        if barrier is None or barrier.watermark != watermark:
            self._pending[partition] = _Barrier(watermark, now_s + BARRIER_TIMEOUT_S)

    def note_write(self, partition: int, ballot: int, reason: str) -> None:
        """Something this old was accepted here, or kept aside: a gate above it is broken."""
        barrier = self._pending.get(partition)
        if barrier is not None and ballot <= barrier.watermark and not barrier.broken_by:
            barrier.broken_by = reason

    def failure_reason(self, partition: int, watermark: int) -> str | None:
        """Why that gate has not held until now; None when it has."""
        barrier = self._pending.get(partition)
        if barrier is None or barrier.watermark != watermark:
            return "its gate is not up any more"
        return barrier.broken_by or None

    def commit(self, partition: int, watermark: int) -> None:
        """The gate has held, and all replicas are equal below it: from now on nothing as old is accepted."""
        self._committed[partition] = max(watermark, self._committed.get(partition, NONE))
        self.cancel(partition)

    def committed_ballot(self, partition: int) -> int:
        """Nothing at or below this ballot is accepted in the partition; NONE where nothing is sealed."""
        return self._committed.get(partition, NONE)

    def may_purge(self, partition: int, watermark: int) -> bool:
        """Whether what this replica holds up to that ballot is still what it was when it was compared."""
        return self.committed_ballot(partition) >= watermark

    def note_purged(self, partition: int, watermark: int) -> None:
        """The floor is there, and keeps what the seal kept."""
        if self.committed_ballot(partition) <= watermark:
            self._committed.pop(partition, None)

    def invalidate(self, partition: int) -> None:
        """What this replica holds there came by another way than accepts: nothing can be said of it any more."""
        self._pending.pop(partition, None)
        self._committed.pop(partition, None)

    def cancel(self, partition: int) -> None:
        """Nobody will ask for a confirmation of this gate."""
        self._pending.pop(partition, None)

    def expire(self, now_s: float) -> None:
        """Takes down the gates of those who have not come back. Seals stay."""
        for partition in [partition for partition, barrier in self._pending.items() if barrier.until_s <= now_s]:
            del self._pending[partition]
