"""Pace: how fast partitions move. No faster than is set, and where applications are at work, in small steps and slowly.

Time that a step has spent waiting counts as rest: a busy cluster must not stall the change that would relieve it.
"""

from __future__ import annotations

import asyncio

from kvstore.cluster.runtime.clock import Clock

BYTES_PER_S = 32 << 20
"""What one node takes in, unless it is set."""
BUSY_ROWS_PER_S = 2_400
"""While applications ask, for all who work on one replica set: about a quarter of a core. More bytes a second than
BYTES_PER_S raise it alike."""
STEP_ROWS = 1_000
BUSY_STEP_ROWS = 32
"""A step holds up the loops and disks that take part, the smaller one for about as long as a write takes."""
BUSY_S = 1.0
"""How long after the last request applications count as being at work."""


class Throttle:
    """One node's."""

    def __init__(self, clock: Clock, bytes_per_s: int) -> None:
        self._now_s = clock.monotonic_s
        self.bytes_per_s = bytes_per_s
        self.requests = 0
        """Counted by the node: the messages by which applications read and write."""
        self._requests_seen = 0
        self._busy_until_s = float("-inf")
        self._step_started_s = self._now_s()
        self._step_duration_s = 0.0
        self.share = 1.0
        """This node's of the rows: less where others stream from the same replicas, or drop rows beside it."""

    @property
    def _rows_per_s(self) -> float:
        return BUSY_ROWS_PER_S * self.share * max(1, self.bytes_per_s / BYTES_PER_S)

    @property
    def _is_busy(self) -> bool:
        if self.requests != self._requests_seen:
            self._requests_seen, self._busy_until_s = self.requests, self._now_s() + BUSY_S
        return self._now_s() < self._busy_until_s

    def begin_step(self) -> int:
        """A step begins; how many rows it may have. Where everything takes long, a larger one is not felt more."""
        self._step_started_s = self._now_s()
        rows = max(BUSY_STEP_ROWS, int(self._step_duration_s * self._rows_per_s / 2)) if self._is_busy else STEP_ROWS
        return min(rows, STEP_ROWS)

    async def end_step(self, rows: int, size_bytes: int = 0) -> None:
        """The step has ended, and done so much."""
        took_s = self._now_s() - self._step_started_s
        self._step_duration_s = min(took_s, 1.5 * self._step_duration_s + 0.001)  # one slow step says little
        due_s = max(size_bytes / self.bytes_per_s, rows / self._rows_per_s if self._is_busy else 0)
        await asyncio.sleep(max(due_s - took_s, 0))
