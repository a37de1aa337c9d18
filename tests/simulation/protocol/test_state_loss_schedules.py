"""Tests recovery from state loss under random schedules, and that each weaker way to recover is caught.

A failure prints the preset and the seed. `StateLossModel(seed, PRESETS[name], Rules(), STATE_LOSS_CHANCE)` replays that
schedule.
"""

import pytest

from tests.simulation.protocol.register_model import Rules
from tests.simulation.protocol.state_loss_model import (
    PRESETS,
    STATE_LOSS_CHANCE,
    CopiesFromBoth,
    CopiesFromOne,
    CopiesWithoutFences,
    ListsBeforeThePromise,
    StateLossModel,
    VotesAfterStateLoss,
    is_correct,
)
from tests.support.tiers import with_seeds

SEEDS = 150


@pytest.mark.parametrize("preset", PRESETS)
@with_seeds(15, SEEDS)
def test_schedules_with_state_loss_are_linearizable_and_converge(preset: str, seeds: range) -> None:
    for seed in seeds:
        assert is_correct(seed, PRESETS[preset], Rules()), f"{preset}: seed {seed}"


def test_schedules_contain_state_loss() -> None:
    models = [StateLossModel(seed, PRESETS["state loss"], Rules(), STATE_LOSS_CHANCE) for seed in range(50)]
    for model in models:
        model.run()
    assert sum(model.losses for model in models) > 50


PLAIN = PRESETS["state loss"]
LOSSY = PRESETS["state loss, lossy"]
MISSED_FENCE = PRESETS["state loss, one replica missed a fencing token"]
MUTANTS = {
    # An acknowledged write is lost.
    "votes-after-amnesia": (Rules(), VotesAfterStateLoss, PLAIN, 2_000),
    # The one source replica has missed the write itself.
    "recovers-by-copying-from-one": (Rules(), CopiesFromOne, PLAIN, 4_000),
    # An accept that the replica granted before the loss reaches a second replica after the copy.
    "recovers-by-copying-from-both": (Rules(), CopiesFromBoth, PLAIN, 8_000),
    # An accept that the replica granted before the loss reaches a second one between the listing and the promise.
    "lists-before-the-promise": (Rules(), ListsBeforeThePromise, LOSSY, 4_000),
    # The replica copies from the peer that has missed a fencing token.
    "recovery-copies-without-fences": (Rules(), CopiesWithoutFences, MISSED_FENCE, 4_000),
}
"""The rules and recovery of each mutant, the preset that shows it soonest, and the seeds that must catch it.

The comment above a mutant says what goes wrong.
"""


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_recovery_mutant(mutant: str) -> None:
    rules, recovery, options, seeds = MUTANTS[mutant]

    assert any(not is_correct(seed, options, rules, recovery) for seed in range(seeds)), f"{mutant} was not caught"
