"""Tests under random schedules that no majority confirms a token table that lacks an acknowledged change."""

import pytest

from kvstore.cluster.tokens.lease import TokenLease
from tests.simulation.protocol.token_lease_model import (
    ESCAPE,
    CountsFromTheReply,
    GrantsWithAFetchedCopy,
    IgnoresNewerCopies,
    LetsALateReadWin,
    TakesTwoForAMajority,
    TokenLeaseModel,
)


@pytest.mark.parametrize("seeds", [15, pytest.param(200, marks=pytest.mark.extended)])
def test_confirmed_copy_has_every_acknowledged_change(seeds: int) -> None:
    models = [*map(TokenLeaseModel, range(seeds))]
    assert [seed for seed, model in enumerate(models) if model.violation()] == []
    assert sum(model.confirmations_without_replicas for model in models) > seeds


@pytest.mark.parametrize(
    "mutant",
    [
        TakesTwoForAMajority,
        IgnoresNewerCopies,
        CountsFromTheReply,
        *(pytest.param(rare, marks=pytest.mark.extended) for rare in (GrantsWithAFetchedCopy, LetsALateReadWin)),
    ],
)
def test_schedules_catch_mutant(mutant: type[TokenLease]) -> None:
    assert any(TokenLeaseModel(seed, mutant).violation() == ESCAPE for seed in range(500))
