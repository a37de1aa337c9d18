"""Tests that moving a key between replica sets under load loses nothing, and that each rule for this is needed."""

import pytest

from kvstore.cluster.membership.topology import ChangePhase
from tests.simulation.protocol.linearizability import is_linearizable
from tests.simulation.protocol.rebalancing_model import PRESETS, RebalancingModel, RebalancingRules, is_correct
from tests.support.tiers import quick_first

SEEDS = 25
MUTANTS = {
    "the-old-majority-only": (RebalancingRules(counts_the_new=False), "rebalancing to disjoint replicas"),
    "the-new-majority-only": (RebalancingRules(counts_the_old=False), "rebalancing to disjoint replicas"),
    "serves-any-epoch": (RebalancingRules(checks_epochs=False), "rebalancing to disjoint replicas"),
    "streams-while-the-old-epoch-is-served": (
        RebalancingRules(streams_in=ChangePhase.JOINT),
        "rebalancing between one and three replicas",
    ),
    "streams-from-a-minority": (RebalancingRules(lists_a_majority=False), "rebalancing to disjoint replicas"),
    "streams-no-promises": (RebalancingRules(streams_promises=False), "rebalancing, two isolated coordinators"),
    "switches-before-the-stream": (RebalancingRules(waits_for_the_stream=False), "rebalancing"),
    "turns-back-after-the-last-step": (RebalancingRules(last_step_is_final=False), "rebalancing all the time"),
}
"""The rules of each mutant, and the preset that shows it soonest."""
MUTANT_SEEDS_MAX = 5_000


@pytest.mark.parametrize("preset", quick_first(3, PRESETS))
def test_schedules_are_linearizable_during_rebalancing(preset: str) -> None:
    done = 0
    aborted = 0
    for seed in range(SEEDS):
        model = RebalancingModel(seed, PRESETS[preset], RebalancingRules())
        model.run()
        assert is_linearizable(model.history), f"{preset}: seed {seed}"
        done = done + model.count(ChangePhase.DONE)
        aborted = aborted + model.count(ChangePhase.ABORTED)
    assert min(done, aborted) > SEEDS / 4, "too few changes were completed or aborted"


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_rebalancing_mutant(mutant: str) -> None:
    rules, preset = MUTANTS[mutant]
    assert any(not is_correct(seed, PRESETS[preset], rules) for seed in range(MUTANT_SEEDS_MAX)), (
        f"{mutant} was not caught"
    )
