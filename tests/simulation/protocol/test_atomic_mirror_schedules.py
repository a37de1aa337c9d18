"""Tests that an atomic mirror shows whole transactions in the model, and that the schedules catch each mutant."""

import pytest

from tests.simulation.protocol.atomic_mirror_model import MUTANTS, AtomicMirrorModel
from tests.support.tiers import with_seeds


@with_seeds(200, 5_000)
def test_mirror_shows_only_whole_transactions(seeds: range) -> None:
    assert [seed for seed in seeds if not AtomicMirrorModel(seed).is_atomic()] == []


def test_mirror_advances_under_constant_writes_without_snapshot_listings() -> None:
    models = [AtomicMirrorModel(seed, is_healthy=True) for seed in range(50)]
    assert all(model.is_atomic() for model in models)
    assert sum(len(model.shown) for model in models) > 3 * len(models)


@pytest.mark.parametrize("mutant", MUTANTS)
def test_schedules_catch_atomic_mirror_mutant(mutant: str) -> None:
    assert not all(AtomicMirrorModel(seed, mutant).is_atomic() for seed in range(5_000))
