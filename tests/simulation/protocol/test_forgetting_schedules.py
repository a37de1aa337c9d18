"""Tests under random schedules that forgetting locks and tokens admits no stale holder."""

import pytest

from tests.simulation.protocol.forgetting_model import MUTANTS, ForgettingModel


def test_tokens_rise_and_stale_holders_are_refused():
    assert [seed for seed in range(200) if not ForgettingModel(seed).is_correct()] == []


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_mutant(mutant):
    assert not all(ForgettingModel(seed, mutant).is_correct() for seed in range(500))
