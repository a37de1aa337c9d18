"""Stops a copy before it writes if its source was replaced, or has gone back to an earlier state.

After each read of the source, and before the result is used, the guard checks that the source continues from the
recorded position. If the read showed new writes, the guard also records a new position. So the target never holds a
write that the source could lose unnoticed.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from kvstore.api.copy_state import Lineage, Mark
from kvstore.errors import KvstoreError
from kvstore.tools.copy.checkpoint import CopyCheckpoint, UnknownCheckpointVersion
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.position import Position, Verdict, choose_witnesses, judge, moved_to, position_of
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.copy.source_records import VERSION, SourceRecord, SourceRecords

ONCE = "once"
"""The value of --accept-source if it is given without one."""
ALWAYS = "always"
IDLE_CHECK_S = 5.0
"""How often an idle copy checks its source, which is often enough to learn of each node that is replaced."""
_PROBLEMS = {
    Verdict.REPLACED: "is not the store that TO was copied from, or has lost its data",
    Verdict.REWOUND: "has gone back to an earlier state",
    Verdict.UNPROVEN: "lacked data that TO had received from it when this copy last stopped",
}


class SourceChanged(Exception):
    """The source does not continue from the position that the copy has reached. Nothing was copied from it."""

    def __init__(self, problem: str, record: SourceRecord) -> None:
        super().__init__(
            f"Source changed: FROM {problem}. The copy stopped before it wrote anything from that store, and TO may "
            "hold the only copy of the lost data. To keep that data, copy it back to FROM first. To overwrite TO with "
            f"FROM as it is now, run the command again with --accept-source={record.accept_id}"
        )


class SourceGuard:
    """Guards the reads of one copy. Its methods raise SourceChanged and KvstoreError."""

    def __init__(
        self, source: StoreEndpoint, addresses: Sequence[str], records: SourceRecords, report: CopyReport
    ) -> None:
        """Prepare to guard `source`, which has these `addresses`. `records` are those of the copy's target."""
        self._source = source
        self._addresses = addresses
        self._records = records
        self._report = report
        self._record = SourceRecord(VERSION, addresses, Position(Mark(secrets.token_hex(8))), _new_accept_id())
        self._witnesses: dict[str, str] = {}
        self._reads_with_news = 0
        """The number of reads that have shown new writes."""
        self._recorded_reads = 0
        """How many of those reads the recorded position covers."""
        self._lock = asyncio.Lock()
        self._checks_begun = 0
        self._last_passed_check = 0

    async def identify(self, accepted: str | None, checkpoint: CopyCheckpoint, *, is_lasting: bool) -> None:
        """Check the source against the record of an earlier run. `accepted` is the value of --accept-source."""
        lineage = await self._source.retry(self._source.copy_state.lineage)
        records = await self._records.load()
        known = next((record for record in records if record.is_about(self._addresses, lineage.cluster_id)), None)
        self._record = record = replace(known or self._record, addresses=self._addresses)
        is_accepted = accepted in (ALWAYS, record.accept_id) or (accepted == ONCE and not record.had_bare_flag)
        try:
            if known is None and not checkpoint.is_empty and await self._is_only_source_empty():
                await self._stop("is empty, although an unfinished copy has read keys from it", needs_proof=True)
            await self._source.retry(partial(self._verify, lineage))
        except SourceChanged:
            if not is_accepted:
                raise
            self._report.print_line("accepting FROM as the source, although it has changed since the last run")
            self._record = replace(self._record, position=Position(Mark(record.copy_id)))
            checkpoint.clear()
        self._record = replace(
            self._record,
            accept_id=_new_accept_id() if accepted else record.accept_id,
            is_lasting=is_lasting or record.is_lasting,
            needs_proof=False,
            had_bare_flag=accepted == ONCE,
        )
        self._witnesses = self._record.position.witnesses
        self._record = replace(self._record, position=await self._source.retry(self._next_position))

    async def _is_only_source_empty(self) -> bool:
        """Look for the one sign of a new source that a copy by an older release, which has no record, can find."""
        return not await self._source.sample_keys() and bool(await self._records.store.sample_keys())

    async def is_other_store(self, node: StoreEndpoint) -> bool:
        """Return True if one of the source's addresses leads to another store than the one that identify() found."""
        await node.ping()
        verdict = await judge(node, await node.copy_state.lineage(), self._record.position)
        return verdict in (Verdict.REPLACED, Verdict.REWOUND)

    async def start(self) -> None:
        """Record the source that identify() found, and check every read from now on."""
        await self._save(self._record)
        if not self._record.position.is_marked:
            self._report.print_line(
                "FROM cannot store a mark, so this copy may not notice if FROM goes back to an earlier state"
            )
        self._source.after_read = self._after_read

    async def check(self) -> None:
        """Check the source once, without retries. Concurrent calls share a check that begins after each of them."""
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

    async def check_during(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, and check the source regularly until it ends, so that an idle copy notices a change too."""
        working = asyncio.ensure_future(work)
        checking = asyncio.ensure_future(self._check_forever())
        try:
            done, _ = await asyncio.wait([working, checking], return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            working.cancel()
            checking.cancel()
            await asyncio.gather(working, checking, return_exceptions=True)

    async def _check_forever(self) -> None:
        while True:
            await asyncio.sleep(IDLE_CHECK_S)
            with suppress(KvstoreError):  # An idle copy waits for a store that is down.
                await self.check()

    async def finish(self) -> None:
        """Forget the source after a complete copy, unless the copy is of a kind that runs again."""
        if not self._record.is_lasting:
            await self._records.remove(self._record)

    async def _after_read(self, versions: Iterable[tuple[str, str]], are_changes: bool) -> None:
        witnesses = choose_witnesses(self._witnesses, versions)
        self._reads_with_news += are_changes or witnesses != self._witnesses
        self._witnesses = witnesses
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
        state = self._source.copy_state
        witnesses = self._witnesses
        mark = self._record.position.mark
        lineage = await state.lineage(mark)
        await self._verify(lineage)
        if _has_lost(lineage, mark):  # Someone has deleted all keys of etcd.
            mark = Mark(mark.copy_id)
            lineage = await state.lineage(mark)
            await self._verify(replace(lineage, marks=None))
        return await position_of(self._source, lineage, mark, witnesses)

    async def _verify(self, lineage: Lineage) -> None:
        verdict = await judge(self._source, lineage, self._record.position)
        if verdict is not Verdict.CONTINUES and (verdict is not Verdict.UNPROVEN or self._record.needs_proof):
            await self._stop(_PROBLEMS[verdict], needs_proof=verdict is Verdict.REWOUND)

    async def _stop(self, problem: str, *, needs_proof: bool) -> None:
        if needs_proof and not self._record.needs_proof:
            with suppress(KvstoreError):
                await self._save(replace(self._record, needs_proof=True))
        raise SourceChanged(problem, self._record)

    async def _save(self, record: SourceRecord) -> None:
        record = replace(record, serial=record.serial + 1)
        await self._records.save(record)
        self._record = record


async def allow_reverse_copy(records: SourceRecords, target: StoreEndpoint, addresses: Sequence[str]) -> None:
    """Let a copy in the opposite direction continue from `target`, which now has all the keys of the source.

    `records` are those of the source, and `addresses` those of the target. This lets a standby follow a main store that
    was rebuilt from it. If this fails, that copy needs --accept-source.
    """
    with suppress(KvstoreError, UnknownCheckpointVersion):
        if not (known := await records.load()):
            return
        cluster_id = (await target.retry(target.copy_state.lineage)).cluster_id
        if record := next((record for record in known if record.is_about(addresses, cluster_id)), None):
            mark = Mark(record.copy_id)
            lineage = await target.retry(partial(target.copy_state.lineage, mark))
            position = await position_of(target, lineage, mark, choose_witnesses({}, await target.sample_keys()))
            await records.save(replace(record, position=position, needs_proof=False, serial=record.serial + 1))


def _has_lost(lineage: Lineage, mark: Mark) -> bool:
    return lineage.marks is not None and not lineage.marks.contains(mark)


def _new_accept_id() -> str:
    return secrets.token_hex(4)
