"""Copier: goes through source and target side by side, and writes what differs. So to resume is to begin again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Protocol

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError
from kvstore.tools.copy.checkpoint import CopyCheckpoint
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import KeyPair, Pages, merge_listings
from kvstore.tools.copy.report import CopyReport, Differences

CONCURRENT_BATCHES = 3
"""Keeps both sides busy, and leaves room for applications."""


class KeyListing(Protocol):
    """A store or a backup."""

    def pages(self) -> Pages:
        """All that it has."""
        ...

    async def count(self) -> int:
        """About how many keys that is."""
        ...


async def walk(source: KeyListing, target: KeyListing, phase: str, report: CopyReport) -> AsyncIterator[list[KeyPair]]:
    """All keys, while it shows how far it is."""
    done = 0
    async for pairs in merge_listings(source.pages(), target.pages()):
        yield pairs
        done += sum(pair.wanted is not None for pair in pairs)
        report.advance(phase, done)
    report.keys = done


async def check(source: KeyListing, target: KeyListing, report: CopyReport) -> None:
    """Compares, and writes nothing."""
    async for pairs in walk(source, target, "checking", report):
        report.different.add(pairs)
    report.checked = report.keys or 0


class Copier:
    """All of it raises KvstoreError, and what the source and the ledger do."""

    def __init__(
        self,
        source: KeyListing,
        target: StoreEndpoint,
        checkpoint: CopyCheckpoint,
        report: CopyReport,
        *,
        deletes: bool,
    ) -> None:
        """deletes: whether the target's own keys go."""
        self._source = source
        self._checkpoint = checkpoint
        self._deletes = deletes
        self.target = target
        self.report = report
        self._recorded_equal_keys = False
        """Whether the ledger has, too, what the target had of the source before."""

    async def run(self) -> None:
        """Until a pass finds nothing to do. What still differs in the third is reported."""
        if await self.copy() and await self._run_pass("checking"):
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
            await self._run_pass("copying")
        finally:
            await counting.cancel_all()
        return self.report.written + self.report.deleted

    async def _run_pass(self, phase: str) -> int:
        chunks = self.differing(phase)
        chunks_lock = asyncio.Lock()
        found = Differences()

        async def work(_: int) -> None:
            while True:
                async with chunks_lock:
                    pairs = await anext(chunks, None)
                if pairs is None:
                    return
                found.add(pairs)
                await self.write(pairs)

        await for_each_concurrently(range(CONCURRENT_BATCHES), work, CONCURRENT_BATCHES)
        return found.count

    async def differing(self, phase: str) -> AsyncIterator[list[KeyPair]]:
        """Of each chunk, what is to be written or deleted."""
        report = self.report
        kept = Differences()
        report.checked = 0
        async for pairs in walk(self._source, self.target, phase, report):
            report.checked += sum(pair.wanted is not None for pair in pairs)
            if not self._recorded_equal_keys:
                self._checkpoint.record(pair.wanted for pair in pairs if pair.wanted and not pair.difference)
            unwanted = [] if self._deletes else [pair.found for pair in pairs if pair.found and not pair.wanted]
            target_only = {item.key for item in unwanted} - self._checkpoint.recorded_keys(unwanted)
            kept.add([pair for pair in pairs if pair.key in target_only])
            yield [
                pair
                for pair in pairs
                if pair.difference and pair.key not in target_only and pair.key not in report.refused
            ]
        report.kept = kept
        self._recorded_equal_keys = True

    async def write(self, pairs: Sequence[KeyPair]) -> None:
        """Makes them in the target as they are wanted."""
        self._checkpoint.record(pair.wanted for pair in pairs if pair.wanted)
        refused = await self.target.write(pairs)
        for pair in pairs:
            if pair.key in refused:
                self.report.record_refusal(pair.key, refused[pair.key])
            elif pair.wanted:
                self.report.written += 1
            else:
                self.report.deleted += 1
