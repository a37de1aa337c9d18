"""Follower: keeps the target like the source, until it is told to finish.

An event only names a key; what is written is read from the source after it. And no key is under way twice at a time.
So events may come late or again, and an older value never replaces a newer one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from math import inf
from time import monotonic

from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.tools.copy.change_tracker import ChangeTracker
from kvstore.tools.copy.copier import CONCURRENT_BATCHES, Copier
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import CHUNK_BYTES, KeyPair

KEYS_MIN = 2
KEYS_MAX = 500
"""That are read at once: as many as their values allow."""
POLL_INTERVAL_S = 0.05
CAUGHT_UP_S = 2.0
"""No further behind than this, it has caught up."""
GRACE_S = 1.0
"""So long a check may go on while applications wait."""


class Follower:
    """Raises what a Copier does."""

    def __init__(self, source: StoreEndpoint, copier: Copier) -> None:
        self._source = source
        self._copier = copier
        self._report = copier.report
        self._changes = ChangeTracker(source)
        self._batch_size = KEYS_MIN
        self._finish_requested_s = inf
        self.has_caught_up = False

    def finish(self) -> None:
        """run() returns once the target has all that the source has acknowledged by now."""
        self._finish_requested_s = monotonic()

    async def run(self) -> None:
        """Copies, checks, and follows."""
        async with self._changes as changes:
            if await self._copier.copy():
                await self._compare()
            while self._finish_requested_s == inf:
                await (self._compare() if changes.has_gap else self._follow())
            await changes.drain()
            if changes.has_gap:
                await self._compare()
            await self._sync_keys(changes.take())

    async def _follow(self) -> None:
        report = self._report
        began_s = monotonic()
        await self._sync_keys(self._changes.take())
        behind_s = monotonic() - began_s
        if not self.has_caught_up and behind_s < CAUGHT_UP_S and not self._changes.has_gap:
            self.has_caught_up = True
            if kept := report.kept.count:  # now, for after the switch it is too late to copy again
                report.print_line(f"{kept:,} keys that only the target has are left alone; --delete removes them")
            exception = f", but for {len(report.refused):,} refused keys" if report.refused else ""
            report.print_line(
                f"caught up{exception}; following. To switch: stop the writers, then press Ctrl-C or send SIGTERM"
            )
        report.show(f"following: {report.written:,} written, {report.deleted:,} deleted", 0, None)
        await asyncio.sleep(POLL_INTERVAL_S)

    async def _compare(self) -> None:
        """All keys, and it follows meanwhile. Only after a gap does the result depend on it."""
        is_needed = self._changes.has_gap
        self._changes.has_gap = False
        if is_needed:
            self.has_caught_up = False
            self._report.print_line("the source can't tell all that has changed; comparing every key")
            self._report.refused.clear()
        async for pairs in self._copier.differing("checking"):
            await self._sync_keys(self._changes.take() | {pair.key for pair in pairs})
            if not is_needed and monotonic() > self._finish_requested_s + GRACE_S:
                self._report.print_line(f"the check ends after {self._report.checked:,} keys, to keep the pause short")
                return

    async def _sync_keys(self, keys: set[str]) -> None:
        def parts() -> Iterator[list[str]]:
            while keys:
                yield [keys.pop() for _ in range(min(len(keys), self._batch_size))]

        async def sync(batch: list[str]) -> None:
            keys.update(set(batch) - await self._sync_batch(batch))

        while keys:
            await for_each_concurrently(parts(), sync, CONCURRENT_BATCHES)

    async def _sync_batch(self, keys: list[str]) -> set[str]:
        """Those that it had room for."""
        found = await self._copier.target.read(keys)
        pairs = [KeyPair(key, wanted, found[key]) for key, wanted in (await self._source.read([*found])).items()]
        size = sum(item.size for pair in pairs for item in (pair.wanted, pair.found) if item)
        self._batch_size = max(
            KEYS_MIN, min(4 * self._batch_size, KEYS_MAX, 2 * CHUNK_BYTES * len(pairs) // (size + 1))
        )
        for pair in pairs:
            self._report.refused.pop(pair.key, None)
        # A time to live may have been renewed by less than counts as a difference.
        await self._copier.write([pair for pair in pairs if pair.difference or pair.has_ttl])
        return {pair.key for pair in pairs}
