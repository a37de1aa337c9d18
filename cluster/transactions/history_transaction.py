"""A transaction that also writes the history entries of its keys, so that an entry exists exactly if its change does.

Once a key is locked, its old and new record are known. The attempt then reads the key's history, and locks the internal
keys that must change. Only the holder of a key adds a change to its history, so these locks rarely conflict and need no
confirm phase.

All entries get one time, which is chosen once all keys are locked. Any time therefore lies before the whole transaction
or after it, and two transactions with a common key have their times in the order of their commits.
"""

from collections import defaultdict

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.history import SET_BACK_MS, History, PreparedChange, Writes, history_key
from kvstore.cluster.model.intents import BUSY, TxnAttempt, WriteIntent
from kvstore.cluster.model.operations import AtomicOperation, SetAction, is_touch_only
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.transactions.outcomes import Recording, TransactionRequest
from kvstore.cluster.transactions.transaction import (
    GROUP_BYTES_MAX,
    Check,
    Observe,
    Obstacle,
    Propose,
    SharedDecision,
    Transaction,
)
from kvstore.storage.record import Record

_READ_HEAD = Observe(waits=True, may_be_stale=True)


class KeyChange(Struct, frozen=True):
    before: Record | None
    after: Record
    recording: Recording
    is_touch: bool


class HistoryTransaction(Transaction):
    def __init__(
        self,
        request: TransactionRequest,
        attempt: TxnAttempt,
        propose: Propose,
        check: Check,
        majority: int,
        group: SharedDecision | None = None,
    ) -> None:
        covered = request.history.coverage if request.history else ()
        self._sizes = defaultdict(int, dict.fromkeys(covered, 0) | dict(request.stored_sizes))
        super().__init__(replace(request, stored_sizes=self._sizes), attempt, propose, check, majority, group)
        self._changes: dict[bytes, list[KeyChange]] = {}
        """The changes of each locked key whose history has not been read yet. Only a batch has several for a key."""
        self._prepared: list[tuple[PreparedChange, Recording, list[KeyChange]]] = []
        """For each key, its first change, how to record that, and its later changes."""
        self._conditions: dict[bytes, Condition] = {}
        """For each head, the condition that it is still as it was read."""

    def _on_evaluated(self, key: bytes, before: Record | None, after: Record) -> None:
        if (recording := self._request.history) and key in recording.coverage:
            self._changes[key] = [KeyChange(before, after, recording, is_touch_only(self._operations_on(key)))]

    async def _after_round(self, *, is_last: bool) -> Obstacle | None:
        if not is_last and self._changed_bytes() < GROUP_BYTES_MAX:
            return None
        changes, self._changes = self._changes, {}
        reads = await self._propose([(history_key(key), _READ_HEAD) for key in changes]) if changes else ()
        writes: Writes = {}
        for (key, remaining), found in zip(changes.items(), reads, strict=True):
            if not isinstance(found, ReadBackResult):
                return found if isinstance(found, Obstacle) else BUSY
            head = found.record
            self._conditions[history_key(key)] = (
                Condition(ConditionKind.IF_ABSENT)
                if head is None or head.value is None
                else Condition(ConditionKind.IF_VERSION, head.version)
            )
            for index, change in enumerate(remaining):
                if (prepared := _prepare(key, change, head.value if head else None, writes)) is not None:
                    self._prepared.append((prepared, change.recording, remaining[index + 1 :]))
                    break
        return await self._lock_internal_keys(writes | self._finish() if is_last else writes)

    def _changed_bytes(self) -> int:
        records = (record for first, *_ in self._changes.values() for record in (first.before, first.after) if record)
        return sum(len(record.value or b"") for record in records)

    def _finish(self) -> Writes:
        time_ms = 0
        for change, first, later in self._prepared:
            recordings = (first, *(each.recording for each in later))
            policy_times = [recording.coverage[change.history.key].changed_ms for recording in recordings]
            time_ms = max(time_ms, first.now_ms(), change.history.last_ms, *policy_times)
        is_ahead = any(change.history.is_dated_ahead(first.now_ms()) for change, first, _ in self._prepared)
        skew_ms = 0 if is_ahead else SET_BACK_MS
        writes: Writes = {}
        for change, recording, later in self._prepared:
            key = change.history.key
            writes |= self._add_entry(change, recording, time_ms, skew_ms)
            for each in later:
                if (prepared := _prepare(key, each, writes[history_key(key)], writes)) is not None:
                    writes |= self._add_entry(prepared, each.recording, max(time_ms, prepared.history.last_ms), skew_ms)
        return writes

    def _add_entry(self, change: PreparedChange, recording: Recording, time_ms: int, skew_ms: int) -> Writes:
        history = change.history
        coverage = recording.coverage[history.key]
        added, has_leftovers = change.finish(
            time_ms,
            recording.now_ms(),
            coverage,
            skew_ms=skew_ms,
            ahead_ms=recording.ahead_ms,
        )
        if has_leftovers:
            recording.keys_with_leftovers.add(history.key)
        if None in added.values():
            self._sizes.update({history.value_key(entry): entry.size or 0 for entry in history.entries})
        return added

    async def _lock_internal_keys(self, writes: Writes) -> Obstacle | None:
        self._sizes.update({name: len(value) for name, value in writes.items() if value is not None})
        for names in self._in_groups(writes) if writes else ():
            outcomes = await self._propose([(name, self._internal_lock_step(name, writes[name])) for name in names])
            for name, outcome in zip(names, outcomes, strict=True):
                self.intents[name] = self._version_in(outcome)
                self._locked_bytes += self._sizes[name]
            if not all(map(self.intents.get, names)):
                return next((outcome for outcome in outcomes if isinstance(outcome, Obstacle)), BUSY)
        return None

    def _internal_lock_step(self, name: bytes, value: bytes | None) -> WriteIntent:
        operation = AtomicOperation(SetAction(value), self._conditions.get(name, ALWAYS))
        return WriteIntent(self.attempt, (operation,), holds_other_keys=True)


def _prepare(key: bytes, change: KeyChange, head: bytes | None, writes: Writes) -> PreparedChange | None:
    """Return a change without its time, or None if it needs no entry. Add its large values to `writes`."""
    recording = change.recording
    prepared, values = History.decode(key, head).prepare_change(
        change.before, change.after, recording.author, now_ms=recording.now_ms(), is_touch=change.is_touch
    )
    writes |= values
    return prepared
