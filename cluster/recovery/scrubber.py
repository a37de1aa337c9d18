"""X."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.engine import CorruptRow, StorageEngine, StorageError

STEP_ROWS = 250
ROWS_PER_S = 5_000
"""Rows that a sweep looks at, at a time and in a second."""
log = structlog.get_logger()


class Scrubber:
    """The sweeps over one node's rows: once a period, and slowly, so that requests don't feel it.

    A large database takes longer than a period, and the next sweep begins when one has ended.
    """

    def __init__(
        self,
        engine: StorageEngine,
        clock: Clock,
        period_s: float,
        on_corrupt: Callable[[list[CorruptRow]], Awaitable[None]],
    ) -> None:
        """on_rot is told of damaged rows, and awaited before the sweep goes on."""
        self._engine = engine
        self._clock = clock
        self._period_s = period_s
        self._on_corrupt = on_corrupt
        self.rows = 0
        """Rows looked at since the start."""

    async def run(self) -> None:
        """Sweeps, for ever."""
        while True:
            started_s = self._clock.monotonic_s()
            try:
                await self.sweep()
            except StorageError as error:
                log.error("the scrub could not read; it tries again with its next sweep", error=str(error))
            except Exception:
                log.exception("a scrub failed; it tries again with its next sweep")
            await asyncio.sleep(max(self._period_s - (self._clock.monotonic_s() - started_s), self._period_s / 10))

    async def sweep(self) -> None:
        """Looks at every row once."""
        last: int | None = 0
        while last is not None:
            page = await self._engine.scrub(last, STEP_ROWS)
            self.rows += page.checked
            if page.corrupt:
                await self._on_corrupt(page.corrupt)
            last = page.last
            if last is not None:
                await asyncio.sleep(STEP_ROWS / ROWS_PER_S)
