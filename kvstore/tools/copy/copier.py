"""Copier: goes through source and target side by side, and writes what differs. So to resume is to begin again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Protocol

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError
from kvstore.tools.copy.checkpoint import Ledger
from kvstore.tools.copy.endpoint import Side
from kvstore.tools.copy.pairs import Pages, Pair, side_by_side
from kvstore.tools.copy.report import Differences, Report

BATCHES_AT_ONCE = 3
"""Keeps both sides busy, and leaves room for applications."""


class Listed(Protocol):
    """A store or a backup."""

    def pages(self) -> Pages:
        """All that it has."""
        ...

    async def count(self) -> int:
        """About how many keys that is."""
        ...


async def walk(source: Listed, target: Listed, doing: str, report: Report) -> AsyncIterator[list[Pair]]:
    """All keys, while it shows how far it is."""
    done = 0
    async for pairs in side_by_side(source.pages(), target.pages()):
        yield pairs
        done += sum(pair.wanted is not None for pair in pairs)
        report.advance(doing, done)
    report.keys = done


async def check(source: Listed, target: Listed, report: Report) -> None:
    """Compares, and writes nothing."""
    async for pairs in walk(source, target, "checking", report):
        report.different.add(pairs)
    report.checked = report.keys or 0


class Copier:
    """All of it raises KvstoreError, and what the source and the ledger do."""

    def __init__(self, source: Listed, target: Side, ledger: Ledger, report: Report, *, deletes: bool) -> None:
        """deletes: whether the target's own keys go."""
        self._source = source
        self._ledger = ledger
        self._deletes = deletes
        self.target = target
        self.report = report
        self._has_noted = False
        """Whether the ledger has, too, what the target had of the source before."""

    async def run(self) -> None:
        """Until a pass finds nothing to do. What still differs in the third is reported."""
        if await self.copy() and await self._pass("checking"):
            async for pairs in self.differing("checking again"):
                self.report.different.add(pairs)

    async def copy(self) -> int:
        """The first pass, beside which the source is counted. How many keys differed."""

        async def count() -> None:
            with suppress(KvstoreError):  # the pass will tell
                self.report.keys = await self._source.count()

        counting = Tasks()
        counting.spawn(count(), "count the source")
        try:
            await self._pass("copying")
        finally:
            await counting.cancel_all()
        return self.report.written + self.report.deleted

    async def _pass(self, doing: str) -> int:
        chunks = self.differing(doing)
        turn = asyncio.Lock()
        found = Differences()

        async def work(_: int) -> None:
            while True:
                async with turn:
                    pairs = await anext(chunks, None)
                if pairs is None:
                    return
                found.add(pairs)
                await self.write(pairs)

        await for_each_concurrently(range(BATCHES_AT_ONCE), work, BATCHES_AT_ONCE)
        return found.count

    async def differing(self, doing: str) -> AsyncIterator[list[Pair]]:
        """Of each chunk, what is to be written or deleted."""
        report = self.report
        kept = Differences()
        report.checked = 0
        async for pairs in walk(self._source, self.target, doing, report):
            report.checked += sum(pair.wanted is not None for pair in pairs)
            if not self._has_noted:
                self._ledger.note(pair.wanted for pair in pairs if pair.wanted and not pair.difference)
            unwanted = [] if self._deletes else [pair.found for pair in pairs if pair.found and not pair.wanted]
            own = {item.key for item in unwanted} - self._ledger.among(unwanted)
            kept.add([pair for pair in pairs if pair.key in own])
            yield [pair for pair in pairs if pair.difference and pair.key not in own and pair.key not in report.refused]
        report.kept = kept
        self._has_noted = True

    async def write(self, pairs: Sequence[Pair]) -> None:
        """Makes them in the target as they are wanted."""
        self._ledger.note(pair.wanted for pair in pairs if pair.wanted)
        refused = await self.target.write(pairs)
        for pair in pairs:
            if pair.key in refused:
                self.report.refuse(pair.key, refused[pair.key])
            elif pair.wanted:
                self.report.written += 1
            else:
                self.report.deleted += 1
