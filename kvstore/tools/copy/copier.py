"""Compares the source and the target of a copy in key order, and writes the differences.

Keys that are already equal are skipped, so an interrupted copy is resumed by running it again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError
from kvstore.tools.copy.backup_source import CopySource
from kvstore.tools.copy.checkpoint import CopyCheckpoint
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import KeyPair, Pages, merge_listings
from kvstore.tools.copy.policies import PolicyCopier
from kvstore.tools.copy.report import CopyReport, Differences, is_too_large

CONCURRENT_BATCHES = 3
"""How many batches of keys a copy sends at once.

This keeps both stores busy, and leaves capacity for applications.
"""


async def walk(source: Pages, target: Pages, phase: str, report: CopyReport) -> AsyncIterator[list[KeyPair]]:
    """Yield the state of every key in both the source and the target of a copy, in chunks.

    The source's keys are counted in `report.checked`, and progress is reported under the label `phase`.
    """
    report.checked = 0
    async for pairs in merge_listings(source, target):
        report.checked += sum(pair.wanted is not None for pair in pairs)
        yield pairs
        report.advance(phase, report.checked)
    report.keys = report.checked


async def check(source: CopySource, target: CopySource, report: CopyReport) -> None:
    """Compare the source with the target and record the differences in the report. Nothing is written."""
    async for pairs in walk(source.pages(), target.pages(), "checking", report):
        report.different.add(pairs)


class Copier:
    """Copies the keys of a store or a backup into a target store.

    Its methods raise KvstoreError, and pass on the errors of the source and the checkpoint.
    """

    def __init__(
        self,
        source: CopySource,
        target: StoreEndpoint,
        checkpoint: CopyCheckpoint,
        report: CopyReport,
        *,
        deletes: bool,
        policies: PolicyCopier | None = None,
    ) -> None:
        self.source = source
        self.target = target
        self.checkpoint = checkpoint
        self.report = report
        self.deletes = deletes
        """Whether all keys that exist only in the target are deleted."""
        self.policies = policies
        self._recorded_equal_keys = False
        """Whether the checkpoint file already lists the keys that were equal in source and target from the start."""

    async def run(self) -> None:
        """Copy the keys that differ between source and target, and then compare all keys again.

        The second pass copies any new differences too. If it found some, a third pass only reports those that remain. A
        pass that finds no difference is the last one. The policies follow the keys.
        """
        if await self.copy() and await self._run_pass("checking"):
            async for pairs in self.differing("checking again"):
                self.report.different.add(pairs)
        if self.policies:
            await self.policies.copy()

    async def copy(self) -> int:
        """Copy every key that differs between source and target once, and return the number written or deleted.

        The source's keys are counted concurrently, for the progress display.
        """

        async def count() -> None:
            with suppress(KvstoreError):  # The copy pass reports any lasting error.
                self.report.keys = await self.source.count()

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
        """Compare source and target, and yield chunks of the keys to write to or delete from the target."""
        report = self.report
        kept = Differences()
        async for pairs in walk(self.source.pages(), self.target.pages(), phase, report):
            if not self._recorded_equal_keys:
                self.checkpoint.record(pair.wanted for pair in pairs if pair.wanted and not pair.difference)
            unwanted = [] if self.deletes else [pair.found for pair in pairs if pair.found and not pair.wanted]
            target_only = {item.key for item in unwanted} - self.checkpoint.recorded_keys(unwanted)
            kept.add([pair for pair in pairs if pair.key in target_only])
            differing = (pair for pair in pairs if pair.difference and pair.key not in target_only)
            yield [pair for pair in differing if pair.key not in report.refused]
        report.kept = kept
        self._recorded_equal_keys = True

    async def write(self, pairs: Sequence[KeyPair]) -> None:
        """Write or delete each key so that the target matches the source, and count the results in the report."""
        self.checkpoint.record(pair.wanted for pair in pairs if pair.wanted)
        refused = await self.target.write(pairs)
        if self.policies and any(map(is_too_large, refused.values())):
            await self.policies.raise_limits()
            refused = await self.target.write([pair for pair in pairs if pair.key in refused])
        for pair in pairs:
            if pair.key in refused:
                self.report.record_refusal(pair.key, refused[pair.key])
            elif pair.wanted:
                self.report.written += 1
            else:
                self.report.deleted += 1
