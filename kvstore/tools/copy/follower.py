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
from kvstore.tools.copy.change_tracker import Changed
from kvstore.tools.copy.copier import BATCHES_AT_ONCE, Copier
from kvstore.tools.copy.endpoint import Side
from kvstore.tools.copy.pairs import CHUNK_BYTES, Pair

KEYS_MIN = 2
KEYS_MAX = 500
"""That are read at once: as many as their values allow."""
REST_S = 0.05
CLOSE_S = 2.0
"""No further behind than this, it has caught up."""
GRACE_S = 1.0
"""So long a check may go on while applications wait."""


class Follower:
    """Raises what a Copier does."""

    def __init__(self, source: Side, copier: Copier) -> None:
        self._source = source
        self._copier = copier
        self._report = copier.report
        self._changed = Changed(source)
        self._at_once = KEYS_MIN
        self._told_s = inf
        self.has_caught_up = False

    def finish(self) -> None:
        """run() returns once the target has all that the source has acknowledged by now."""
        self._told_s = monotonic()

    async def run(self) -> None:
        """Copies, checks, and follows."""
        async with self._changed as changed:
            if await self._copier.copy():
                await self._compare()
            while self._told_s == inf:
                await (self._compare() if changed.has_gap else self._follow())
            await changed.drain()
            if changed.has_gap:
                await self._compare()
            await self._bring(changed.take())

    async def _follow(self) -> None:
        report = self._report
        began_s = monotonic()
        await self._bring(self._changed.take())
        behind_s = monotonic() - began_s
        if not self.has_caught_up and behind_s < CLOSE_S and not self._changed.has_gap:
            self.has_caught_up = True
            if kept := report.kept.count:  # now, for after the switch it is too late to copy again
                report.say(f"{kept:,} keys that only the target has are left alone; --delete removes them")
            but = f", but for {len(report.refused):,} refused keys" if report.refused else ""
            report.say(f"caught up{but}; following. To switch: stop the writers, then press Ctrl-C or send SIGTERM")
        report.show(f"following: {report.written:,} written, {report.deleted:,} deleted", 0, None)
        await asyncio.sleep(REST_S)

    async def _compare(self) -> None:
        """All keys, and it follows meanwhile. Only after a gap does the result depend on it."""
        is_needed = self._changed.has_gap
        self._changed.has_gap = False
        if is_needed:
            self.has_caught_up = False
            self._report.say("the source can't tell all that has changed; comparing every key")
            self._report.refused.clear()
        async for pairs in self._copier.differing("checking"):
            await self._bring(self._changed.take() | {pair.key for pair in pairs})
            if not is_needed and monotonic() > self._told_s + GRACE_S:
                self._report.say(f"the check ends after {self._report.checked:,} keys, to keep the pause short")
                return

    async def _bring(self, keys: set[str]) -> None:
        def parts() -> Iterator[list[str]]:
            while keys:
                yield [keys.pop() for _ in range(min(len(keys), self._at_once))]

        async def bring(some: list[str]) -> None:
            keys.update(set(some) - await self._bring_some(some))

        while keys:
            await for_each_concurrently(parts(), bring, BATCHES_AT_ONCE)

    async def _bring_some(self, keys: list[str]) -> set[str]:
        """Those that it had room for."""
        found = await self._copier.target.read(keys)
        pairs = [Pair(key, wanted, found[key]) for key, wanted in (await self._source.read([*found])).items()]
        size = sum(item.size for pair in pairs for item in (pair.wanted, pair.found) if item)
        self._at_once = max(KEYS_MIN, min(4 * self._at_once, KEYS_MAX, 2 * CHUNK_BYTES * len(pairs) // (size + 1)))
        for pair in pairs:
            self._report.refused.pop(pair.key, None)
        # A time to live may have been renewed by less than counts as a difference.
        await self._copier.write([one for one in pairs if one.difference or one.has_ttl])
        return {pair.key for pair in pairs}
