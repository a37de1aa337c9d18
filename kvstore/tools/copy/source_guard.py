"""Stops a copy before it writes if its source was replaced, or has gone back to an earlier state.

After each read of the source, and before the result is used, the guard checks that the source continues from the
recorded position. If the read showed new writes, the guard also records a new position. So the target never holds a
write that the source could lose unnoticed.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from kvstore.api.bodies.copy_state import Lineage, Mark, TokenMark
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.tools.copy.checkpoint import CopyCheckpoint
from kvstore.tools.copy.copy_back import find_refill
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.policies import PolicyCopier
from kvstore.tools.copy.position import Position, Verdict, choose_samples, judge, moved_to, position_of
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.copy.source_records import VERSION, SourceRecord, SourceRecords

ONCE = "once"
"""The value of --accept-source if it is given without one."""
ALWAYS = "always"
_MARK_UNCONFIRMED = (
    "Source unavailable: FROM did not confirm the mark with which this copy records its position. "
    "No key in FROM was changed. Check that FROM is up and has a quorum."
)
_PROBLEMS = {
    Verdict.REPLACED: "is not the store that TO was copied from, or has lost its data",
    Verdict.REWOUND: "has gone back to an earlier state",
    Verdict.UNPROVEN: "lacked data that TO had received from it when this copy last stopped",
}


class SourceChanged(Exception):
    """The source does not continue from the position that the copy has reached. Nothing was copied from it."""

    def __init__(self, problem: str, record: SourceRecord, *, is_promoted: bool) -> None:
        """`problem` completes a sentence whose subject is the source."""
        super().__init__(problem)
        self.record = record
        self.is_promoted = is_promoted


class SourceGuard:
    """Guards the reads of one copy. Its methods raise SourceChanged and KvstoreError."""

    def __init__(
        self,
        source: StoreEndpoint,
        addresses: Sequence[str],
        records: SourceRecords,
        report: CopyReport,
        *,
        reads_file_once: bool = False,
    ) -> None:
        """Prepare to guard `source`, which has these `addresses`. `records` are those of the copy's target.

        A file that is read once gets no mark. Scripts rebuild such files, so any file that has keys is accepted.
        """
        self._reads_file_once = reads_file_once
        self._is_promoted = False
        self._source = source
        self._addresses = addresses
        self._records = records
        self._report = report
        self._record = SourceRecord(
            VERSION, addresses, Position(Mark(secrets.token_hex(8))), _new_accept_id(), is_filling=True
        )
        self._samples: dict[str, str] = {}
        self._reads_with_news = 0
        """The number of reads that have shown new writes."""
        self._recorded_reads = 0
        """How many of those reads the recorded position covers."""
        self._lock = asyncio.Lock()
        self._checks_begun = 0
        self._last_passed_check = 0
        self.check_access: Callable[[], Awaitable[None]] = _no_check
        """Raises if the source may have hidden keys from a read."""

    async def identify(
        self,
        accepted: str | None,
        checkpoint: CopyCheckpoint,
        *,
        is_lasting: bool,
        policies: PolicyCopier | None = None,
    ) -> None:
        """Check the source against the record of an earlier run. `accepted` is the value of --accept-source."""
        lineage = await self._source.retry(self._source.copy_state.lineage)
        records = await self._records.load()
        known = next((record for record in records if record.is_about(self._addresses, lineage.cluster_id)), None)
        self._record = record = replace(known or self._record, addresses=self._addresses)
        is_accepted = accepted in (ALWAYS, record.accept_id) or (accepted == ONCE and not record.had_bare_flag)
        self._is_promoted = bool(lineage.promotion and lineage.promotion.is_promoted)
        unread = replace(record, position=Position(Mark(record.copy_id)), is_filling=True)
        try:
            if known is None and not checkpoint.is_empty and await self._is_only_source_empty():
                await self._stop("is empty, although an unfinished copy has read keys from it", needs_proof=True)
            if self._reads_file_once and not await self._has_no_keys_left():
                if (
                    await self._source.retry(partial(judge, self._source, lineage, record.position))
                    is not Verdict.CONTINUES
                ):
                    self._record = unread
            else:
                await self._recognise(lineage, policies)
        except SourceChanged:
            if not is_accepted:
                raise
            self._report.print_line("accepting FROM as the source, although it has changed since the last run")
            self._record = unread
            checkpoint.clear()
        self._record = replace(
            self._record,
            accept_id=_new_accept_id() if accepted else record.accept_id,
            is_lasting=is_lasting or record.is_lasting,
            needs_proof=False,
            lacks_policies=False,
            had_bare_flag=accepted == ONCE,
        )
        self._samples = self._record.position.samples
        self._record = replace(self._record, position=await self._source.retry(self._next_position))

    async def _recognise(self, lineage: Lineage, policies: PolicyCopier | None) -> None:
        """Raise SourceChanged unless the source continues from the record, or was filled from the target since."""
        verify = partial(self._source.retry, partial(self._verify, lineage))
        try:
            await verify()
        except SourceChanged:
            own_records = SourceRecords(self._source, self._addresses, self._report.print_line)
            if (refill := await find_refill(own_records, self._record)) is None:
                raise
            self._record = self._record.after(refill)
            await verify()
        if policies and self._record.lacks_policies and any(change.found for change in await policies.pending()):
            await self._stop("has got the keys of TO back, but not its policies", needs_proof=False)

    async def _has_no_keys_left(self) -> bool:
        """Return True if the source is empty, although an earlier run has marked it or has read keys from it."""
        position = self._record.position
        return bool(position.mark.number or position.samples) and not await self._source.sample_keys()

    async def _is_only_source_empty(self) -> bool:
        """Look for the one sign of a new source that a copy without a source record can find."""
        return not await self._source.sample_keys() and bool(await self._records.store.sample_keys())

    async def is_other_store(self, node: StoreEndpoint) -> bool:
        """Return True if one of the source's addresses leads to another store than the one that identify() found."""
        await node.ping()
        verdict = await judge(node, await node.copy_state.lineage(), self._record.position)
        return verdict in (Verdict.REPLACED, Verdict.REWOUND)

    async def start(self) -> None:
        """Record the source that identify() found, and check every read from now on."""
        await self._save(self._record)
        if not (self._record.position.is_marked or self._reads_file_once):
            self._report.print_line(
                "FROM cannot store a mark, so this copy may not notice if FROM goes back to an earlier state"
            )
        self._source.after_read = self._after_read

    async def check(self) -> None:
        """Check the source once, without retries. Concurrent calls share a check that begins after each of them."""
        await self.check_access()
        begun = self._checks_begun
        async with self._lock:
            if self._last_passed_check > begun:
                return
            self._checks_begun += 1
            reads = self._reads_with_news
            position = await (self._next_position() if reads > self._recorded_reads else self._same_position())
            if position != self._record.position:
                await self._save(replace(self._record, position=position))
            self._recorded_reads = reads
            self._last_passed_check = self._checks_begun

    async def check_while_idle(self) -> None:
        with suppress(KvstoreError):  # An idle copy waits for a store that is down.
            await self.check()

    async def record_progress(self, *, is_filling: bool) -> None:
        """Record whether the target still lacks keys. When a copy starts over, the whole record is written again."""
        async with self._lock:
            if is_filling:
                self._records.use_store_again()
            if is_filling or self._record.is_filling:
                await self._save(replace(self._record, is_filling=is_filling))

    async def finish(self) -> None:
        """Forget the source after a complete copy, unless the copy is of a kind that runs again."""
        if not self._record.is_lasting:
            await self._records.remove(self._record)

    async def _after_read(self, versions: Iterable[tuple[str, str]], are_changes: bool) -> None:
        samples = choose_samples(self._samples, versions)
        self._reads_with_news += are_changes or samples != self._samples
        self._samples = samples
        await self.check()

    async def _same_position(self) -> Position:
        """Check the source without writing to it, and return the recorded position with the source's current nodes."""
        lineage = await self._source.copy_state.lineage()
        await self._verify(lineage)
        if _has_lost(lineage, self._record.position.mark):
            return await self._next_position()
        return await moved_to(self._source, lineage, self._record.position)

    async def _next_position(self) -> Position:
        """Check the source, add a mark to it if possible, and return its current position."""
        samples = self._samples
        previous = self._record.position
        lineage = await self._marked_lineage(None if self._reads_file_once else previous.mark, previous.token_mark)
        await self._verify(lineage)
        if _has_lost(lineage, previous.mark):  # Someone has deleted all keys of etcd.
            previous = Position(Mark(previous.mark.copy_id))
            lineage = await self._marked_lineage(previous.mark)
            await self._verify(replace(lineage, marks=None))
        if self._reads_file_once:  # The marks that the file has may be older than the record.
            lineage = replace(lineage, marks=None)
        return await position_of(self._source, lineage, previous, samples)

    async def _marked_lineage(self, mark_after: Mark | None, token_mark: TokenMark | None = None) -> Lineage:
        try:
            return await self._source.copy_state.lineage(mark_after, token_mark)
        except OutcomeUnknown as error:  # The usual message would suggest that a write to the user's keys is in doubt.
            raise OutcomeUnknown(_MARK_UNCONFIRMED, code=error.code, status=error.status) from error

    async def _verify(self, lineage: Lineage) -> None:
        verdict = await judge(self._source, lineage, self._record.position)
        if verdict is not Verdict.CONTINUES and (verdict is not Verdict.UNPROVEN or self._record.needs_proof):
            await self._stop(_PROBLEMS[verdict], needs_proof=verdict is Verdict.REWOUND)

    async def _stop(self, problem: str, *, needs_proof: bool) -> None:
        if needs_proof and not self._record.needs_proof:
            with suppress(KvstoreError):
                await self._save(replace(self._record, needs_proof=True))
        raise SourceChanged(problem, self._record, is_promoted=self._is_promoted)

    async def _save(self, record: SourceRecord) -> None:
        record = replace(record, serial=record.serial + 1)
        await self._records.save(record)
        self._record = record


async def _no_check() -> None:
    pass


def _has_lost(lineage: Lineage, mark: Mark) -> bool:
    return lineage.marks is not None and not lineage.marks.contains(mark)


def _new_accept_id() -> str:
    return secrets.token_hex(4)
