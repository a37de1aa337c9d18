"""A transaction that also writes the history entries of its keys, so that an entry exists exactly if its change does.

Once a key is locked, its old and new record are known. The attempt then reads the key's history, and locks the internal
keys that must change. Only the holder of a key adds to its history, so these locks rarely conflict and need no confirm
phase.
"""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from kvstore.cluster.model.history import History, history_key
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
        self._sizes = defaultdict(int, dict.fromkeys(request.history, 0) | dict(request.stored_sizes))
        super().__init__(replace(request, stored_sizes=self._sizes), attempt, propose, check)
        self._changes: dict[bytes, tuple[Record | None, Record]] = {}
        """The old and new record of each locked key whose history is not locked yet."""

    def _evaluate(self, key: bytes, record: Record | None, version: int) -> OperationFailed | None:
        if version and key in self._request.history:
            evaluated = evaluate(self._operations_on(key), record, version)
            assert isinstance(evaluated, Evaluated), "a key is locked only if all its operations succeed"
            self._changes[key] = record, evaluated.record
        return super()._evaluate(key, record, version)

    async def _after_round(self, *, is_last: bool) -> Obstacle | None:
        size = sum(len(record.value or b"") for records in self._changes.values() for record in records if record)
        if not self._changes or not (is_last or size >= GROUP_BYTES_MAX):
            return None
        changes, self._changes = self._changes, {}
        reads = await self._propose([(history_key(key), Observe(waits=True)) for key in changes])
        operations: dict[bytes, AtomicOperation] = {}
        for (key, (before, after)), found in zip(changes.items(), reads, strict=True):
            if not isinstance(found, ReadBackResult):
                return found if isinstance(found, Obstacle) else BUSY
            operations |= self._operations_for(key, before, after, found.record)
        for names in self._in_groups(operations):
            locks = [(name, WriteIntent(self.attempt, (operations[name],), holds_other_keys=True)) for name in names]
            outcomes = await self._propose(locks)
            for name, outcome in zip(names, outcomes, strict=True):
                self.intents[name] = self._version_in(outcome)
                self._locked_bytes += self._sizes[name]
            if not all(self.intents[name] for name in names):
                return next((outcome for outcome in outcomes if isinstance(outcome, Obstacle)), BUSY)
        return None

    def _operations_for(
        self, key: bytes, before: Record | None, after: Record, stored: Record | None
    ) -> dict[bytes, AtomicOperation]:
        """Return the writes that record a change, on the condition that the key's history is still `stored`."""
        request = self._request
        history = History.decode(key, stored.value if stored else None)
        unchanged = Condition(ConditionKind.IF_ABSENT)
        if stored is not None and stored.value is not None:
            unchanged = Condition(ConditionKind.IF_VERSION, stored.version)
        writes = history.record_change(
            before, after, request.author, request.history[key], request.operations[0][1].now_ms
        )
        dropped = {history.value_key(entry): entry.size or 0 for entry in history.entries if entry.has_value_key}
        self._sizes.update({name: dropped.get(name, 0) + len(value or b"") for name, value in writes.items()})
        return {
            name: AtomicOperation(SetAction(value), unchanged if name == history_key(key) else ALWAYS)
            for name, value in writes.items()
        }
