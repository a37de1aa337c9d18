"""Tests under random schedules that no member holds a lease on a policy that has been replaced."""

import pytest

from kvstore.cluster.history.lease import PolicyLease
from tests.simulation.protocol.policy_lease_model import (
    ESCAPE,
    CountsFromTheReply,
    CountsMembersInsteadOfReplicas,
    DoesNotAwaitExpiry,
    ForgetsLongGrants,
    IgnoresNewerTables,
    IgnoresSuspension,
    PolicyLeaseModel,
)

SEEDS = range(100)


def test_no_lease_outlasts_a_change_that_is_in_force() -> None:
    models = [*map(PolicyLeaseModel, SEEDS)]
    assert [seed for seed in SEEDS if models[seed].violation()] == []
    assert sum(model.in_force for model in models) > len(SEEDS), "too few changes came into force"


@pytest.mark.extended
@pytest.mark.parametrize(
    "mutant",
    [
        DoesNotAwaitExpiry,
        CountsMembersInsteadOfReplicas,
        IgnoresNewerTables,
        CountsFromTheReply,
        IgnoresSuspension,
        ForgetsLongGrants,
    ],
)
def test_schedules_catch_mutant(mutant: type[PolicyLease]) -> None:
    assert any(PolicyLeaseModel(seed, mutant).violation() == ESCAPE for seed in SEEDS)
