"""Combines writes that have idempotency keys and wait for the same key into one transaction, to keep hot keys fast.

Each write has an idempotency record, an internal key that stores its outcome. The combined transaction locks the
written key and all those records. Each record must be absent, and receives the outcome of its write. A retry therefore
finds the same record as if its write had run alone. If the combined transaction hits any conflict or failure, each of
its writes runs alone instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.model.intents import (
    BUSY,
    OUTCOME_RETENTION_MS,
    TxnApplied,
    TxnAttempt,
    TxnOutcome,
    TxnRecord,
    WriteIntent,
)
from kvstore.cluster.model.operations import (
    AtomicOperation,
    Evaluated,
    OperationFailed,
    OperationResult,
    SetAction,
    evaluate,
)
from kvstore.cluster.model.requests import Condition, ConditionKind, NodeOverloaded
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.transactions.transaction import Check, Propose, Transaction
from kvstore.storage.ballot import NONE, node_id_of
from kvstore.storage.record import Record

BATCH_WRITES_MAX = 64
"""The maximum number of writes that are combined into one transaction."""
VALUE_BYTES_MAX = 16 * 1024
"""A write with a larger value than this is never combined with other writes."""
TIMEOUT_S_MIN = 0.5
"""A write with a shorter timeout than this is not batched with others, because a batch uses its earliest deadline."""
WAITING_SHARE = 0.5
"""The fraction of its timeout that a write may wait to be batched with other writes to the same key.

After that it is rejected as overloaded, because its deadline would leave the whole batch too little time.
"""
RECORD_ABSENT = Condition(ConditionKind.IF_ABSENT)


class PendingTransaction(NamedTuple):
    """A transaction request, the internal key that stores its outcome, and its deadline.

    A request that is batched with others has exactly one operation.
    """

    request: TransactionRequest
    record_key: bytes
    deadline_s: float
    created_ms: int = 0
    """A Unix time before which no request can have used the record key, or 0 if that is not known."""


def can_be_batched(request: TransactionRequest, majority: int) -> bool:
    """Return True if a request may be batched with others: one small, unconditional write with an idempotency key.

    The write must also have no fencing token, need only a majority of replicas, and have a long enough timeout.
    """
    (_, operation), *others = request.operations
    is_plain = operation.writes and not (
        others or request.history or operation.condition.kind or operation.fence or request.needed > majority
    )
    is_small = len(getattr(operation.action, "value", None) or b"") <= VALUE_BYTES_MAX
    return request.idempotency_key is not None and is_plain and is_small and request.timeout_s >= TIMEOUT_S_MIN


class BatchTransaction(Transaction):
    """Runs one attempt for a batch of idempotent writes to one key. Its results are in the order of the writes."""

    def __init__(
        self, writes: Sequence[PendingTransaction], attempt: TxnAttempt, propose: Propose, check: Check
    ) -> None:
        operations = [write.request.operations[0] for write in writes]
        super().__init__(
            replace(writes[0].request, operations=operations, idempotency_key=None), attempt, propose, check
        )
        self._writes = writes

    def _evaluate(self, key: bytes, record: Record | None, version: int) -> OperationFailed | None:
        """Keep a locked key's record for confirm(), which evaluates each write with a version of its own."""
        if record is None or not version:
            return super()._evaluate(key, record, version)
        self._before = record
        self._version = version
        return None

    async def confirm(self) -> NodeOverloaded | None:
        """Lock each batched write's idempotency record (the key that stores its outcome). Return BUSY on a conflict.

        This replaces the usual check that a transaction's locks were not overwritten. No plain write ever goes to an
        idempotency record, so these locks need no such check.
        """
        # Only the last version is ever stored. The earlier writes get the numbers just below it, whose node id bits are
        # the highest node ids, which are assigned last.
        below = self._version - node_id_of(self._version)
        record = self._before
        versions = [*range(below - len(self._writes) + 1, below), self._version]
        if versions[0] <= record.version:
            return BUSY
        for index, ((_, operation), version) in enumerate(zip(self._request.operations, versions, strict=True)):
            evaluated = evaluate([operation], record, version)
            assert isinstance(evaluated, Evaluated), "a key is locked only if all its operations succeed"
            record = evaluated.record
            (self._results[index],) = evaluated.results
        locks = list(map(self._record_intent, self._writes, self._results.values()))
        for (record_key, _), outcome in zip(locks, await self._propose(locks), strict=True):
            self.intents[record_key] = self._version_in(outcome)
        return None if all(self.intents.values()) else BUSY

    def _record_intent(self, write: PendingTransaction, result: OperationResult) -> tuple[bytes, WriteIntent]:
        """Return the key of a write's idempotency record, and the request that stores the result there."""
        idempotency_key = write.request.idempotency_key
        began_ms = self.attempt.began_ms
        assert idempotency_key is not None
        txn_outcome = TxnOutcome(
            self.attempt.number,
            {},
            idempotency_key.fingerprint,
            TxnApplied([result]),
            idempotency_key.versioned_fingerprint,
        )
        decided = TxnRecord(txn_outcome, kept_until_ms=began_ms + OUTCOME_RETENTION_MS).record(NONE)
        operation = AtomicOperation(
            SetAction(decided.value, decided.content_type), RECORD_ABSENT, ttl_ms=OUTCOME_RETENTION_MS, now_ms=began_ms
        )
        return write.record_key, WriteIntent(self.attempt, (operation,), holds_other_keys=True)


RunBatch = Callable[[Sequence[PendingTransaction]], Awaitable[Sequence[TransactionOutcome | None]]]
"""Runs a batch of writes and returns an outcome for each.

None means that the write was not applied and must run alone.
"""
_Waiting = dict["asyncio.Future[TransactionOutcome | None]", PendingTransaction]


class IdempotentWriteBatcher:
    """Batches idempotent writes by key. Writes that arrive while a batch for their key runs form the next batch."""

    def __init__(self, tasks: Tasks, run_batch: RunBatch) -> None:
        self._tasks = tasks
        self._run_batch = run_batch
        self._waiting: dict[bytes, _Waiting] = {}

    async def submit(self, write: PendingTransaction) -> TransactionOutcome | None:
        """Run a write in the next batch for its key. Return None if the write was not applied and must run alone."""
        loop = asyncio.get_running_loop()
        key = write.request.operations[0][0]
        if key not in self._waiting:
            self._waiting[key] = {}
            self._tasks.spawn(self._run_batches(key), "write in groups")
        waiting = self._waiting[key]
        future = asyncio.Future[TransactionOutcome | None]()
        waiting[future] = write

        def give_up() -> None:
            if waiting.pop(future, None) is not None:
                set_result_once(future, BUSY)

        timer = loop.call_later(WAITING_SHARE * write.request.timeout_s, give_up)
        try:
            return await future
        finally:
            timer.cancel()

    async def _run_batches(self, key: bytes) -> None:
        waiting = self._waiting[key]
        while waiting:
            # Of several retries of one request, only one joins this batch. The others wait for a later batch.
            by_record_key = {write.record_key: future for future, write in list(waiting.items())[:BATCH_WRITES_MAX]}
            batch = {future: waiting.pop(future) for future in by_record_key.values()}
            try:
                for future, outcome in zip(batch, await self._run_batch(list(batch.values())), strict=True):
                    set_result_once(future, outcome)
            except Exception as error:
                for future in batch:
                    if not future.done():
                        future.set_exception(error)
        del self._waiting[key]
