"""Every call about keys: read what it depends on, work out what follows, and commit that if nothing has changed since.

Kung and Robinson, "On optimistic methods for concurrency control" (1981). A plain put or delete depends on nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.backends import local_ops
from kvstore.backends.engines import expiry, layout
from kvstore.backends.engines.calls import Call
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.engines.idempotency import Mark
from kvstore.backends.engines.layout import DELETED, FENCES, NO_NOTE, NOTE, Note
from kvstore.backends.engines.leases import Leases
from kvstore.backends.engines.reads import records_of
from kvstore.backends.local_ops import Planned
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import LockState
from kvstore.cluster.model.operations import Edit, Set
from kvstore.cluster.model.requests import ALWAYS, ConditionKind
from kvstore.storage.ballot import BALLOT_MAX, NONE, version_text
from kvstore.storage.record import Record
from kvstore.values import Value, Written

PENDING = BALLOT_MAX
"""Stands for the version of what is written until the commit has told it."""
CLOCK_STEP_MS = 2_000
"""If the response to a lease request shows that a clock has jumped by more, the expiry times are computed again."""
_PENDING_TEXT = version_text(PENDING)
_NOTHING = Record(NONE, NONE, False, None)


def may_change(edit: Edit) -> bool:
    """Whether it is more than a read: a change, or one under a fence that is to be remembered."""
    return edit.writes or edit.fence is not None


def is_blind(edit: Edit) -> bool:
    """Whether it does the same whatever the key holds."""
    match edit:
        case Edit(Set(keeps_ttl=False, tells_old=False), fence=None):
            return edit.condition == ALWAYS
    return False


def _creates(edit: Edit) -> bool:
    match edit:
        case Edit(Set(value=bytes()), fence=None):
            return edit.condition.kind == ConditionKind.IF_ABSENT
    return False


class Transaction:
    """Groups of steps in one commit. Each group is all or nothing; no two have a key in common."""

    def __init__(
        self, call: Call, leases: Leases, groups: Sequence[Sequence[Planned]], level: Level, mark: Mark | None
    ) -> None:
        """level: of one that only reads."""
        self._call = call
        self._leases = leases
        self._groups = groups
        steps = [step for group in groups for step in group]
        self._level, self._mark = (Level.STRONG, mark) if any(may_change(one.edit) for one in steps) else (level, None)
        self._keys = {key for key, edit, _ in steps if not is_blind(edit)}
        self._fenced = {key for key, edit, _ in steps if edit.fence}
        self._locks = {edit.fence.lock for _, edit, _ in steps if edit.fence}
        self._guarded = [
            *self._keys,
            *(FENCES + key for key in self._fenced),
            *([self._mark.key] if self._mark else []),
        ]
        self._only_creates = len(groups) > 1 and all(_creates(step.edit) for step in steps)
        """As a copy's batches do. It takes the keys for absent without a look: the commit tells if they are not."""
        self._cells: dict[bytes, Cell] = {}
        self._records: dict[bytes, Record] = {}

    async def results(self) -> list[Any]:
        """Of each step; of a group that is refused, only the refusal. Raises KvstoreError."""
        call = self._call
        mark = self._mark
        with call.writing(mark.idempotency_key if mark else None):
            must_look = self._must_mark or (self._keys and not self._only_creates)
            await (self._look() if must_look else call.ask(call.engine.ready))
            while mark is None or mark.key not in self._cells:
                offset_ms = call.clock_offset_ms
                results, writes = await self._worked_out()
                if abs(call.clock_offset_ms - offset_ms) > CLOCK_STEP_MS:
                    continue
                if not writes and not self._must_mark:
                    return results
                if mark is not None:
                    writes.append(mark.write(results, await self._leases.for_marks(call)))
                expected = self._expected()
                if revision := await call.commit(expected, writes, is_traceable=mark is not None):
                    return at_revision(revision, results)
                await self._look()
                if self._expected() == expected:
                    self._leases.doubt()
            return at_revision(self._cells[mark.key].revision, mark.results(self._cells[mark.key]))

    @property
    def _must_mark(self) -> bool:
        """Whether even a refusal has to be committed: an earlier try may still be on its way."""
        return self._mark is not None and (self._mark.is_callers or self._call.is_in_doubt)

    async def _look(self) -> None:
        wanted = [*self._guarded, *(NOTE + key for key in self._keys), *map(layout.lock_key, self._locks)]
        if not wanted:
            return
        call = self._call
        is_strong = self._level is Level.STRONG
        while True:
            found = await call.ask(call.engine.read, wanted, is_strong=is_strong)
            cells = self._cells = {cell.key: cell for cell in found.cells}
            stored = self._keys & cells.keys()
            now_ms = call.now_ms()
            expired = {key: cells[key] for key in stored if expiry.is_expired(cells[key], cells, now_ms)}
            # A strong request deletes an expired value before it reports it as absent. Otherwise a touch that is
            # still in flight, or a client with a slightly different clock, could bring the value back.
            if not (expired and is_strong and await expiry.delete_expired(call, [*expired.values()])):
                break
        self._records = await records_of(call, [cells[key] for key in stored - expired.keys()], cells)
        for key in self._fenced:
            if fences := cells.get(FENCES + key):
                self._records[key] = self._record(key).bearing(layout.decoded(fences, dict[str, int]))

    def _expected(self) -> dict[bytes, int]:
        return {key: self._cells[key].revision if key in self._cells else 0 for key in self._guarded}

    def _record(self, key: bytes) -> Record:
        return self._records.get(key, _NOTHING)

    def _lock(self, name: str) -> LockState:
        cell = self._cells.get(layout.lock_key(name))
        return layout.decoded(cell, LockState) if cell else LockState()

    async def _worked_out(self) -> tuple[list[Any], list[Write]]:
        call = self._call
        now_ms = self._call.now_ms()
        moment = local_ops.Moment(self._record, self._lock, PENDING, now_ms, call.receipt(self._level))
        ran = [local_ops.run(group, moment) for group in self._groups]
        changed = {key: record for _, records in ran for key, record in records.items()}
        ttls_s = {
            key: (record.expires_at_ms - now_ms) / 1000
            for key, record in changed.items()
            if record.expires_at_ms not in (0, self._record(key).expires_at_ms)
        }
        leases = await self._leases.for_values(call, ttls_s, is_bulk=len(self._groups) > 1)
        writes = [one for key, record in changed.items() for one in self._writes(key, record, leases.get(key))]
        if any(write.value is None for write in writes):
            writes.append(Write(DELETED, b""))
        return [result for results, _ in ran for result in results], writes

    def _writes(self, key: bytes, record: Record, new_lease: int | None) -> Iterator[Write]:
        if record.fences != self._record(key).fences:
            yield Write(FENCES + key, msgspec.json.encode(record.fences))
        if record.version != PENDING:
            return
        lease = new_lease or (self._cells[key].lease if record.expires_at_ms else 0)
        yield Write(key, record.value, lease)
        if record.value is None:
            yield Write(NOTE + key, None)
            return
        # A lease that is kept may be another program's, which renews it: its end is not ours to note.
        is_ours = new_lease or (lease and layout.note_of(self._cells[key], self._cells).expires_at_ms)
        if (note := Note(record.content_type, record.expires_at_ms if is_ours else 0)) != NO_NOTE:
            yield Write(NOTE + key, msgspec.json.encode(note), lease)


def at_revision(revision: int, results: list[Any]) -> list[Any]:
    """Fill in the version of what was written, which is the revision of the commit."""
    version = version_text(revision)
    return [
        replace(one, version=version) if isinstance(one, Written | Value) and one.version == _PENDING_TEXT else one
        for one in results
    ]
