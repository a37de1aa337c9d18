"""The scrubber, a background task that checks every stored row for corruption.

Corruption on disk goes unnoticed until the data is read. SQLite checks the structure of its pages, but not the bytes of
a value. And a row whose key is corrupt can no longer be looked up, so the key appears never to have existed. Reading
all rows finds both kinds of corruption. Each sweep then compares the rows with the hash trees (replica/leaf_check.py).
Until the first sweep has ended, requests check the rows that they need (replica/leaf_trust.py).
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.runtime.traffic import TrafficMeter
from kvstore.storage.engine import CorruptRow, DiskReadFailed, StorageError

STEP_ROWS = 250
"""The number of rows that the scrub reads in one batch."""
INDEX_STEP_ROWS = 64
"""One query of the search for lost rows at the end of a sweep costs about as much as checking this many rows."""
ROWS_PER_S = 5_000
"""The maximum number of rows that the scrubber checks per second on an idle node. This takes a tenth of a core."""
BUSY_ROWS_PER_S = 500
"""The maximum number of rows that the scrubber checks per second on a node that is busy with client requests.

A pass over a million rows then takes about 55 minutes.
"""
COMPARISON_COST = 0.4
"""The cost of comparing a row with the hash trees, relative to that of checking it."""
STARTUP_SWEEP_BYTES_MAX = 8 << 20
"""A database up to this size is checked at full speed before the node serves, which takes up to two seconds.

That repairs damage before a request meets it.
"""
BLOCKED_POLL_S = 0.05
log = structlog.get_logger()


class Scrubber:
    """Checks all of this node's rows for corruption once per period, slowly enough not to affect requests.

    If a sweep of a large database takes longer than the period, the next sweep starts a tenth of a period after it
    ends.
    """

    def __init__(
        self,
        services: NodeServices,
        traffic: TrafficMeter,
        *,
        period_s: float,
        on_corrupt: Callable[[list[CorruptRow]], Awaitable[None]],
    ) -> None:
        self._services = services
        self._engine = services.engine
        self._clock = services.context.clock
        self._traffic = traffic
        self._trust = services.replica.trust
        self._period_s = period_s
        self._on_corrupt = on_corrupt
        """Receives the corrupt rows, and is awaited before the sweep continues."""
        self.on_marks: Callable[[bytes, bytes], None] = lambda key, marks: None
        """Receives each intact row that has marks of patches, so that their removal needs no scan of its own."""
        self.rows = 0
        """The number of rows that have been checked since this node started."""
        self.disk_error: str | None = None
        """The description of the failed read that ended the last sweep, or None if that sweep could read every row."""
        self._is_starting = False

    async def start(self) -> None:
        """Start the sweeps. If the database is small, wait for the first, unless that has to wait for disk space."""
        is_small = self._engine.disk_usage().database_bytes <= STARTUP_SWEEP_BYTES_MAX
        self._is_starting = is_small
        first = self._services.tasks.spawn(self._try_sweep(), "scrub for the first time")
        self._services.tasks.spawn(self._repeat(first), "scrub")
        while is_small and not first.done() and not self._services.commits.blocked_by:
            await asyncio.wait([first], timeout=BLOCKED_POLL_S)
        self._is_starting = False

    async def _repeat(self, sweep: Awaitable[None]) -> None:
        while True:
            started_s = self._clock.monotonic_s()
            await sweep
            left_s = 0.0 if self.disk_error else self._period_s - (self._clock.monotonic_s() - started_s)
            await asyncio.sleep(max(left_s, self._period_s / 10))
            sweep = self._try_sweep()

    async def _try_sweep(self) -> None:
        try:
            await self.sweep()
            self.disk_error = None
        except StorageError as error:
            self.disk_error = str(error) if isinstance(error, DiskReadFailed) else self.disk_error
            log.error("Scrub failed to read the database; the next sweep will retry", error=str(error))
        except Exception:
            log.exception("Scrub failed; the next sweep will retry")

    async def sweep(self) -> None:
        """Check every row for corruption once."""
        last: int | None = 0
        while last is not None:
            page = await self._engine.scrub(last, STEP_ROWS, partial(self._pause, INDEX_STEP_ROWS))
            self.rows += page.checked
            for key, marks in page.marks:
                self.on_marks(key, marks)
            if page.corrupt:
                await self._on_corrupt(page.corrupt)
            last = page.last
            if last is not None:
                await self._pause(STEP_ROWS)
        leaves = range(self._services.trees.leaf_count)
        await self._services.replica.restorer.leaves.verify(leaves, lambda rows: self._pause(rows * COMPARISON_COST))
        self._trust.trust_all()  # Whatever is damaged is now in quarantine or being recovered.

    async def _pause(self, rows: float) -> None:
        """Sleep for as long as the rate limit requires after checking this many rows."""
        if not (self._is_starting or self._trust.needs_scrub):
            await asyncio.sleep(rows / (ROWS_PER_S - self._traffic.load() * (ROWS_PER_S - BUSY_ROWS_PER_S)))
