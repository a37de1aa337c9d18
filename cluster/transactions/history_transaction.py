"""A transaction that also writes the history entries of its keys, so that an entry exists exactly if its change does.

Once a key is locked, its old and new record are known. The attempt then reads the key's history, and locks the internal
keys that must change. Only the holder of a key adds to its history, so these locks rarely conflict and need no confirm
phase.

All entries get one time, which is chosen once all keys are locked. Any time therefore lies before the whole transaction
or after it, and two transactions with a common key have their times in the order of their commits.
"""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from kvstore.cluster.model.history import History, PreparedChange, Writes, history_key
from kvstore.cluster.model.intents import BUSY, TxnAttempt, WriteIntent
from kvstore.cluster.model.operations import AtomicOperation, Evaluated, OperationFailed, SetAction, evaluate
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind, NodeOverloaded, ReplicasUnavailable
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.transactions.outcomes import TransactionRequest
from kvstore.cluster.transactions.transaction import GROUP_BYTES_MAX, Check, Observe, Propose, Transaction
from kvstore.storage.record import Record

Obstacle = ReplicasUnavailable | NodeOverloaded


class HistoryTransaction(Transaction):
    def __init__(self, request: TransactionRequest, attempt: TxnAttempt, propose: Propose, check: Check) -> None:
        assert request.history is not None
        self._recording = request.history
        self._sizes = defaultdict(int, dict.fromkeys(request.history.coverage, 0) | dict(request.stored_sizes))
        super().__init__(replace(request, stored_sizes=self._sizes), attempt, propose, check)
        self._changes: dict[bytes, tuple[Record | None, Record]] = {}
        """The old and new record of each locked key whose history has not been read yet."""
        self._prepared: list[PreparedChange] = []
        self._conditions: dict[bytes, Condition] = {}
        """For each head, the condition that it is still as it was read."""

    def _evaluate(self, key: bytes, record: Record | None, version: int) -> OperationFailed | None:
        if version and key in self._recording.coverage:
            evaluated = evaluate(self._operations_on(key), record, version)
            assert isinstance(evaluated, Evaluated), "a key is locked only if all its operations succeed"
            self._changes[key] = record, evaluated.record
        return super()._evaluate(key, record, version)

    async def _after_round(self, *, is_last: bool) -> Obstacle | None:
        size = sum(len(record.value or b"") for records in self._changes.values() for record in records if record)
        if not (is_last or size >= GROUP_BYTES_MAX):
            return None
        changes, self._changes = self._changes, {}
        reads = await self._propose([(history_key(key), Observe(waits=True)) for key in changes]) if changes else ()
        writes: Writes = {}
        for (key, (before, after)), found in zip(changes.items(), reads, strict=True):
            if not isinstance(found, ReadBackResult):
                return found if isinstance(found, Obstacle) else BUSY
            writes |= self._prepare(key, before, after, found.record)
        return await self._lock_internal_keys(writes | self._finish() if is_last else writes)

    def _prepare(self, key: bytes, before: Record | None, after: Record, head: Record | None) -> Writes:
        """Remember a change until its time is known, and return the writes of its large values."""
        history = History.decode(key, head.value if head else None)
        change, writes = history.prepare_change(before, after, self._recording.author)
        if change is not None:
            self._prepared.append(change)
            unchanged = Condition(ConditionKind.IF_ABSENT)
            if head is not None and head.value is not None:
                unchanged = Condition(ConditionKind.IF_VERSION, head.version)
            self._conditions[history_key(key)] = unchanged
        return writes

    def _finish(self) -> Writes:
        recording = self._recording
        policy_times = [coverage.changed_ms for coverage in recording.coverage.values()]
        time_ms = max([recording.now_ms(), *policy_times, *(change.history.last_ms for change in self._prepared)])
        writes: Writes = {}
        for change in self._prepared:
            history = change.history
            added, has_leftovers = change.finish(time_ms, recording.coverage[history.key], may_page=recording.may_page)
            if has_leftovers:
                recording.keys_with_leftovers.add(history.key)
            if None in added.values():
                self._sizes.update({history.value_key(entry): entry.size or 0 for entry in history.entries})
            writes |= added
        return writes

    async def _lock_internal_keys(self, writes: Writes) -> Obstacle | None:
        self._sizes.update({name: len(value) for name, value in writes.items() if value is not None})
        for names in self._in_groups(writes) if writes else ():
            operations = [
                AtomicOperation(SetAction(writes[name]), self._conditions.get(name, ALWAYS)) for name in names
            ]
            locks = [WriteIntent(self.attempt, (operation,), holds_other_keys=True) for operation in operations]
            outcomes = await self._propose(list(zip(names, locks, strict=True)))
            for name, outcome in zip(names, outcomes, strict=True):
                self.intents[name] = self._version_in(outcome)
                self._locked_bytes += self._sizes[name]
            if not all(self.intents[name] for name in names):
                return next((outcome for outcome in outcomes if isinstance(outcome, Obstacle)), BUSY)
        return None
