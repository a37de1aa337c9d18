"""Tests that backups taken during transfers are consistent, and that the simulator catches mutants that break this."""

import pytest

from kvstore.api.bodies.snapshot_pages import SnapshotIntentResolver
from kvstore.cluster.model.intents import intent_of
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.snapshots.preimages import _Backup
from tests.simulation.history import Violation
from tests.simulation.options import SimulationOptions
from tests.simulation.runner import run_seed

BUSY = SimulationOptions(
    clients=0, transaction_clients=6, backups=0.15, think_s=0.02, duration_s=3.0, tail=0.05, tail_s=0.1
)
MUTANTS = {
    "nothing old is kept": (_Backup, "save", lambda *_: None),
    "verdicts are ignored": (
        SnapshotIntentResolver,
        "_resolve_intent",
        lambda _, entry: SnapshotEntry.from_record(entry.key, intent_of(entry.to_record(1)).before),
    ),
}


@pytest.mark.extended
def test_backup_matches_a_single_point_in_time() -> None:
    run_seed(0, BUSY)


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_simulator_catches_backup_mutant(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(Violation, match="Inconsistent backup"):
        [run_seed(seed, BUSY) for seed in range(60)]
