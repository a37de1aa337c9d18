"""Runs the history clients with long and short histories. test_seeds.py runs them under random faults."""

from dataclasses import replace

import pytest

from tests.simulation.faults import BY_NAME, HISTORY, catch
from tests.simulation.runner import run_seed
from tests.support.tiers import quick_first

FAULTY = replace(HISTORY, duration_s=6.0, kills_rate=0.4, down_s=0.3, loss=0.01, timeout_s=1.0)
OPTIONS = {
    "long histories": replace(HISTORY, keep_versions=30, request_ids=0.5, skew_s=0.3),
    "erasures and policy changes": replace(FAULTY, keep_versions=5, erasures=0.05, policy_changes=0.05),
    "restarts with wrong clocks": replace(FAULTY, duration_s=10.0, jumps_rate=0.5, far_jumps=1.0, kills_rate=0.8),
}


@pytest.mark.extended
@pytest.mark.parametrize("seed", quick_first(1, range(10)))
@pytest.mark.parametrize("name", quick_first(1, OPTIONS))
def test_entries_and_plans_match_the_changes(name: str, seed: int) -> None:
    assert run_seed(seed, OPTIONS[name]).history_outcomes["ok"] > 50, "too few operations succeeded"


@pytest.mark.extended
def test_rollback_of_half_a_transaction_is_caught() -> None:
    caught = catch(BY_NAME["history-time-per-key"])
    assert caught is not None
    assert caught.violation.startswith("History of")
