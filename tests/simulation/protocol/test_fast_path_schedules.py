"""Tests the fast paths of the primary under random schedules, and that the schedules catch their mutants."""

from dataclasses import replace

import pytest

from kvstore.cluster.model.changes import Compute, PutChange
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import Accept, Change
from kvstore.cluster.protocol.prepared import PreparedBallot, RecordSummary
from kvstore.cluster.protocol.writes.proposer import Proposer, Steps
from kvstore.storage.record import Record
from tests.simulation.protocol.fast_path_proposers import (
    FastPathProposer,
    PlainPromiseProposer,
    SummaryComparingProposer,
    UnpreparedProposer,
)
from tests.simulation.protocol.register_model import Rules
from tests.simulation.protocol.register_presets import PRESETS, is_correct
from tests.support.tiers import with_seeds

SEEDS = 25
"""The number of seeds per preset."""
MUTANT_SEEDS = 3_000


class ComparesOneSummary(SummaryComparingProposer):
    """A mutant that trusts its own record if the first replica that replied has it too."""

    def prepared_from(self, ballot: int, summaries: list[RecordSummary]) -> PreparedBallot | None:
        return super().prepared_from(ballot, summaries[:1])


class PlainPromiseIgnoresCondition(PlainPromiseProposer):
    """A mutant that treats a create-if-absent as an unconditional put."""

    def is_plain_put(self, change: Change | Compute) -> bool:
        return isinstance(change, PutChange) and change.condition.holds(None) and change.fence is None


class ConditionalPutSkipsPrepare(UnpreparedProposer):
    """A mutant that skips the prepare for a conditional put, and so checks the condition against an absent key."""

    def may_skip_prepare(self, change: Change | Compute) -> bool:
        return isinstance(change, PutChange) and change.condition.holds(None) and change.fence is None


class PromisesWithoutTheFences(Acceptor):
    """A mutant that promises the next ballot to a sender that does not know the key's fencing tokens."""

    def sender_knew_fences_and_requests(self, message: Accept, record: Record) -> bool:
        return True


class ForgetsThatItWasSent(FastPathProposer):
    """A mutant that starts again after a failed accept as if the accept had never been sent."""

    def resume(self, accept: Accept) -> Steps:
        self.sent = None
        return (yield from self.run())


@pytest.mark.parametrize(
    "proposer", [FastPathProposer, PlainPromiseProposer, SummaryComparingProposer, UnpreparedProposer]
)
@pytest.mark.parametrize("preset", PRESETS)
@with_seeds(2, SEEDS)
def test_fast_path_schedules_are_linearizable_and_converge(preset: str, proposer: type[Proposer], seeds: range) -> None:
    for seed in seeds:
        assert is_correct(seed, PRESETS[preset], Rules(proposer=proposer)), f"{preset}: seed {seed}"


@pytest.mark.extended
@pytest.mark.parametrize(
    "mutant", [PlainPromiseIgnoresCondition, ComparesOneSummary, ConditionalPutSkipsPrepare, ForgetsThatItWasSent]
)
def test_schedules_catch_fast_path_mutant(mutant: type[Proposer]) -> None:
    presets = list(PRESETS.values())
    schedules = ((seed, presets[seed % len(presets)]) for seed in range(MUTANT_SEEDS))
    assert not all(is_correct(seed, options, Rules(proposer=mutant)) for seed, options in schedules)


@pytest.mark.extended
def test_unprepared_accept_gets_no_next_promise_on_a_fenced_key() -> None:
    """With such a promise, the next write would see no fencing token, and a former holder's write would succeed."""
    options = replace(PRESETS["fenced, one replica missed the token"], kinds=(10, 80, 10), calls=10, relay=0.02)
    seeds = range(600, 1_100)  # Lower seeds are known not to catch the mutant.
    assert all(is_correct(seed, options, Rules(proposer=UnpreparedProposer)) for seed in seeds)
    mutant = Rules(proposer=UnpreparedProposer, acceptor=PromisesWithoutTheFences())
    assert not all(is_correct(seed, options, mutant) for seed in seeds)
