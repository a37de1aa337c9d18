"""Tests that no second cluster forms in the founding scenarios, and that the scenarios catch each mutant."""

from contextlib import ExitStack

import pytest

from tests.simulation.founding import scenarios
from tests.simulation.founding.mutants import MUTANTS
from tests.simulation.founding.scenarios import SCENARIOS, majority_is_wiped
from tests.simulation.founding.world import Scenario, Violation, simulate
from tests.support.tiers import extended, quick_first, with_seeds

MUTANT_SEEDS = 40
QUICK_SCENARIOS = (
    scenarios.listed_member_never_starts,
    scenarios.crash_interrupts_founding,
    scenarios.majority_is_wiped,
    scenarios.member_list_is_extended,
    scenarios.wiped_majority_has_wrong_secret,
    scenarios.split_with_data_on_both_sides,
    scenarios.only_founder_is_wiped,
    scenarios.only_founder_is_wiped_and_starts_first,
)


def violation(scenario: Scenario, seed: int) -> str:
    """Return the rule that a run breaks, or an empty string."""
    try:
        simulate(scenario, seed)
    except Violation as error:
        return str(error)
    return ""


@pytest.mark.parametrize("scenario", [each if each in QUICK_SCENARIOS else extended(each) for each in SCENARIOS])
@with_seeds(1, 20)
def test_nodes_keep_one_cluster_or_keep_two_apart(scenario: Scenario, seeds: range) -> None:
    for seed in seeds:
        assert not violation(scenario, seed), f"seed {seed}"


@pytest.mark.parametrize("name", quick_first(3, MUTANTS))
def test_scenarios_catch_founding_mutant(name: str) -> None:
    mutant = MUTANTS[name]
    with ExitStack() as stack:
        for each in mutant.patches:
            stack.enter_context(each)
        assert any(mutant.violation in violation(mutant.scenario, seed) for seed in range(MUTANT_SEEDS))


@pytest.mark.extended
def test_seed_determines_the_run() -> None:
    assert simulate(majority_is_wiped, 0) == simulate(majority_is_wiped, 0)
