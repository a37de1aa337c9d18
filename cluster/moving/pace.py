"""Pace: how fast partitions move. No faster than is set, and where applications are at work, they go first."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvstore.cluster.clock import Clock

BYTES_PER_S = 32 << 20
"""What one node takes in, unless it is set."""
REST = 2.0
"""Times as long as a step took, while applications ask: processors and disks are theirs two thirds of the time."""
REST_S_MAX = 0.5
"""A step that took longer has waited for somebody, and not worked."""
BUSY_S = 1.0
"""How long after the last request applications count as being at work."""


class Pace:
    """One node's."""

    def __init__(self, clock: Clock, bytes_per_s: int) -> None:
        self._now_s, self.bytes_per_s = clock.monotonic_s, bytes_per_s
        self.requests = 0
        """Counted by the node: the messages by which applications read and write."""
        self._seen, self._busy_until_s = 0, float("-inf")

    @property
    def is_busy(self) -> bool:
        """Whether applications are at work here."""
        if self.requests != self._seen:
            self._seen, self._busy_until_s = self.requests, self._now_s() + BUSY_S
        return self._now_s() < self._busy_until_s

    @asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """A piece of work, and the rest after it."""
        began_s = self._now_s()
        yield
        await asyncio.sleep(min((self._now_s() - began_s) * REST, REST_S_MAX) if self.is_busy else 0)

    async def carried(self, size_bytes: int) -> None:
        """So much was copied: waits for as long as that may take."""
        await asyncio.sleep(size_bytes / self.bytes_per_s)
