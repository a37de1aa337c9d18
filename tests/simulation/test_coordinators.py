"""A transaction's coordinator fails before each of its steps, and with many transactions that wait for one key."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from kvstore.cluster.protocol import intents
from kvstore.cluster.transactions import transactions
from tests.simulation.coordinators import END_S, FATES, QUIET, STEPS, block_nobody, fail
from tests.simulation.world import World, run_seed


@pytest.mark.parametrize("fate", FATES)
def test_a_coordinator_that_fails_at_any_step_blocks_nobody_for_long(fate: str) -> None:
    run_seed(0, QUIET, script=partial(block_nobody, fate=fate))


@pytest.mark.parametrize("fate", FATES)
def test_nor_do_its_transactions_that_stand_in_line(fate: str) -> None:
    run_seed(0, QUIET, script=partial(block_nobody, fate=fate, steps=range(150, 153), transfers=30))


def test_decisions_that_were_left_open_are_closed_and_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("COMMIT_MS_MAX", "ABORT_KEPT_MS", "VERDICT_KEPT_MS"):
        monkeypatch.setattr(intents, name, getattr(intents, name) // 50)

    async def script(world: World) -> None:
        def decisions() -> list[bytes]:
            return [key for one in world.machines for key in one.folder.states if transactions.DECISIONS in key]

        for step in range(1, STEPS):
            await fail(world, world.machines[step % 3], "restarted", step)
        assert decisions()
        await world.until(lambda: not decisions(), END_S, "the decisions are purged")

    run_seed(0, replace(QUIET, hasty_floors=True, purge_after_s=1.0), script=script)
