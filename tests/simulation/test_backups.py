"""Backups among transfers are of one moment, and the ledger notices where a rule for that is left out."""

from __future__ import annotations

import pytest

from kvstore.api.snapshot_pages import SnapshotIntentResolver
from kvstore.cluster.model.intents import intent_of
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.snapshots.preimages import PreimageStore
from tests.simulation.history import Violation
from tests.simulation.options import Options
from tests.simulation.world import run_seed

BUSY = Options(clients=0, transactors=6, backups=0.15, think_s=0.02, duration_s=3.0, tail=0.05, tail_s=0.1)
MISTAKES = {
    "nothing old is kept": (PreimageStore, "save", lambda *_: None),
    "verdicts are ignored": (
        SnapshotIntentResolver,
        "_resolve_intent",
        lambda _, one: SnapshotEntry.from_record(one.key, intent_of(one.to_record(1)).before),
    ),
}


def test_backups_are_of_one_moment() -> None:
    run_seed(0, BUSY)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_caught(mistake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MISTAKES[mistake])
    with pytest.raises(Violation, match="of no one moment"):
        [run_seed(seed, BUSY) for seed in range(60)]
