"""Transactions get on, in virtual time: where their coordinators fail, and where too many want one key."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from kvstore.cluster.model import intents
from kvstore.cluster.model.operations import AddAction, AtomicOperation
from kvstore.cluster.transactions import service
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from tests.simulation.coordinator_failures import END_S, FATES, QUIET, STEPS, block_nobody, fail
from tests.simulation.transaction_checks import LOGS
from tests.simulation.transaction_clients import Transactor
from tests.simulation.world import World, run_seed


@pytest.mark.parametrize("fate", FATES)
def test_a_coordinator_that_fails_at_any_step_blocks_nobody_for_long(fate: str) -> None:
    run_seed(0, QUIET, script=partial(block_nobody, fate=fate))


@pytest.mark.parametrize("fate", FATES)
def test_nor_do_its_transactions_that_stand_in_line(fate: str) -> None:
    run_seed(0, QUIET, script=partial(block_nobody, fate=fate, steps=range(150, 153), transfers=30))


@pytest.mark.parametrize("fate", FATES)
def test_nor_does_one_that_has_precedence_or_waits_for_it(fate: str) -> None:
    options = replace(QUIET, in_order_keys_max=1)
    run_seed(0, options, script=partial(block_nobody, fate=fate, steps=range(150, 162, 3), transfers=30))


def test_wide_and_narrow_transactions_at_the_same_keys_all_get_through() -> None:
    keys = [b"wide/%d" % number for number in range(60)]
    add = AtomicOperation(AddAction("1"))

    async def script(world: World) -> None:
        async def add_to(client: Transactor, width: int) -> None:
            for _ in range(3):
                request = TransactionRequest([(key, add) for key in client.random.sample(keys, width)], 2, 5.0)
                ended = await client.ask(client.node(), lambda node, one=request: node.transactions.execute(one), 5.0)
                assert isinstance(ended, TxnCompleted), (width, ended)

        widths = [50] * 10 + [2] * 5
        await world.until(lambda: not world.what_members_do(), END_S, "all are fit")
        await asyncio.gather(*(add_to(Transactor(world, f"t{n}", n), width) for n, width in enumerate(widths)))

    run_seed(0, replace(QUIET, delay_s=0.002, commit_s=0.01), script=script)


def test_a_key_that_too_many_want_serves_as_many_as_ever() -> None:
    async def served(world: World, clients: int) -> int:
        began_s = world.loop.time()

        async def append(client: Transactor) -> None:
            while world.loop.time() < began_s + 4:
                await asyncio.sleep(client.random.random() / 10)
                await client.carry_out(client.node(), [client.line_in(LOGS[0])])

        await asyncio.gather(*(append(Transactor(world, f"t{number}", number)) for number in range(clients)))
        return sum(began_s + 1 < deal.end < began_s + 4 for deal in world.ledger.deals)

    async def script(world: World) -> None:
        assert 0 < 0.8 * await served(world, 4) <= await served(world, 80)

    run_seed(0, replace(QUIET, timeout_s=1.0, delay_s=0.005, commit_s=0.01, repeated=1.0), script=script)


def test_decisions_that_were_left_open_are_closed_and_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("COMMIT_MS_MAX", "ABORT_RETENTION_MS", "OUTCOME_RETENTION_MS"):
        monkeypatch.setattr(intents, name, getattr(intents, name) // 50)

    async def script(world: World) -> None:
        def decisions() -> list[bytes]:
            return [key for one in world.machines for key in one.folder.states if service.TXN_RECORD_PREFIX in key]

        for step in range(1, STEPS):
            await fail(world, world.machines[step % 3], "restarted", step)
        assert decisions()
        await world.until(lambda: not decisions(), END_S, "the decisions are purged")

    run_seed(0, replace(QUIET, hasty_floors=True, purge_after_s=1.0), script=script)
