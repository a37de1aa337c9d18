"""Tests that no member takes a clone for a peer with a new IP address, and that each mutant is caught."""

import pytest

from tests.simulation.protocol import new_address_model as model

SEEDS = range(100)


def test_members_learn_new_addresses_and_never_use_a_clone() -> None:
    assert sum(map(model.run, SEEDS)) > len(SEEDS)


@pytest.mark.parametrize(
    "mutant", [model.TrustsTheSourceAddress, model.ComparesOnlyNames, model.KeepsTheAddressForAnyProcess]
)
def test_mutant_uses_a_clone(mutant: type[model.ModelMember]) -> None:
    with pytest.raises(AssertionError, match="uses a clone"):
        sum(model.run(seed, mutant) for seed in SEEDS)
