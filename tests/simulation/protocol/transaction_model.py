"""A model of transactions over keys that are plain variables. Try any change to the transaction rules here first.

The model runs the product's transaction code. Steps are lost, duplicated or delayed. Coordinators crash or stall for
minutes. Plain writes overwrite intents, any node may resolve any intent at any time, and transaction records expire.
One serial order must explain all results.
"""

from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cache, partial
from itertools import count
from math import inf
from random import Random
from types import coroutine
from typing import Any

from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.intents import (
    BUSY,
    AllowExpiry,
    CommitOrAbort,
    TransactionStep,
    TxnApplied,
    TxnAttempt,
    Unconfirmed,
    ignoring_read_lock,
    intent_of,
)
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, GetAction, OperationFailed
from kvstore.cluster.model.requests import Unknown
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.batch_transaction import Batch, BatchTransaction
from kvstore.cluster.transactions.outcomes import (
    PendingTransaction,
    TransactionRequest,
    TxnCompleted,
    TxnIdempotencyKey,
)
from kvstore.storage.ballot import EPOCH_MS, ballot_of
from kvstore.storage.record import Record, is_intent

MAJORITY = 2
MINUTE_MS = 60_000


@dataclass(eq=False)
class ModelTransaction:
    """A client's writes, and the values that it read. A call without an end may take effect at any time, or never."""

    start: float
    label: bytes
    appends: Sequence[bytes] = ()
    sets: Sequence[bytes] = ()
    seen: Sequence[tuple[bytes, bytes]] = ()
    end: float = inf
    expects_empty: bytes | None = None
    """A key that must be empty, or else the call fails and writes nothing."""
    has_failed: bool | None = None
    reads: Sequence[bytes] = ()
    """The keys that its first operations get, if those are not all keys."""


@coroutine
def propose(steps: Sequence[tuple[bytes, TransactionStep]]) -> Generator[Any, Any, Any]:
    return (yield steps) if steps else []


class TransactionModel:
    """One random schedule of transactions, plain writes and reads."""

    keys: tuple[bytes, ...] = (b"x", b"y")

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.next_tick = count(1).__next__
        self.now_ms = EPOCH_MS + 1
        self.records = {key: Record(1, 1, False, b"") for key in self.keys}
        self.calls: list[ModelTransaction] = []
        self.pending_events: list[tuple[float, Callable[[], None]]] = []
        """The events that may happen next, each with its weight."""
        self.loss = self.random.choice((0, 0.1))

    def is_serializable(self) -> bool:
        """Run the schedule, and return True if its history is strictly serializable."""
        random = self.random
        self.schedule_transactions()
        for label in (b"P", b"Q")[: random.choice((0, 0, 2))]:
            self.schedule(partial(self.put, random.choice(self.keys), label))
        for _ in range(random.randrange(5)):
            self.schedule(partial(self.read, random.choice(self.keys)))
        for _ in range(random.randrange(3)):
            self.schedule(self.pass_minutes)
        self.run()
        self.loss = 0
        for key in self.keys * 2:
            self.read(key)
            self.run()
        return has_serial_order(self.calls, self.keys)

    def schedule_transactions(self) -> None:
        for label in (b"a", b"b", b"c")[: self.random.randint(1, 3)]:
            self.schedule(partial(self.transact, label))
        if self.random.random() < 0.3:
            self.schedule(self.write_batch)

    def schedule(self, event: Callable[[], None]) -> None:
        self.pending_events.append((self.random.choice((1, 1, 0.2, 0.02)), event))

    def run(self) -> None:
        while self.pending_events:
            (index,) = self.random.choices(
                range(len(self.pending_events)), [weight for weight, _ in self.pending_events]
            )
            self.pending_events.pop(index)[1]()

    def pass_minutes(self) -> None:
        self.now_ms += self.random.choice((6, 12)) * MINUTE_MS

    def put(self, key: bytes, label: bytes) -> None:
        ballot = ballot_of(self.now_ms, self.next_tick(), 0)
        self.records[key] = Record(ballot, ballot, False, label)
        self.calls.append(ModelTransaction(self.next_tick(), label, sets=[key], end=self.next_tick()))

    def read(self, key: bytes) -> None:
        if (intent := intent_of(self.records[key])) is not None:
            self.advance(transaction.resolve(intent.attempt, key, propose))
        else:
            self.calls.append(
                ModelTransaction(self.next_tick(), b"", seen=[(key, self.records[key].value)], end=self.next_tick())
            )

    def transact(self, label: bytes) -> None:
        """Start a transaction that reads all keys and appends to some. The request arrives once or twice."""
        call = ModelTransaction(
            self.next_tick(), label, self.random.sample(self.keys, self.random.choice((0, 1, 1, 2)))
        )
        operations = [(key, AtomicOperation(GetAction())) for key in self.keys] + [
            (key, AtomicOperation(AppendAction(label, "", 99))) for key in call.appends
        ]
        self.calls.append(call)
        for _ in range(self.random.randint(1, 2)):
            attempt = TxnAttempt(label, self.next_tick(), 0, self.now_ms)
            sizes = {key: self.random.choice([0, 0, transaction.GROUP_BYTES_MAX]) for key in self.keys}
            request = TransactionRequest(operations, 0, 1.0, TxnIdempotencyKey(label, b""), stored_sizes=sizes)
            txn = transaction.Transaction(request, attempt, propose, self.check, MAJORITY)
            self.advance(
                self.coordinate([call], txn, request.read_only_keys() if self.random.random() < 0.7 else set())
            )

    async def check(self, locked: Mapping[bytes, ReadBackResult]) -> bool:
        """Check the records one key at a time, with other events in between. Sometimes report that the check failed."""
        if self.random.random() < 0.3:
            return False
        for key, outcome in locked.items():
            (found,) = await propose([(key, READ_BACK)])
            if not isinstance(found, ReadBackResult) or found.record.ballot != outcome.record.ballot:
                return False
        return True

    def check_locally(self, held: Mapping[bytes, ReadBackResult]) -> Unconfirmed | None:
        """Sometimes leave the check to the commit. The coordinator's replica may be outdated, so it proves nothing."""
        ballots = {key: outcome.record.ballot for key, outcome in held.items()}
        return Unconfirmed(ballots, 0) if self.random.random() < 0.3 else None

    def completes_confirmation(self, coordinator_id: int, unconfirmed: Unconfirmed) -> bool:
        is_replica_current = self.random.random() < 0.9
        return is_replica_current and all(self.records[key].ballot == held for key, held in unconfirmed.ballots.items())

    def write_batch(self) -> None:
        """Run two transactions, which may fail, as one batch. Each may also arrive as a transaction of its own."""
        random = self.random
        keys = random.choice((self.keys, self.keys, self.keys[:1]))
        calls, members = [], []
        for label in (b"g", b"h"):
            call = ModelTransaction(self.next_tick(), label, random.sample(keys, random.randint(1, len(keys))))
            operations = [(key, AtomicOperation(GetAction())) for key in keys]
            operations += [(key, AtomicOperation(AppendAction(label, "", 99))) for key in call.appends]
            if random.random() < 0.3:
                call.expects_empty = random.choice(keys)
                first_write = len(keys) + (call.appends[0] != call.expects_empty)
                operations.insert(first_write, (call.expects_empty, AtomicOperation(None, equals=b"")))
            request = TransactionRequest(operations, 0, 1.0, TxnIdempotencyKey(label, b""))
            calls.append(call)
            members.append(PendingTransaction(request, label, 0))
            if random.random() < 0.3:
                attempt = TxnAttempt(label, self.next_tick(), 0, self.now_ms)
                self.advance(
                    self.coordinate([call], transaction.Transaction(request, attempt, propose, self.check, MAJORITY))
                )
        self.calls += calls
        batch = Batch(members, 0)
        request = batch.as_request(1.0)
        attempt = TxnAttempt(b"group", self.next_tick(), 0, self.now_ms)
        txn = BatchTransaction(batch, request, attempt, propose, self.check, MAJORITY)
        self.advance(self.coordinate(calls, txn, request.read_only_keys() if random.random() < 0.7 else set(), batch))

    async def coordinate(
        self,
        calls: list[ModelTransaction],
        txn: transaction.Transaction,
        unlocked_keys: Set[bytes] = frozenset(),
        batch: Batch | None = None,
    ) -> None:
        in_order, may_unlock_later = self.random.random() < 0.5, self.random.random() < 0.7
        outcome = await txn.run(
            in_order=in_order,
            unlocked_keys=unlocked_keys,
            may_unlock_later=may_unlock_later,
            check_locally=self.check_locally,
        )
        for position, call in enumerate(calls) if isinstance(outcome, TxnCompleted) else ():
            self.note_result(call, batch.results[position] if batch else outcome.result)
        if txn.late_unlocks:
            txn.finish(await propose(txn.late_unlocks))
        if txn.may_expire_record:
            await propose([(txn.attempt.record_key, AllowExpiry(txn.attempt.number))])

    def note_result(self, call: ModelTransaction, result: TxnApplied | OperationFailed) -> None:
        if isinstance(result, TxnApplied):
            values = zip(call.reads or self.keys, (each.returned_value for each in result.results), strict=False)
            call.seen = [*call.seen, *((key, found.value) for key, found in values if found)]
        call.has_failed = isinstance(result, OperationFailed)
        call.end = min(call.end, self.next_tick())

    def advance(self, work: Coroutine[Any, Any, Any], outcomes: Any = None) -> None:
        try:
            steps = work.send(outcomes)
        except StopIteration:
            return
        results: list[Any] = [None] * len(steps)

        def deliver(index: int) -> None:
            is_lost = self.random.random() < self.loss
            if self.random.random() < (0.5 if is_lost else self.loss):
                self.schedule(partial(self.apply, *steps[index]))
            results[index] = Unknown(0, 0, (), None) if is_lost else self.apply(*steps[index])
            if all(results) and self.random.random() >= self.loss:  # Otherwise the coordinator has crashed.
                self.advance(work, results)

        for index in range(len(steps)):
            self.schedule(partial(deliver, index))

    def apply(self, key: bytes, step: TransactionStep | transaction.Observe) -> Any:
        base = self.records.get(key)
        if isinstance(step, transaction.Observe):
            return BUSY if is_intent(found := ignoring_read_lock(base)) else ReadBackResult(found, ())
        if isinstance(step, CommitOrAbort):
            step = step.confirmed_by(self.completes_confirmation)
        if base is None or base.is_expired(self.now_ms):
            base = Record(1, 1, False, None)
        if key not in self.keys and (intent := intent_of(base)) is not None and self.random.random() < 0.5:
            self.advance(transaction.resolve(intent.attempt, key, propose))
        self.records[key] = step.apply(base, ballot_of(self.now_ms, self.next_tick(), 0)) or base
        return ReadBackResult(self.records[key], ())


def has_serial_order(calls: Sequence[ModelTransaction], keys: Sequence[bytes]) -> bool:
    """Return True if the calls can have happened one after another, each between its start and its end."""

    @cache
    def search(remaining: frozenset[int], values: tuple[bytes, ...]) -> bool:
        first_end = min((calls[index].end for index in remaining), default=inf)
        state = dict(zip(keys, values, strict=True))
        for index in remaining:
            call = calls[index]
            if call.start < first_end and all(state[key] == value for key, value in call.seen):
                written = {key: state[key] + call.label for key in call.appends} | dict.fromkeys(call.sets, call.label)
                fails = bool(state.get(call.expects_empty))
                if call.has_failed not in (None, fails):
                    continue
                if fails:
                    written = {}
                if search(remaining - {index}, tuple((state | written).values())):
                    return True
        return first_end == inf

    return search(frozenset(range(len(calls))), (b"",) * len(keys))
