"""Replicas that come and go under load lose nothing, and each rule of that is needed."""

from __future__ import annotations

import pytest

from kvstore.cluster.membership.topology import ChangePhase
from tests.simulation.protocol.linearizability import is_linearizable
from tests.simulation.protocol.rebalancing_model import MovingWorld, Options, Rules

PRESETS = {
    "moving": Options(),
    "moving, lossy": Options(loss=0.2, concurrency=5),
    "moving all the time": Options(moves=0.6, loss=0.03, haste=0.8),
    "moving, often turned back": Options(moves=0.03, aborts=0.2, are_disjoint=True),
    "moving between the calls": Options(sizes=(1, 3), moves=0.9, aborts=0.01, loss=0.15, concurrency=1),
    "moving under two that are apart": Options(
        sizes=(1, 3),
        moves=0.9,
        aborts=0.01,
        rests=0.98,
        loss=0.0,
        crash=0.0,
        concurrency=1,
        haste=0.9,
        skew=1,
        coordinators=2,
        are_apart=True,
        kinds=(10, 40, 50),
    ),
    "moving to three others": Options(are_disjoint=True, moves=0.3, haste=0.8),
    "moving between one and three": Options(sizes=(1, 3)),
    "moving between all sizes": Options(sizes=(3, 2, 3, 5, 4, 1), moves=0.3),
}
SEEDS = 25
MUTANTS = {
    "the-old-majority-only": (Rules(counts_the_new=False), "moving to three others"),
    "the-new-majority-only": (Rules(counts_the_old=False), "moving to three others"),
    "serves-any-epoch": (Rules(minds_epochs=False), "moving to three others"),
    "streams-while-the-old-epoch-is-served": (Rules(streams_in=ChangePhase.JOINT), "moving between one and three"),
    "streams-from-a-minority": (Rules(lists_a_majority=False), "moving to three others"),
    "streams-no-promises": (Rules(streams_promises=False), "moving under two that are apart"),
    "switches-before-the-stream": (Rules(waits_for_the_stream=False), "moving"),
    "turns-back-after-the-last-step": (Rules(last_step_is_final=False), "moving all the time"),
}
"""Mutant -> its rules, and the preset under which it is caught soonest."""
MUTANT_SEEDS_MAX = 5_000


def holds(seed: int, options: Options, rules: Rules | None = None) -> bool:
    """Whether this schedule is linearizable."""
    world = MovingWorld(seed, options, rules or Rules())
    world.run()
    return is_linearizable(world.history)


@pytest.mark.parametrize("preset", PRESETS)
def test_every_schedule_is_linearizable_while_replicas_change(preset: str) -> None:
    done = aborted = 0
    for seed in range(SEEDS):
        world = MovingWorld(seed, PRESETS[preset], Rules())
        world.run()
        assert is_linearizable(world.history), f"{preset}: seed {seed}"
        done = done + world.count(ChangePhase.DONE)
        aborted = aborted + world.count(ChangePhase.ABORTED)
    assert min(done, aborted) > SEEDS / 4, "changes end, in both ways"


@pytest.mark.parametrize("mutant", MUTANTS)
def test_each_mutant_is_caught(mutant: str) -> None:
    rules, preset = MUTANTS[mutant]
    assert any(not holds(seed, PRESETS[preset], rules) for seed in range(MUTANT_SEEDS_MAX)), f"{mutant} went unnoticed"
