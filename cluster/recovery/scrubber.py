"""The scrubber, a background task that checks every stored row for corruption.

Corruption on disk goes unnoticed until the data is read. SQLite checks the structure of its pages, but not the bytes of
a value. And a row whose key is corrupt can no longer be looked up, so the key appears never to have existed. Reading
all rows finds both kinds of corruption.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.traffic import TrafficMeter
from kvstore.storage.engine import CorruptRow, StorageEngine, StorageError

STEP_ROWS = 250
"""The number of rows that the scrub reads in one batch."""
INDEX_STEP_ROWS = 64
"""One query of the search for lost rows at the end of a sweep costs about as much as checking this many rows."""
ROWS_PER_S = 5_000
"""The maximum number of rows that the scrubber checks per second on an idle node. This takes a tenth of a core."""
BUSY_ROWS_PER_S = 500
"""The maximum number of rows that the scrubber checks per second on a node that is busy with client requests.

A pass over a million rows then takes about 40 minutes.
"""
log = structlog.get_logger()


class Scrubber:
    """Checks all of this node's rows for corruption once per period, slowly enough not to affect requests.

    If a sweep of a large database takes longer than the period, the next sweep starts a tenth of a period after it
    ends.
    """

    def __init__(
        self,
        engine: StorageEngine,
        clock: Clock,
        traffic: TrafficMeter,
        *,
        period_s: float,
        on_corrupt: Callable[[list[CorruptRow]], Awaitable[None]],
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._traffic = traffic
        self._period_s = period_s
        self._on_corrupt = on_corrupt
        """Receives the corrupt rows, and is awaited before the sweep continues."""
        self.rows = 0
        """The number of rows that have been checked since this node started."""

    async def run(self) -> None:
        """Check all rows for corruption once per period, until cancelled."""
        while True:
            started_s = self._clock.monotonic_s()
            try:
                await self.sweep()
            except StorageError as error:
                log.error("Scrub failed to read the database; the next sweep will retry", error=str(error))
            except Exception:
                log.exception("Scrub failed; the next sweep will retry")
            await asyncio.sleep(max(self._period_s - (self._clock.monotonic_s() - started_s), self._period_s / 10))

    async def sweep(self) -> None:
        """Check every row for corruption once."""
        last: int | None = 0
        while last is not None:
            page = await self._engine.scrub(last, STEP_ROWS, partial(self._pause, INDEX_STEP_ROWS))
            self.rows += page.checked
            if page.corrupt:
                await self._on_corrupt(page.corrupt)
            last = page.last
            if last is not None:
                await self._pause(STEP_ROWS)

    async def _pause(self, rows: int) -> None:
        """Sleep for as long as the rate limit requires after checking this many rows."""
        await asyncio.sleep(rows / (ROWS_PER_S - self._traffic.load() * (ROWS_PER_S - BUSY_ROWS_PER_S)))
