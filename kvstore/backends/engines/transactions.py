"""Runs operations on an engine with optimistic concurrency control.

A transaction reads the keys that it depends on, computes its writes locally, and commits them on the condition that
none of those keys has changed. After a conflict it starts again. An unconditional put or delete needs no read. See Kung
and Robinson, "On optimistic methods for concurrency control" (1981).
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.backends import local_ops
from kvstore.backends.engines import expiry, layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.engines.idempotency import IdempotencyRecord
from kvstore.backends.engines.layout import DELETED, FENCES, METADATA, NO_METADATA, RETIRED, ValueMetadata
from kvstore.backends.engines.leases import LeaseCache
from kvstore.backends.engines.reads import build_records
from kvstore.backends.local_ops import ValidatedOp, may_change
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import LockState
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import ConditionKind
from kvstore.storage.ballot import BALLOT_MAX, NONE, version_text
from kvstore.storage.record import Record
from kvstore.values import Value, Written

PENDING = BALLOT_MAX
"""A placeholder for the version of written values, which is not known until the commit returns its revision."""
CLOCK_STEP_MS = 2_000
"""If the estimate of the engine's clock changes by more than this during a write, expiry times are recomputed."""
_PENDING_TEXT = version_text(PENDING)
_ABSENT = Record(NONE, NONE, False, None)
Groups = Sequence[Sequence[ValidatedOp]]


def is_blind(edit: AtomicOperation) -> bool:
    """Return True for an unconditional put or delete, whose effect does not depend on the key's current value."""
    return not edit.reads and edit.fence is None


def _creates(edit: AtomicOperation) -> bool:
    is_put = isinstance(edit.action, SetAction) and edit.action.value is not None
    return is_put and edit.fence is None and edit.condition.kind == ConditionKind.IF_ABSENT


class OptimisticTransaction:
    """Commits one or more groups of operations to an engine in a single commit.

    Each group is applied completely or not at all, and no two groups share a key. A client transaction is one group. In
    a chunk of a batch, each operation is a group of its own.
    """

    def __init__(
        self, call: EngineCall, leases: LeaseCache, groups: Groups, level: Level, idempotency: IdempotencyRecord | None
    ) -> None:
        """Prepare a transaction.

        The consistency `level` applies only if all operations are plain reads. A transaction that may write is always
        strongly consistent.
        """
        self._call = call
        self._leases = leases
        self._groups = groups
        steps = [step for group in groups for step in group]
        may_write = any(may_change(step.edit) for step in steps)
        self._level = Level.STRONG if may_write else level
        self._idempotency = idempotency if may_write else None
        self._read_keys = {key for key, edit, _ in steps if not is_blind(edit)}
        self._fenced_keys = {key for key, edit, _ in steps if edit.fence}
        self._locks = {edit.fence.lock for _, edit, _ in steps if edit.fence}
        self._only_creates = len(groups) > 1 and all(_creates(step.edit) for step in steps)
        """True for a batch that only creates keys, such as a batch of `kvstore copy`.

        The first attempt then skips the read and assumes that the keys are absent. The commit fails if one exists.
        """
        self._cells: dict[bytes, Cell] = {}
        self._records: dict[bytes, Record] = {}

    async def run(self) -> list[Any]:
        """Run the transaction, retrying after conflicts, and return one result per operation.

        If a group of operations that must apply together fails, the results contain only that group's error. Raise
        KvstoreError if the transaction cannot be completed.
        """
        call = self._call
        idempotency = self._idempotency
        with call.writing(lambda: idempotency.idempotency_key if idempotency else None):
            if idempotency is not None:
                await idempotency.locate(call)
            must_read = self._must_record or (self._read_keys and not self._only_creates)
            await (self._read() if must_read else call.retry(call.engine.ready))
            while idempotency is None or idempotency.key not in self._cells:
                offset_ms = call.clock_offset_ms
                results, writes = await self._evaluate()
                if abs(call.clock_offset_ms - offset_ms) > CLOCK_STEP_MS:
                    continue
                if not writes and not self._must_record:
                    return results
                if idempotency is not None:
                    writes.append(idempotency.write(results, await idempotency.choose_lease(call, self._leases)))
                expected = self._expected()
                if revision := await call.commit(expected, writes, is_retry_safe=idempotency is not None):
                    return _with_commit_version(revision, results)
                await self._read()
                if self._expected() == expected:
                    self._leases.invalidate()
                    if idempotency is not None:
                        await idempotency.require_lease(call)
            return replayed_results(idempotency, self._cells[idempotency.key])

    @property
    def _guarded_keys(self) -> list[bytes]:
        record_keys = [] if self._idempotency is None else [self._idempotency.key]
        return [*self._read_keys, *(FENCES + key for key in self._fenced_keys), *record_keys]

    @property
    def _must_record(self) -> bool:
        """True if the idempotency record must be stored even when a condition fails.

        The stored record prevents a delayed attempt of the same write from being applied later.
        """
        return self._idempotency is not None and (self._idempotency.has_caller_key or self._call.is_outcome_unknown)

    async def _read(self) -> None:
        keys = [*self._guarded_keys, *(METADATA + key for key in self._read_keys), *map(layout.lock_key, self._locks)]
        if self._locks:
            keys.append(RETIRED)
        if not keys:
            return
        call = self._call
        is_strong = self._level is Level.STRONG
        while True:
            found = await call.retry(call.engine.read, keys, is_strong=is_strong)
            cells = self._cells = {cell.key: cell for cell in found.cells}
            stored = self._read_keys & cells.keys()
            now_ms = call.now_ms()
            expired = {key: cells[key] for key in stored if expiry.is_expired(cells[key], cells, now_ms)}
            # A strong request deletes an expired value before it reports it as absent. Otherwise a touch that is
            # still in flight, or a client with a slightly different clock, could bring the value back.
            if not (expired and is_strong and await expiry.delete_expired(call, [*expired.values()])):
                break
        self._records = await build_records(call, [cells[key] for key in stored - expired.keys()], cells)
        for key in self._fenced_keys:
            if fences := cells.get(FENCES + key):
                self._records[key] = self._record(key).with_fences(layout.decode(fences, dict[str, int]))

    def _expected(self) -> dict[bytes, int]:
        keys = self._guarded_keys
        if any(FENCES + key not in self._cells for key in self._fenced_keys):
            keys = [*keys, RETIRED]  # Before the commit, a later holder's token may be stored and forgotten again.
        return {key: self._cells[key].revision if key in self._cells else 0 for key in keys}

    def _record(self, key: bytes) -> Record:
        return self._records.get(key, _ABSENT)

    def _lock(self, name: str) -> LockState:
        cell = self._cells.get(layout.lock_key(name))
        return layout.decode(cell, LockState) if cell else LockState()

    def _retired_below(self) -> int:
        return layout.retired(self._cells.get(RETIRED)).below

    async def _evaluate(self) -> tuple[list[Any], list[Write]]:
        call = self._call
        now_ms = call.now_ms()
        view = local_ops.ReadView(
            self._record, self._lock, self._retired_below, PENDING, now_ms, call.receipt(self._level)
        )
        evaluated = [local_ops.evaluate(group, view) for group in self._groups]
        changed = {key: record for _, records in evaluated for key, record in records.items()}
        ttls_s = {
            key: (record.expires_at_ms - now_ms) / 1000
            for key, record in changed.items()
            if record.expires_at_ms not in (0, self._record(key).expires_at_ms)
        }
        leases = await self._leases.for_values(call, ttls_s, is_bulk=len(self._groups) > 1)
        writes = [write for key, record in changed.items() for write in self._writes(key, record, leases.get(key))]
        if any(write.value is None for write in writes):
            writes.append(Write(DELETED, b""))
        return [result for results, _ in evaluated for result in results], writes

    def _writes(self, key: bytes, record: Record, new_lease: int | None) -> Iterator[Write]:
        if record.fences != self._record(key).fences:
            yield Write(FENCES + key, msgspec.json.encode(record.fences))
        if record.version != PENDING:
            return
        lease = new_lease or (self._cells[key].lease if record.expires_at_ms else 0)
        yield Write(key, record.value, lease)
        if record.value is None:
            yield Write(METADATA + key, None)
            return
        # An existing lease may belong to another program that renews it, so its expiry time must not be recorded.
        is_own_lease = new_lease or (lease and layout.value_metadata(self._cells[key], self._cells).expires_at_ms)
        if (metadata := ValueMetadata(record.content_type, record.expires_at_ms if is_own_lease else 0)) != NO_METADATA:
            yield Write(METADATA + key, msgspec.json.encode(metadata), lease)


def replayed_results(record: IdempotencyRecord, found: Cell) -> list[Any]:
    """Return the results of the transaction that has committed the idempotency record `found`."""
    return _with_commit_version(found.revision, record.results(found))


def _with_commit_version(revision: int, results: list[Any]) -> list[Any]:
    """Replace the placeholder version in the results with the revision of the commit."""
    version = version_text(revision)
    return [
        replace(result, version=version)
        if isinstance(result, Written | Value) and result.version == _PENDING_TEXT
        else result
        for result in results
    ]
