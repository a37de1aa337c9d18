"""Tests in virtual time that transactions make progress despite coordinator failures and contention."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from kvstore.cluster.model import intents
from kvstore.cluster.model.operations import AddAction, AtomicOperation
from kvstore.cluster.transactions import service
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from tests.simulation.coordinator_failures import (
    END_S,
    FAILURE_KINDS,
    QUIET,
    STEPS,
    check_failures_do_not_block,
    fail_coordinator,
)
from tests.simulation.runner import run_seed
from tests.simulation.transaction_checks import LOGS
from tests.simulation.transaction_clients import TransactionClient
from tests.simulation.world import SimulatedWorld
from tests.support.tiers import quick_first


@pytest.mark.parametrize("failure", quick_first(1, FAILURE_KINDS))
def test_coordinator_failure_at_any_step_blocks_other_clients_only_briefly(failure: str) -> None:
    run_seed(0, QUIET, script=partial(check_failures_do_not_block, failure=failure))


@pytest.mark.parametrize("failure", quick_first(1, FAILURE_KINDS))
def test_queued_transactions_of_failed_coordinator_block_other_clients_only_briefly(failure: str) -> None:
    run_seed(
        0, QUIET, script=partial(check_failures_do_not_block, failure=failure, steps=range(150, 153), transfers=30)
    )


@pytest.mark.parametrize("failure", quick_first(1, FAILURE_KINDS))
def test_priority_lock_of_failed_coordinator_blocks_other_clients_only_briefly(failure: str) -> None:
    options = replace(QUIET, in_order_keys_max=1)
    run_seed(
        0, options, script=partial(check_failures_do_not_block, failure=failure, steps=range(150, 162, 3), transfers=30)
    )


@pytest.mark.parametrize("failure", quick_first(1, FAILURE_KINDS))
def test_batch_of_failed_coordinator_blocks_other_clients_only_briefly(failure: str) -> None:
    script = partial(check_failures_do_not_block, failure=failure, steps=range(9, 30, 4), transfers=6, is_batch=True)
    run_seed(0, replace(QUIET, idempotency_keys=1.0), script=script)


@pytest.mark.extended
def test_large_and_small_transactions_on_the_same_keys_all_complete() -> None:
    keys = [b"wide/%d" % number for number in range(60)]
    add = AtomicOperation(AddAction("1"))

    async def script(world: SimulatedWorld) -> None:
        async def add_to(client: TransactionClient, width: int) -> None:
            for _ in range(3):
                request = TransactionRequest([(key, add) for key in client.random.sample(keys, width)], 2, 5.0)
                outcome = await client.call(
                    client.node(), lambda node, bound=request: node.transactions.execute(bound), 5.0
                )
                assert isinstance(outcome, TxnCompleted), (width, outcome)

        widths = [50] * 10 + [2] * 5
        await world.wait_until(lambda: not world.member_activity(), END_S, "all members are healthy and idle")
        await asyncio.gather(*(add_to(TransactionClient(world, f"t{n}", n), width) for n, width in enumerate(widths)))

    run_seed(0, replace(QUIET, delay_s=0.002, commit_s=0.01), script=script)


@pytest.mark.extended
def test_throughput_of_a_hot_key_holds_under_overload() -> None:
    async def count_completed(world: SimulatedWorld, clients: int) -> int:
        began_s = world.loop.time()

        async def append(client: TransactionClient) -> None:
            while world.loop.time() < began_s + 4:
                await asyncio.sleep(client.random.random() / 10)
                await client.execute(client.node(), [client.new_log_line(LOGS[0])])

        await asyncio.gather(*(append(TransactionClient(world, f"t{number}", number)) for number in range(clients)))
        return sum(began_s + 1 < call.end < began_s + 4 for call in world.transactions.calls)

    async def script(world: SimulatedWorld) -> None:
        assert 0 < 0.8 * await count_completed(world, 4) <= await count_completed(world, 80)

    run_seed(0, replace(QUIET, timeout_s=1.0, delay_s=0.005, commit_s=0.01, idempotency_keys=1.0), script=script)


@pytest.mark.extended
def test_abandoned_transaction_records_are_closed_and_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("COMMIT_MS_MAX", "ABORT_RETENTION_MS", "OUTCOME_RETENTION_MS"):
        monkeypatch.setattr(intents, name, getattr(intents, name) // 50)

    async def script(world: SimulatedWorld) -> None:
        def transaction_records() -> list[bytes]:
            return [
                key
                for machine in world.machines
                for key in machine.directory.states
                if service.TXN_RECORD_PREFIX in key
            ]

        for step in range(1, STEPS):
            await fail_coordinator(world, world.machines[step % 3], "restarted", step)
        assert transaction_records()
        await world.wait_until(lambda: not transaction_records(), END_S, "the transaction records are purged")

    run_seed(0, replace(QUIET, aggressive_gc=True, purge_after_s=1.0), script=script)
