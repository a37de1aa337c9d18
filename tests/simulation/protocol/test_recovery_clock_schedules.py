"""Tests under random schedules that a recovery passes all forgotten ballots without running ahead of the clocks."""

import pytest

from kvstore.cluster.recovery.forgotten_ballots import ForgottenBallots
from tests.simulation.protocol.recovery_clock_model import (
    IgnoresClocks,
    IgnoresRestarts,
    IgnoresSilentMembers,
    JumpsAhead,
    WaitsOutAJump,
    violation,
)

SEEDS = range(1_000)


def test_recovery_waits_just_long_enough_for_its_clock() -> None:
    assert {seed: found for seed in SEEDS if (found := violation(seed))} == {}


@pytest.mark.parametrize(
    ("mutant", "expected"),
    [
        (JumpsAhead, "the recovery moves the ballots ahead of the clocks"),
        (IgnoresSilentMembers, "the ballot is not above a forgotten one"),
        (IgnoresClocks, "the ballot is not above a forgotten one"),
        (IgnoresRestarts, "the ballot is not above a forgotten one"),
        (WaitsOutAJump, "the recovery waits too long"),
    ],
)
def test_schedules_catch_mutant(mutant: type[ForgottenBallots], expected: str) -> None:
    assert any(violation(seed, mutant) == expected for seed in SEEDS)
