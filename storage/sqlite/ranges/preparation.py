"""Computes the summaries of key ranges in the background after many of their keys were deleted or given a TTL.

Without a cached summary, the first listing behind a million dead keys would have to read all of them, which takes more
than a second. The work done here is at most a fixed multiple of the number of such writes.

A load of scattered keys with a TTL is summarized while it is still small. summary_updates.py then keeps the summaries
valid as the load goes on, and this module splits those that have grown too long.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from kvstore.storage.engine import StorageError
from kvstore.storage.ranges import END_OF_KEYS, UNLIMITED, KeyRange, RangeQuery
from kvstore.storage.sqlite.journals.flusher import JournalFlusher
from kvstore.storage.sqlite.ranges.pieces import Fetch, key_at
from kvstore.storage.sqlite.ranges.scanner import RangeScanner

KEYS_MIN = 4_096
"""Fewer deleted or expiring keys than this are cheap enough to read when a listing meets them."""
STEP_KEYS = 8_192
"""While neighbouring keys are being deleted, as by a prefix delete, they are summarized after this many writes."""
QUIET_S = 0.2
"""Scattered keys are summarized once no further key has been deleted or given a TTL for this long."""
ROWS_PER_KEY = 2
"""The most rows that are read for each key that was deleted or given a TTL."""
FLUSH_S = 5.0
"""How long other transactions may take to flush the journal for a summary. A forced flush would delay every write."""
GROWTH_FACTOR = 1.25
"""While scattered writes go on, their range is summarized again each time their number has grown by this factor."""
GROWN_ROWS_MAX = 32_768
"""A summary that writes have grown to this many rows is split. A listing that ends inside it must read its rows."""
REFRESHES_MAX = 16
"""The number of updated summaries that are read again in each pass of the scrub. That takes less time than the pass."""


@dataclass(slots=True)
class _Writes:
    """The number of keys that were deleted or given a TTL, and the lowest and the highest of them."""

    count: int = 0
    low: bytes = END_OF_KEYS
    high: bytes = b""

    def add(self, count: int, low: bytes, high: bytes) -> None:
        self.count += count
        self.low = min(self.low, low)
        self.high = max(self.high, high)

    @property
    def keys(self) -> KeyRange:
        return KeyRange(self.low, self.high + b"\0")


class SummaryPreparer:
    """Follows the committed writes, and caches the summaries of ranges that may have filled with dead keys."""

    def __init__(self, scanner: RangeScanner, fetch: Fetch, flusher: JournalFlusher) -> None:
        self._scanner = scanner
        self._fetch = fetch
        self._flusher = flusher
        self.slices = 1
        """The number of slices that the summaries need."""
        self._recent = _Writes()
        self._since_quiet = _Writes()
        self._next_scattered_count = 0.0
        """The number of writes since the last pause at which their whole range is summarized next."""
        self._task: asyncio.Task[None] | None = None

    def note(self, keys: list[bytes]) -> None:
        """Take note of keys that a commit has deleted or given a TTL. The list must not be empty."""
        low, high = min(keys), max(keys)
        for writes in (self._recent, self._since_quiet):
            writes.add(len(keys), low, high)
        if self._task is None and self._since_quiet.count >= KEYS_MIN:
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def refresh_updated(self) -> None:
        """Read the summaries again that have been updated for longest, so that none hides a lost row for ever."""
        for interval in self._scanner.cache.updated()[:REFRESHES_MAX]:
            with suppress(StorageError):  # The summary is gone, so a listing will meet the same error and report it.
                await self._scanner.refresh(self._fetch, interval)

    def stop(self) -> None:
        """Cancel the work in progress, because the engine is closing."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        with suppress(StorageError):  # A listing will meet the same error, and report it.
            while self._since_quiet.count >= KEYS_MIN:
                count_before = self._since_quiet.count
                await asyncio.sleep(QUIET_S)
                if self._since_quiet.count == count_before:
                    self._recent = _Writes()
                    if await self._summarize(self._since_quiet, stops_for_writes=True):
                        self._since_quiet = self._recent
                        self._recent = _Writes()
                        self._next_scattered_count = 0
                elif self._recent.count >= STEP_KEYS:
                    await self._summarize_during_writes()
        self._task = None

    async def _summarize_during_writes(self) -> None:
        """Summarize the range of the latest writes, or of all writes since the last pause, if they mostly fill it."""
        recent, self._recent = self._recent, _Writes()
        if await self._fills_its_range(recent):
            await self._summarize(recent)
        elif self._since_quiet.count >= self._next_scattered_count:
            self._next_scattered_count = GROWTH_FACTOR * self._since_quiet.count
            if await self._fills_its_range(self._since_quiet):
                await self._summarize(self._since_quiet, flushes_journal=False)
        for interval in self._scanner.cache.updated():
            if interval.piece is not None and interval.piece.block.scanned >= GROWN_ROWS_MAX:
                await self._scanner.refresh(self._fetch, interval)

    async def _fills_its_range(self, writes: _Writes) -> bool:
        return await key_at(self._fetch, writes.keys, ROWS_PER_KEY * writes.count) is None

    async def _summarize(
        self, writes: _Writes, *, stops_for_writes: bool = False, flushes_journal: bool = True
    ) -> bool:
        """Read a range as if all its TTLs had run out. The summaries then become usable when they really have.

        With `stops_for_writes`, give up and return False if the writes resume, so that the reads do not slow them.
        """
        if flushes_journal:
            await self._flusher.flush_gradually(FLUSH_S)
        keys = writes.keys
        rows_left = ROWS_PER_KEY * writes.count
        while rows_left > 0:
            if stops_for_writes and self._recent.count >= KEYS_MIN // 4:
                return False
            query = RangeQuery(
                keys, 0, 0, rows_left, slices=self.slices, dead_until_ms=UNLIMITED, live_after_ms=UNLIMITED
            )
            block = await self._scanner.read(self._fetch, query)
            if block.last is None:
                break
            rows_left -= block.scanned
            keys = keys.after(block.last)
        return True
