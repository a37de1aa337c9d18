"""Transactions over keys that are plain variables, in every order that chance finds. Change this before their rules.

The rules are the product's own. Steps are lost, done twice or late; coordinators die or stand still for minutes; plain
writes go over intents; anybody may end any intent at any time; decisions expire. One order must explain all answers.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import count
from math import inf
from random import Random
from types import coroutine
from typing import Any

from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.intents import AllowExpiry, TransactionStep, TxnAttempt, intent_of
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, GetAction
from kvstore.cluster.model.requests import Unknown
from kvstore.cluster.protocol.messages import ReadBackResult
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted, TxnIdempotencyKey
from kvstore.cluster.transactions.write_batcher import BatchTransaction, PendingTransaction
from kvstore.storage.ballot import EPOCH_MS, ballot_of
from kvstore.storage.record import Record

KEYS = (b"x", b"y")
MINUTE_MS = 60_000


@dataclass
class Call:
    """What a client asked, and what it saw of each key; one without an end may take effect at any time, or never."""

    start: float
    mark: bytes
    appends: Sequence[bytes] = ()
    sets: Sequence[bytes] = ()
    seen: Sequence[tuple[bytes, bytes]] = ()
    end: float = inf


@coroutine
def propose(steps: Sequence[tuple[bytes, TransactionStep]]) -> Generator[Any, Any, Any]:
    return (yield steps) if steps else []


class World:
    """One schedule."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.tick = count(1).__next__
        self.now_ms = EPOCH_MS + 1
        self.records = {key: Record(1, 1, False, b"") for key in KEYS}
        self.calls: list[Call] = []
        self.due: list[tuple[float, Callable[[], None]]] = []
        """What may happen next, and how likely that is."""
        self.loss = self.random.choice((0, 0.1))

    def is_serializable(self) -> bool:
        """Runs the schedule."""
        random = self.random
        for mark in (b"a", b"b", b"c")[: random.randint(1, 3)]:
            self.later(partial(self.transact, mark))
        if random.random() < 0.3:
            self.later(partial(self.write_in_a_group, random.choice(KEYS)))
        for mark in (b"P", b"Q")[: random.choice((0, 0, 2))]:
            self.later(partial(self.put, random.choice(KEYS), mark))
        for _ in range(random.randrange(5)):
            self.later(partial(self.read, random.choice(KEYS)))
        for _ in range(random.randrange(3)):
            self.later(self.pass_minutes)
        self.run()
        self.loss = 0
        for key in KEYS * 2:
            self.read(key)
            self.run()
        return has_an_order(self.calls)

    def later(self, event: Callable[[], None]) -> None:
        self.due.append((self.random.choice((1, 1, 0.2, 0.02)), event))

    def run(self) -> None:
        while self.due:
            (place,) = self.random.choices(range(len(self.due)), [weight for weight, _ in self.due])
            self.due.pop(place)[1]()

    def pass_minutes(self) -> None:
        self.now_ms += self.random.choice((6, 12)) * MINUTE_MS

    def put(self, key: bytes, mark: bytes) -> None:
        ballot = ballot_of(self.now_ms, self.tick(), 0)
        self.records[key] = Record(ballot, ballot, False, mark)
        self.calls.append(Call(self.tick(), mark, sets=[key], end=self.tick()))

    def read(self, key: bytes) -> None:
        if (intent := intent_of(self.records[key])) is not None:
            self.go_on(transaction.resolve(intent.attempt, key, propose))
        else:
            self.calls.append(Call(self.tick(), b"", seen=[(key, self.records[key].value)], end=self.tick()))

    def transact(self, mark: bytes) -> None:
        """Reads all keys and appends to some; the request comes once, or twice."""
        call = Call(self.tick(), mark, self.random.sample(KEYS, self.random.randint(1, 2)))
        edits = [(key, AtomicOperation(GetAction())) for key in KEYS] + [
            (key, AtomicOperation(AppendAction(mark, "", 99))) for key in call.appends
        ]
        self.calls.append(call)
        for _ in range(self.random.randint(1, 2)):
            attempt = TxnAttempt(mark, self.tick(), 0, self.now_ms)
            request = TransactionRequest(edits, 0, 1.0, TxnIdempotencyKey(mark, b""))
            self.go_on(self.coordinate([call], transaction.Transaction(request, attempt, propose, self.check)))

    async def check(self, locked: Mapping[bytes, ReadBackResult]) -> bool:
        """Looks at one key after the other, with other events in between, or cannot tell."""
        if self.random.random() < 0.3:
            return False
        for key, outcome in locked.items():
            (found,) = await propose([(key, READ_BACK)])
            if not isinstance(found, ReadBackResult) or found.record.ballot != outcome.record.ballot:
                return False
        return True

    def write_in_a_group(self, key: bytes) -> None:
        """Two appends; each may come alone as well."""
        calls = [Call(self.tick(), mark, [key]) for mark in (b"g", b"h")]
        self.calls += calls
        members = []
        for call in calls:
            request = TransactionRequest(
                [(key, AtomicOperation(AppendAction(call.mark, "", 99)))], 0, 1.0, TxnIdempotencyKey(call.mark, b"")
            )
            members.append(PendingTransaction(request, call.mark, 0))
            if self.random.random() < 0.5:
                attempt = TxnAttempt(call.mark, self.tick(), 0, self.now_ms)
                self.go_on(self.coordinate([call], transaction.Transaction(request, attempt, propose, self.check)))
        attempt = TxnAttempt(b"group", self.tick(), 0, self.now_ms)
        self.go_on(self.coordinate(calls, BatchTransaction(members, attempt, propose, self.check)))

    async def coordinate(self, calls: list[Call], one: transaction.Transaction) -> None:
        ended = await one.run(in_order=self.random.random() < 0.5, may_unlock_later=self.random.random() < 0.7)
        for call in calls if isinstance(ended, TxnCompleted) else ():
            seen = [
                (key, got.returned_value.value)
                for key, got in zip(KEYS, ended.result.results, strict=False)
                if got.returned_value
            ]
            call.seen, call.end = [*call.seen, *seen], min(call.end, self.tick())
        if one.must_finish:
            await one.finish()
        if one.may_expire_record:
            await propose([(one.attempt.record_key, AllowExpiry(one.attempt.number))])

    def go_on(self, work: Coroutine[Any, Any, Any], outcomes: list[Any] | None = None) -> None:
        try:
            steps = work.send(outcomes)
        except StopIteration:
            return
        told: list[Any] = [None] * len(steps)

        def deliver(place: int) -> None:
            is_lost = self.random.random() < self.loss
            if self.random.random() < (0.5 if is_lost else self.loss):
                self.later(partial(self.apply, *steps[place]))
            told[place] = Unknown(0, 0, (), None) if is_lost else self.apply(*steps[place])
            if all(told) and self.random.random() >= self.loss:  # else its node has died
                self.go_on(work, told)

        for place in range(len(steps)):
            self.later(partial(deliver, place))

    def apply(self, key: bytes, step: TransactionStep) -> ReadBackResult:
        base = self.records.get(key)
        if base is None or base.is_expired(self.now_ms):
            base = Record(1, 1, False, None)
        if key not in KEYS and (intent := intent_of(base)) is not None and self.random.random() < 0.5:
            self.go_on(transaction.resolve(intent.attempt, key, propose))
        self.records[key] = step.apply(base, ballot_of(self.now_ms, self.tick(), 0)) or base
        return ReadBackResult(self.records[key], ())


def has_an_order(calls: Sequence[Call]) -> bool:
    """Whether they can have happened one after another, each between its start and its end."""

    @cache
    def search(left: frozenset[int], values: tuple[bytes, ...]) -> bool:
        first_end = min((calls[at].end for at in left), default=inf)
        state = dict(zip(KEYS, values, strict=True))
        for at in left:
            call = calls[at]
            if call.start < first_end and all(state[key] == value for key, value in call.seen):
                written = {key: state[key] + call.mark for key in call.appends} | dict.fromkeys(call.sets, call.mark)
                if search(left - {at}, tuple((state | written).values())):
                    return True
        return first_end == inf

    return search(frozenset(range(len(calls))), (b"",) * len(KEYS))
