"""Compares the source and the target of a copy in key order, and writes the differences.

Keys that are already equal are skipped, so an interrupted copy is resumed by running it again.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError, QuotaExceeded
from kvstore.tools.bulk_writer import wait_for_freed_space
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
        self._refused_versions: dict[str, str] = {}
        """The source's version of each key in `report.refused`, so that retries do not make the checkpoint grow."""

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
        """Copy the keys that differ, and return their number. Those that meet a full quota are written last."""
        count, full_quotas = await self._copy_differing(phase, may_defer=True)
        if full_quotas:
            await wait_for_freed_space(full_quotas)
            await self._copy_differing(phase, may_defer=False)
        return count

    async def _copy_differing(self, phase: str, *, may_defer: bool) -> tuple[int, list[QuotaExceeded]]:
        """Return the number of differences, and an error for each quota under which keys were left out."""
        full_quotas: dict[str, QuotaExceeded] = {}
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
                full = tuple(full_quotas)
                pairs = [pair for pair in pairs if not pair.key.startswith(full) or pair.frees_space]
                deferred = await self.write(pairs, may_defer=may_defer)
                full_quotas.update({error.prefix or "": error for error in deferred.values()})

        await for_each_concurrently(range(CONCURRENT_BATCHES), work, CONCURRENT_BATCHES)
        return found.count, [*full_quotas.values()]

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

    async def write(self, pairs: Sequence[KeyPair], *, may_defer: bool = False) -> dict[str, QuotaExceeded]:
        """Write or delete each key so that the target matches the source, and count the results in the report.

        With `may_defer`, return the keys that a quota refuses for the first time, instead of reporting them.
        """
        report = self.report
        items = [pair.wanted for pair in pairs if pair.wanted]
        self.checkpoint.record(item for item in items if self._refused_versions.get(item.key) != item.version)
        refused = await self.target.write(pairs)
        if self.policies:
            await self._pass_copied_limits(self.policies, pairs, refused)
        deferred = {}
        for key, wanted, _ in pairs:
            if (error := refused.get(key)) is None:
                report.refused.pop(key, None)
                report.written += wanted is not None
                report.deleted += wanted is None
            elif may_defer and isinstance(error, QuotaExceeded) and key not in report.refused:
                deferred[key] = error
            else:
                report.record_refusal(key, error)
        if refused:
            versions = self._refused_versions | {item.key: item.version for item in items}
            self._refused_versions = {key: versions[key] for key in versions.keys() & report.refused.keys()}
        return deferred

    async def _pass_copied_limits(
        self, policies: PolicyCopier, pairs: Sequence[KeyPair], refused: dict[str, KvstoreError]
    ) -> None:
        """Retry the keys that a limit has refused, exempt from the policies of the source, and update `refused`.

        The source has accepted these values. It may be above its own limits, and its history differs from the target's.
        """

        def over_limit() -> list[KeyPair]:
            return [pair for pair in pairs if pair.key in refused and is_too_large(refused[pair.key])]

        async def retry(group: list[KeyPair], exempt_policies: tuple[bytes, ...] = ()) -> None:
            for pair in group:
                del refused[pair.key]
            refused.update(await self.target.write(group, exempt_policies))

        if not over_limit():
            return
        prefixes = await policies.copied_prefixes()
        groups: dict[tuple[bytes, ...], list[KeyPair]] = {}  # All prefixes together might not fit into a header.
        for pair in over_limit():
            if covering := tuple(filter(pair.key.encode().startswith, prefixes)):
                groups.setdefault(covering, []).append(pair)
        for covering, group in groups.items():
            await retry(group, covering)
        if remaining := over_limit():  # A proxy may have dropped the header with the exemption.
            await policies.raise_limits()
            await retry(remaining)
