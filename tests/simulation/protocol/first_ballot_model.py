"""A model of one transaction record, which an owner of release 0.7.0 writes under the lowest ballot without a prepare.

Retries of the request reach any node, and other nodes abort its attempts. Clocks are wrong, and messages are lost or
arrive in any order. The acceptor and the commit rule are the product's.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random

from kvstore.cluster.model.intents import CommitOrAbort, TxnApplied, TxnAttempt, TxnOutcome, txn_record_of
from kvstore.cluster.protocol.acceptor import Acceptor, newest
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, Prepare, Promised
from kvstore.storage.ballot import EPOCH_MS, NONE, ballot_of
from kvstore.storage.record import Record, ReplicaState

CREATED_MS = EPOCH_MS + 1_000
OWNER = 0
MUTANTS = ("the owner uses the ballot twice", "any node uses a ballot of its own", "other ballots may be lower")


class FirstBallotModel:
    def __init__(self, seed: int, mutant: str = "") -> None:
        self.random = Random(seed)
        self.mutant = mutant
        self.states = [ReplicaState()] * 3
        self.events: list[Callable[[], None]] = []
        self.ticks = count(1)
        self.claimed_by: set[int] = set()
        self.chosen: list[Record] = []

    def has_one_outcome(self) -> bool:
        """Run a schedule. Return True if at most one attempt has committed, and that attempt was never aborted."""
        for number in range(3):
            attempt = TxnAttempt(b"record", number, self.random.randrange(3), CREATED_MS)
            outcome = TxnOutcome(number, {}, b"", TxnApplied([]))
            self.events.append(partial(self.commit, CommitOrAbort(attempt, outcome)))
            if self.random.random() < 0.5:
                self.events.append(partial(self.prepare, self.random.randrange(3), CommitOrAbort(attempt)))
        while self.events:
            self.events.pop(self.random.randrange(len(self.events)))()
        records = [txn_record_of(record) for record in self.chosen]
        committed = {record.outcome.number for record in records if record.outcome}
        return len(committed) <= 1 and not any(committed.intersection(record.aborted) for record in records)

    def commit(self, change: CommitOrAbort) -> None:
        node = change.attempt.node_id
        is_unused = node not in self.claimed_by or self.mutant == "the owner uses the ballot twice"
        if is_unused and (node == OWNER or self.mutant == "any node uses a ballot of its own"):
            self.claimed_by.add(node)
            self.accept(change.apply(None, ballot_of(CREATED_MS - 1, next(self.ticks), node)))
        else:
            self.prepare(node, change)

    def prepare(self, node: int, change: CommitOrAbort) -> None:
        clock_ms = CREATED_MS + self.random.randint(-5, 5)
        floor_ms = 0 if self.mutant == "other ballots may be lower" else CREATED_MS
        ballot = ballot_of(max(clock_ms, floor_ms), next(self.ticks), node)
        promised: list[Record | None] = []

        def on_reply(reply: object) -> None:
            if type(reply) is Promised:
                promised.append(reply.record)
                if len(promised) == 2:
                    base = newest(promised)
                    self.accept(change.apply(base, ballot) or base.with_ballot(ballot, weak=False))

        self.broadcast(lambda state: Acceptor().prepare(state, Prepare(b"record", ballot)), on_reply)

    def accept(self, record: Record) -> None:
        replies: Counter[type] = Counter()

        def on_reply(reply: object) -> None:
            replies[type(reply)] += 1
            if replies[Accepted] == 2:
                self.chosen.append(record)

        self.broadcast(lambda state: Acceptor().accept(state, Accept(b"record", record, NONE)), on_reply)

    def broadcast(self, decide: Callable, on_reply: Callable[[object], None]) -> None:
        def deliver(replica: int) -> None:
            decision = decide(self.states[replica])
            self.states[replica] = decision.state
            on_reply(decision.reply)

        self.events += [partial(deliver, replica) for replica in range(3) if self.random.random() < 0.8]
