"""The transaction model with a group: transactions that share one attempt and its record.

The model runs the product's Group and Transaction. The group is sealed at any moment. Members fail their comparisons,
meet other transactions, and stop at any step, which includes a crash of their coordinator. A member that was left out
tells its client that it had no effect, or runs again alone.
"""

from collections.abc import Coroutine, Generator
from functools import partial
from types import coroutine
from typing import Any

from kvstore.cluster.model.intents import BUSY, AllowExpiry, CommitOrAbort, TxnAttempt, TxnRecord
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, GetAction
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.group import Group
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from tests.simulation.protocol.transaction_model import MAJORITY, ModelTransaction, TransactionModel, propose


@coroutine
def suspend() -> Generator[Any, Any, Any]:
    """Wait until the model resumes this coroutine, and return the value that it passes."""
    return (yield [])


class ModelMember:
    """Implements transaction.SharedDecision."""

    work: Coroutine[Any, Any, None]

    def __init__(self, group: Group) -> None:
        self.group = group
        self.is_waiting = False
        self.stored: list[TxnRecord | None] = []
        """The result of the group's commit, once there is one."""

    async def commit(self, step: CommitOrAbort) -> TxnRecord | None:
        if not self.group.add(step.outcome.versions):
            return TxnRecord()
        if self.stored:
            return self.stored[0]
        self.is_waiting = True
        return await suspend()

    def leave(self) -> None:
        """Do nothing, because the model seals the group without waiting for its members."""


class GroupModel(TransactionModel):
    keys = (b"x", b"y", b"z")

    def schedule_transactions(self) -> None:
        self.loss = self.random.choice((0, 0.1, 0.2))
        self.schedule(self.begin_group)
        if self.random.random() < 0.4:
            self.schedule(partial(self.transact, b"a"))

    def begin_group(self) -> None:
        random = self.random
        group = Group(TxnAttempt(b"group", self.next_tick(), 0, self.now_ms))
        first, second, third = random.sample(self.keys, 3)
        members = []
        for label, keys in ((b"g", [first, second]), (b"h", [third]), (b"i", random.sample(self.keys, 2))):
            if label == b"i" and random.random() < 0.7:
                break
            call, request = self.new_request(label, keys)
            if group.join(keys):
                members.append(member := ModelMember(group))
                member.work = self.run_member(call, request, member)
                self.advance(member.work)
            else:
                self.advance(self.run_alone(call, request))
        self.pending_events.append((random.choice((0.2, 0.02, 0.002)), lambda: self.advance(self.store(members))))

    def new_request(self, label: bytes, keys: list[bytes]) -> tuple[ModelTransaction, TransactionRequest]:
        """Return a transaction that reads the keys, appends to some, and may require that one is empty."""
        random = self.random
        call = ModelTransaction(self.next_tick(), label, random.sample(keys, random.randint(1, len(keys))))
        operations = [(key, AtomicOperation(GetAction())) for key in keys]
        if random.random() < 0.4:
            call.expects_empty = random.choice(keys)
            operations.append((call.expects_empty, AtomicOperation(None, equals=b"")))
        operations += [(key, AtomicOperation(AppendAction(label, "", 99))) for key in call.appends]
        call.reads = keys
        self.calls.append(call)
        return call, TransactionRequest(operations, 0, 1.0)

    async def store(self, members: list[ModelMember]) -> None:
        stored = await transaction.store_outcome(members[0].group.seal(), propose)
        self.schedule(partial(self.read, self.random.choice(self.keys)))
        for member in members:
            member.stored.append(stored)
            if member.is_waiting:
                self.schedule(partial(self.advance, member.work, stored))

    async def run_member(self, call: ModelTransaction, request: TransactionRequest, member: ModelMember) -> None:
        attempt = member.group.attempt
        txn = transaction.Transaction(request, attempt, propose, self.check, MAJORITY, member)
        unlocked_keys = request.read_only_keys() if self.random.random() < 0.7 else set()
        outcome = await txn.run(
            in_order=False, unlocked_keys=unlocked_keys, may_unlock_later=self.random.random() < 0.7
        )
        if isinstance(outcome, TxnCompleted):
            self.note_result(call, outcome.result)
        elif outcome == BUSY and self.random.random() < 0.5:
            self.calls.remove(call)
        elif outcome == BUSY:
            await self.run_alone(call, request)
        if txn.late_unlocks:
            txn.finish(await propose(txn.late_unlocks))
        if txn.may_expire_record and member.group.on_unlocked():
            await propose([(attempt.record_key, AllowExpiry(attempt.number))])
            self.schedule(self.pass_minutes)

    async def run_alone(self, call: ModelTransaction, request: TransactionRequest) -> None:
        attempt = TxnAttempt(call.label, self.next_tick(), 0, self.now_ms)
        await self.coordinate([call], transaction.Transaction(request, attempt, propose, self.check, MAJORITY))
