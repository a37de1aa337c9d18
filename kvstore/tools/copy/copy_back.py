"""Lets a standby follow a main store again after that store was filled from it.

A copy back updates the record of the opposite copy, so that it points at a new mark in the main store. That record is
in the standby, which the copy back may only be able to read, so the new position also goes into the main store.
"""

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from kvstore.api.bodies.copy_state import Mark
from kvstore.errors import KvstoreError
from kvstore.tools.copy.checkpoint import UnknownCheckpointVersion
from kvstore.tools.copy.position import Position, Verdict, choose_samples, judge, position_of
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.copy.source_records import VERSION, Refill, SourceRecord, SourceRecords


async def allow_reverse_copy(
    source: SourceRecords, target: SourceRecords, report: CopyReport, *, may_write_source: bool
) -> None:
    """Let a copy in the opposite direction continue from the target, which now has all the keys of the source.

    If this fails, that copy needs --accept-source.
    """
    store = target.store
    with suppress(KvstoreError, UnknownCheckpointVersion):
        if not (known := await source.load()):
            return
        lineage = await store.retry(store.copy_state.lineage)
        record = next((record for record in known if record.is_about(target.addresses, lineage.cluster_id)), None)
        if record is None:
            return
        verdict = await store.retry(partial(judge, store, lineage, record.position))
        had_lost_data = verdict is not Verdict.CONTINUES and (verdict is not Verdict.UNPROVEN or record.needs_proof)
        if had_lost_data and report.kept.count and not record.is_filling:
            report.print_line(
                "TO has keys that FROM lacks, which may be deleted keys that came back; "
                "the copy from TO to FROM stays stopped until this copy has run with --delete"
            )
            return
        mark = Mark(record.copy_id)
        lineage = await store.retry(partial(store.copy_state.lineage, mark))
        position = await position_of(store, lineage, Position(mark), choose_samples({}, await store.sample_keys()))
        lacks_policies = report.policies is None and (had_lost_data or record.lacks_policies)
        refill = Refill(record.position_digest, position, lacks_policies)
        await target.save(SourceRecord(VERSION, [], Position(mark), "", refill=refill))
        if may_write_source:
            await source.save(replace(record.after(refill), serial=record.serial + 1))


async def find_refill(source: SourceRecords, record: SourceRecord) -> Refill | None:
    """Return what a copy back has left in the source for the copy that has stopped with `record`, if anything."""
    with suppress(KvstoreError, UnknownCheckpointVersion):
        for other in await source.load():
            if other.refill and other.refill.replaces == record.position_digest:
                return other.refill
    return None
