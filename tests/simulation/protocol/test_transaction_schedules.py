"""Tests that transactions are strictly serializable in the model, and that the schedules catch each mutant."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.intents import BUSY, CommitOrAbort, ResolveIntent, TxnAttempt, TxnRecord
from kvstore.cluster.model.requests import ALWAYS
from kvstore.cluster.transactions import transaction, write_batcher
from kvstore.cluster.transactions.transaction import Propose, Transaction
from tests.simulation.protocol.transaction_model import TransactionModel
from tests.support.tiers import with_seeds

_original_record = TxnRecord.record
_original_apply = CommitOrAbort.apply


async def _confirm_nothing(self: Transaction) -> None:
    return None


async def _drop_read_locks(self: Transaction, in_order: bool) -> object:
    """Release the lock on each key that is only read, as soon as the key has been read."""
    propose = self._propose

    async def dropping(steps: list) -> list:
        outcomes = await propose(steps)
        await propose([(key, ResolveIntent(self.attempt)) for key, lock in steps if not lock.operations[-1].writes])
        return outcomes

    self._propose = dropping
    obstacle = await _original_lock_all(self, in_order)
    self._propose = propose
    return obstacle or self._compute_result()


_original_lock_all = Transaction._lock_all


async def _confirm_last_group(self: Transaction) -> object:
    *_, keys = self._in_groups(self.intents)
    return None if await self._are_still_locked(keys) else BUSY


async def _presume_abort(attempt: TxnAttempt, key: bytes, propose: Propose) -> None:
    await propose([(key, ResolveIntent(attempt))])


async def _close_at_once(self: Transaction) -> None:
    self.may_expire_record = True


MUTANTS = {
    "a read lock is dropped early": (Transaction, "_lock_all", _drop_read_locks),
    "intents are not confirmed": (Transaction, "confirm", _confirm_nothing),
    "only the last group of intents is confirmed": (Transaction, "confirm", _confirm_last_group),
    "the decision is closed before the late unlock": (Transaction, "finish", _close_at_once),
    "the decision is forgotten with its coordinator": (transaction, "resolve", _presume_abort),
    "the decision expires while it is needed": (
        TxnRecord,
        "record",
        lambda self, ballot: _original_record(replace(self, has_open_intents=False), ballot),
    ),
    "a late prepare counts as committed": (ResolveIntent, "commits", lambda self, intent: bool(self.committed)),
    "a group goes over a verdict": (write_batcher, "RECORD_ABSENT", ALWAYS),
    "a commit may come at any time": (CommitOrAbort, "is_too_late", lambda self, ballot: False),
    "an abort is not noted": (
        CommitOrAbort,
        "apply",
        lambda self, base, ballot: self.outcome and _original_apply(self, base, ballot),
    ),
}


@with_seeds(750, 3_000)
def test_transaction_schedules_are_strictly_serializable(seeds: range) -> None:
    assert [seed for seed in seeds if not TransactionModel(seed).is_serializable()] == []


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_transaction_mutant(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[mutant])
    assert not all(TransactionModel(seed).is_serializable() for seed in range(30_000))
