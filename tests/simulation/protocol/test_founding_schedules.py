"""Tests the rules that keep one cluster from becoming two under random schedules, and that each mutant is caught.

`FoundingModel(seed, SCENARIOS[name]).run()` replays a schedule.
"""

from __future__ import annotations

import pytest

from tests.simulation.protocol import founding_model
from tests.simulation.protocol.founding_model import SCENARIOS, FoundingModel, ModelNode, Scenario
from tests.support.tiers import with_seeds

MUTANT_SEEDS = 500


def violation(seed: int, scenario: str, node_type: type[ModelNode] = ModelNode) -> str:
    """Return the rule that a schedule breaks, or an empty string."""
    try:
        FoundingModel(seed, SCENARIOS[scenario], node_type).run()
    except AssertionError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("scenario", SCENARIOS)
@with_seeds(15, 300)
def test_schedules_keep_one_cluster_or_keep_two_apart(scenario: str, seeds: range) -> None:
    for seed in seeds:
        assert not violation(seed, scenario), f"seed {seed}"


@pytest.mark.parametrize(
    ("mutant", "scenario", "broken_rule"),
    [
        (founding_model.SkipsSilentMembers, "two of three start", "founded without a listed member"),
        (founding_model.SkipsSilentMembers, "two of three are lost, with silence", "a second cluster was founded"),
        (founding_model.IgnoresItsOwnCluster, "two of three are lost", "knows of a cluster"),
        (founding_model.ConfirmsWhileItWaits, "two of three are lost, with silence", "knows of a cluster"),
        (founding_model.ConfirmsNobodyWhileItWaits, "two of three are lost", "does not recover"),
        (founding_model.TrustsTheClusterId, "0.6.0 has split three nodes", "exchanged data"),
        (founding_model.AcceptsEveryNewNode, "0.6.0 has split three nodes", "recover from two clusters"),
        (founding_model.KnowsOnlyItself, "0.6.0 has split three nodes", "exchanged data"),
        (founding_model.NeverGivesWay, "the first node is lost", "an empty cluster serves"),
        (founding_model.GivesWayOnlyToListedNodes, "all founders are lost", "an empty cluster serves"),
        (founding_model.GivesWayWithData, "the first node is lost", "a node with data has stopped"),
    ],
)
def test_schedules_catch_founding_mutant(mutant: type[ModelNode], scenario: str, broken_rule: str) -> None:
    assert any(broken_rule in violation(seed, scenario, mutant) for seed in range(MUTANT_SEEDS))


@pytest.mark.parametrize("scenario", ["a new cluster", "a new cluster of five"])
@with_seeds(10, 300)
def test_majority_finishes_a_founding_that_a_crash_has_interrupted(scenario: str, seeds: range) -> None:
    for seed in seeds:
        FoundingModel(seed, SCENARIOS[scenario]).crash_while_founding()


def test_mutant_that_always_waits_for_every_member_does_not_finish_an_interrupted_founding() -> None:
    with pytest.raises(AssertionError, match="did not start"):
        FoundingModel(0, SCENARIOS["a new cluster"], founding_model.WaitsBesideVerifiedPeer).crash_while_founding()


def test_member_that_was_down_while_all_others_recovered_is_refused_only_by_a_mutant() -> None:
    five_members = Scenario(5, (), 5)
    FoundingModel(0, five_members).replace_all_but_one()
    with pytest.raises(AssertionError, match="were kept apart"):
        FoundingModel(0, five_members, founding_model.InheritsNothing).replace_all_but_one()
