"""Tests that snapshot listings are strictly serializable in the model, and that the schedules catch each mutant."""

import pytest

from tests.simulation.protocol.listing_model import MUTANTS, ListingModel
from tests.support.tiers import with_seeds


@with_seeds(300, 20_000)
def test_listing_schedules_are_strictly_serializable(seeds: range) -> None:
    models = {seed: ListingModel(seed) for seed in seeds}
    assert [seed for seed, model in models.items() if not model.is_serializable()] == []
    assert sum(model.listed for model in models.values()) > len(seeds) / 4


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_listing_mutant(mutant: str) -> None:
    assert not all(ListingModel(seed, mutant).is_serializable() for seed in range(100_000))
