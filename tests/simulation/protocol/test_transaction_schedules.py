"""Tests that transactions are strictly serializable in the model, and that the schedules catch each mutant."""

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.intents import (
    BUSY,
    CommitOrAbort,
    ResolveIntent,
    TxnAttempt,
    TxnRecord,
    WriteIntent,
    visible_record,
)
from kvstore.cluster.model.requests import ALWAYS
from kvstore.cluster.transactions import batch_transaction, transaction
from kvstore.cluster.transactions.batch_transaction import BatchTransaction
from kvstore.cluster.transactions.group import Group
from kvstore.cluster.transactions.transaction import Propose, Transaction
from kvstore.storage.record import Record
from tests.simulation import group_patches
from tests.simulation.protocol import first_ballot_model, transaction_model
from tests.simulation.protocol.first_ballot_model import FirstBallotModel
from tests.simulation.protocol.group_model import GroupModel
from tests.simulation.protocol.transaction_model import TransactionModel
from tests.support.tiers import with_seeds

_original_record = TxnRecord.record
_original_apply = CommitOrAbort.apply
_original_confirm = Transaction.confirm
_original_run_member = batch_transaction._run_member


def _keep_writes_of_failed_member(operations: list, *state: dict) -> tuple:
    result, _ = _original_run_member(operations, *state)
    return result, _original_run_member(operations[: getattr(result, "index", None)], *state)[1]


async def _confirm_nothing(self: Transaction) -> None:
    return None


async def _confirm_only_intents(self: Transaction) -> object:
    self._held = {key: outcome for key, outcome in self._held.items() if key in self.intents}
    return await _original_confirm(self)


async def _confirm_last_group(self: Transaction) -> object:
    *_, keys = self._in_groups(self._held)
    return None if await self._are_unchanged(keys) else BUSY


def _read_under_any_intent(record: Record) -> Record:
    return visible_record(record).with_ballot(record.ballot, weak=False)


async def _presume_abort(attempt: TxnAttempt, key: bytes, propose: Propose) -> None:
    await propose([(key, ResolveIntent(attempt))])


def _close_at_once(self: Transaction, outcomes: object) -> None:
    self.may_expire_record = True


MUTANTS = {
    "reads are not confirmed": (Transaction, "confirm", _confirm_only_intents),
    "a second read is not compared with the first": (transaction, "_state_of", lambda record: None),
    "a read ignores a transaction that changes the key": (
        transaction_model,
        "ignoring_read_lock",
        _read_under_any_intent,
    ),
    "intents are not confirmed": (Transaction, "confirm", _confirm_nothing),
    "a primary commits without confirming": (TransactionModel, "completes_confirmation", lambda *_: True),
    "only the last group of intents is confirmed": (Transaction, "confirm", _confirm_last_group),
    "the decision is closed although a late unlock has failed": (Transaction, "finish", _close_at_once),
    "the decision is forgotten with its coordinator": (transaction, "resolve", _presume_abort),
    "the decision expires while it is needed": (
        TxnRecord,
        "record",
        lambda self, ballot: _original_record(replace(self, has_open_intents=False), ballot),
    ),
    "a late prepare counts as committed": (ResolveIntent, "commits", lambda self, intent: bool(self.committed)),
    "a group goes over a verdict": (batch_transaction, "RECORD_ABSENT", ALWAYS),
    "a batch is not confirmed": (BatchTransaction, "confirm", _confirm_nothing),
    "a batch completes a duplicate of its intent": (WriteIntent, "completes", lambda self, intent: True),
    "a failed member keeps its earlier writes": (batch_transaction, "_run_member", _keep_writes_of_failed_member),
    "a commit may come at any time": (CommitOrAbort, "is_too_late", lambda self, ballot: False),
    "an abort is not noted": (
        CommitOrAbort,
        "apply",
        lambda self, base, ballot: self.outcome and _original_apply(self, base, ballot),
    ),
}
GROUP_MUTANTS = {
    "members share a key": (Group, "join", group_patches.join_with_any_keys),
    "a member is added after the seal": (Group, "add", group_patches.add_after_seal),
    "only one intent of a member is listed": (Group, "add", group_patches.add_only_first_key),
    "the intents of a failed member are listed": (
        Transaction,
        "_lock_all",
        group_patches.list_intents_of_failed_member,
    ),
    "an unknown commit counts as an abort": (transaction, "store_outcome", group_patches.take_unknown_for_abort),
    "an abort by another node is ignored": (transaction, "store_outcome", group_patches.ignore_abort),
    "the record expires after the first member has unlocked": (Group, "on_unlocked", lambda self: True),
    "members are not confirmed": (Transaction, "confirm", _confirm_nothing),
}


@with_seeds(200, 3_000)
def test_transaction_schedules_are_strictly_serializable(seeds: range) -> None:
    assert [seed for seed in seeds if not TransactionModel(seed).is_serializable()] == []


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_transaction_mutant(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[mutant])
    assert not all(TransactionModel(seed).is_serializable() for seed in range(30_000))


@with_seeds(200, 5_000)
def test_schedules_with_a_group_are_strictly_serializable(seeds: range) -> None:
    assert [seed for seed in seeds if not GroupModel(seed).is_serializable()] == []


@pytest.mark.extended
@pytest.mark.parametrize("mutant", GROUP_MUTANTS)
def test_schedules_catch_group_mutant(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*GROUP_MUTANTS[mutant])
    assert not all(GroupModel(seed).is_serializable() for seed in range(30_000))


@with_seeds(500, 10_000)
def test_transaction_record_with_a_lowest_ballot_has_one_outcome(seeds: range) -> None:
    assert [seed for seed in seeds if not FirstBallotModel(seed).has_one_outcome()] == []


@pytest.mark.extended
@pytest.mark.parametrize("mutant", first_ballot_model.MUTANTS)
def test_schedules_catch_lowest_ballot_mutant(mutant: str) -> None:
    assert not all(FirstBallotModel(seed, mutant).has_one_outcome() for seed in range(10_000))
