"""Tests under random schedules that a row from a lost page decides no read."""

import pytest

from tests.simulation.protocol.lost_page_model import MUTANTS, LostPageModel


def test_reads_return_the_latest_write():
    assert [seed for seed in range(1_000) if not LostPageModel(seed).is_correct()] == []


@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_mutant(mutant):
    assert not all(LostPageModel(seed, mutant).is_correct() for seed in range(3_000))
