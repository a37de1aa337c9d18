"""One attempt to commit several transactions, the *members* of a batch, with one decision.

What a member writes depends on which earlier members succeed. The attempt therefore first locks the keys without new
values, then runs the members one after another in memory, and then adds each key's last value to its intent.

The attempt also locks the idempotency record of each member, which must be absent, and writes the member's outcome to
it. A retry therefore finds the same record as if its transaction had run alone.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from kvstore.cluster.model.intents import (
    BUSY,
    OUTCOME_RETENTION_MS,
    TxnApplied,
    TxnAttempt,
    TxnRecord,
    WriteIntent,
    intent_of,
)
from kvstore.cluster.model.operations import (
    AtomicOperation,
    OperationFailed,
    OperationResult,
    SetAction,
    evaluate,
    is_touch_only,
    with_ancestry,
)
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.transactions.history_transaction import HistoryTransaction, KeyChange
from kvstore.cluster.transactions.outcomes import PendingTransaction, TransactionRequest
from kvstore.cluster.transactions.transaction import Check, Obstacle, Propose, SharedDecision
from kvstore.storage.ballot import NONE, node_id_of
from kvstore.storage.record import Record

KEPT_BYTES_MAX = 2 << 20
"""The limit on the values that the members of a batch return or add to histories, which are all written at once."""
RECORD_ABSENT = Condition(ConditionKind.IF_ABSENT)
_ONLY_LOCK = (AtomicOperation(None),)


class Batch:
    """The transactions that share a run, and what the latest attempt has found out about each."""

    def __init__(self, members: Sequence[PendingTransaction], now_ms: int) -> None:
        """Give all operations the time `now_ms`, so that no value expires between two members."""
        self.members = members
        self.operations = [
            [(key, replace(operation, now_ms=now_ms)) for key, operation in member.request.operations]
            for member in members
        ]
        self.results: dict[int, TxnApplied | OperationFailed] = {}
        """The result of each member, by its position. A member without one has no effect on the attempt."""
        self.with_record: set[int] = set()
        """The members whose idempotency records already exist, which prevents the batch from committing."""

    def as_request(self, timeout_s: float) -> TransactionRequest:
        operations = [each for operations in self.operations for each in operations]
        return TransactionRequest(operations, self.members[0].request.needed, timeout_s)


class BatchTransaction(HistoryTransaction):
    """Runs one attempt for a batch, and leaves the results in it. `request` is the batch's as_request()."""

    def __init__(
        self,
        batch: Batch,
        request: TransactionRequest,
        attempt: TxnAttempt,
        propose: Propose,
        check: Check,
        majority: int,
        group: SharedDecision | None = None,
    ) -> None:
        super().__init__(request, attempt, propose, check, majority, group)
        self._batch = batch
        self._before: dict[bytes, Record | None] = {}

    def _operations_on(self, key: bytes) -> tuple[AtomicOperation, ...]:
        return _ONLY_LOCK

    def _evaluate(self, key: bytes, record: Record | None, version: int) -> None:
        self._before[key] = record

    async def _after_round(self, *, is_last: bool) -> Obstacle | None:
        if not is_last:
            return None
        # The last writer of a key must get the version of its intent, and only a trial run shows which member that is.
        _, last_writers = self._run_members({})
        records, writers = self._run_members(last_writers)
        if writers != last_writers or not all(map(self._leaves_room_for_versions, writers)):
            return BUSY
        obstacle = await self._write_intents({key: records[key] for key in writers})
        return obstacle or await super()._after_round(is_last=True)

    def _version_of(self, key: bytes, position: int, *, is_last: bool) -> int:
        """Return the version for a member's write.

        Only the last version is ever stored in the key. The earlier writes get the numbers just below it, whose node id
        bits are the highest node ids, which are assigned last.
        """
        version = self.intents.get(key) or NONE
        return version if is_last else version - node_id_of(version) - len(self._batch.members) + position

    def _leaves_room_for_versions(self, key: bytes) -> bool:
        before = self._before[key]
        return before is None or before.version < self._version_of(key, 0, is_last=False)

    def _run_members(self, last_writers: Mapping[bytes, int]) -> tuple[dict[bytes, Record | None], dict[bytes, int]]:
        """Compute the results and the changes. Return the keys' final records, and the last writer of each."""
        batch = self._batch
        records = dict(self._before)
        writers: dict[bytes, int] = {}
        batch.results = {}
        self._changes = {}
        kept_bytes = 0
        for position, (member, operations) in enumerate(zip(batch.members, batch.operations, strict=True)):
            versions = {
                key: self._version_of(key, position, is_last=last_writers.get(key) == position) for key, _ in operations
            }
            result, written = _run_member(operations, records, versions)
            history = member.request.history
            recorded = [key for key in written if history is not None and key in history.coverage]
            returned = [each.returned_value for each in result.results] if isinstance(result, TxnApplied) else []
            kept_bytes += sum(len(each.value or b"") for each in (*returned, *map(written.get, recorded)) if each)
            if kept_bytes > KEPT_BYTES_MAX:
                break
            for key in recorded:
                assert history is not None
                is_touch = is_touch_only(operation for other, operation in operations if other == key)
                self._changes.setdefault(key, []).append(KeyChange(records[key], written[key], history, is_touch))
            batch.results[position] = result
            records |= written
            writers |= dict.fromkeys(written, position)
        return records, writers

    async def _write_intents(self, records: Mapping[bytes, Record | None]) -> Obstacle | None:
        """Add the new records to the keys' intents, and lock the members' idempotency records."""
        batch = self._batch
        steps = [
            (key, WriteIntent(self.attempt, (), holds_other_keys=True, after=after)) for key, after in records.items()
        ]
        positions: dict[bytes, int] = {}
        for position, result in batch.results.items():
            if (member := batch.members[position]).request.idempotency_key is not None:
                positions[member.record_key] = position
                steps.append((member.record_key, self._record_intent(member.request, result)))
        obstacle: Obstacle | None = None
        for (key, step), outcome in zip(steps, await self._propose(steps) if steps else (), strict=True):
            if step.after is None:
                self.intents[key] = self._version_in(outcome)
                if self.intents[key]:
                    continue
                if isinstance(outcome, ReadBackResult | Conflict):
                    batch.with_record.add(positions[key])
            elif isinstance(outcome, ReadBackResult):
                intent = intent_of(outcome.record)
                if intent is not None and intent.after is not None and step.completes(intent):
                    self._hold(key, outcome)
                    continue
            obstacle = outcome if isinstance(outcome, Obstacle) else BUSY
        return obstacle

    def _record_intent(self, request: TransactionRequest, result: TxnApplied | OperationFailed) -> WriteIntent:
        """Return the step that stores a member's result. No plain write goes to its key, so it needs no confirming."""
        began_ms = self.attempt.began_ms
        txn_outcome = request.outcome(self.attempt.number, {}, result)
        decided = TxnRecord(txn_outcome, kept_until_ms=began_ms + OUTCOME_RETENTION_MS).record(NONE)
        self._locked_bytes += len(decided.value or b"")
        operation = AtomicOperation(
            SetAction(decided.value, decided.content_type), RECORD_ABSENT, ttl_ms=OUTCOME_RETENTION_MS, now_ms=began_ms
        )
        return WriteIntent(self.attempt, (operation,), holds_other_keys=True)


def _run_member(
    operations: Sequence[tuple[bytes, AtomicOperation]],
    records: Mapping[bytes, Record | None],
    versions: Mapping[bytes, int],
) -> tuple[TxnApplied | OperationFailed, dict[bytes, Record]]:
    """Return the result of one transaction, and the records that it writes."""
    written: dict[bytes, Record] = {}
    results: list[OperationResult] = []
    for index, (key, operation) in enumerate(operations):
        evaluated = evaluate([operation], written.get(key) or records[key], versions[key])
        if isinstance(evaluated, OperationFailed):
            return replace(evaluated, index=index), {}
        results += evaluated.results
        if operation.writes:
            written[key] = evaluated.record
    return TxnApplied(results), {
        key: with_ancestry(record, records[key], [operation for name, operation in operations if name == key])
        for key, record in written.items()
    }
