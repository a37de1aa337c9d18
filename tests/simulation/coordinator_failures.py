"""Scenarios in which the coordinator of a transaction fails. Each is a script for a run with the QUIET options."""

import asyncio
from collections.abc import Sequence
from itertools import count
from typing import Any
from unittest.mock import patch

from kvstore.cluster.model.intents import TransactionStep, TxnApplied, WriteIntent
from kvstore.cluster.model.operations import AddAction, AtomicOperation
from kvstore.cluster.transactions.write_batcher import OPERATIONS_MAX
from kvstore.cluster.write_path.batch import ChangeBatch
from tests.simulation.history import Violation
from tests.simulation.machine import Machine
from tests.simulation.options import SimulationOptions
from tests.simulation.transaction_checks import ACCOUNTS, SNAPSHOT
from tests.simulation.transaction_clients import TransactionClient
from tests.simulation.world import SimulatedWorld

QUIET = SimulationOptions(clients=0, timeout_s=5.0, duration_s=600.0, sweep_every_s=2.0)
"""Options without random clients or faults."""
FAILURE_KINDS = ("killed", "power-cut", "paused", "restarted")
STEPS = 8
"""The number of proposals in a transfer: lock three keys, commit, unlock three keys, and close the record."""
BLOCKED_S_MAX = 2.0
"""The longest time for which a failed coordinator may block other clients."""
STEP_DELAY_S = 0.02
END_S = 60.0


async def fail_coordinator(
    world: SimulatedWorld, machine: Machine, failure: str, step: int, transfers: int = 1, *, is_batch: bool = False
) -> asyncio.Future[Any]:
    """Start transfers on the machine, and make it fail after `step` proposals. Return a future of the responses."""
    await world.wait_until(lambda: not world.member_activity(), END_S, "all members are healthy and idle")
    coordinator = machine.process.node.coordinator
    steps = count()
    reached = asyncio.Event()
    submit = coordinator.submit
    client = TransactionClient(world, "doomed", step)

    def submit_or_delay(batch: ChangeBatch, indexes: Sequence[int] = (0,), *rejected_by: Any) -> None:
        if isinstance(batch.changes[indexes[0]][1], TransactionStep) and not rejected_by and next(steps) >= step:
            reached.set()
            world.loop.call_later(2 * STEP_DELAY_S, submit, batch, indexes)
        else:
            submit(batch, indexes, *rejected_by)

    coordinator.submit = submit_or_delay
    # Transfers with too many operations for a batch wait at the primaries instead of at their coordinator.
    padding = [] if is_batch or transfers == 1 else [(ACCOUNTS[0], AtomicOperation(AddAction("0")))] * OPERATIONS_MAX
    responses = asyncio.gather(
        *(client.execute(machine.host, [*padding, *client.new_transfer(1)]) for _ in range(transfers))
    )
    await reached.wait()
    await asyncio.sleep(STEP_DELAY_S)
    coordinator.submit = submit
    if failure == "paused":
        machine.process.lifetime.pause()
    else:
        machine.kill(failure, notifies_peers=failure != "power-cut")
    if failure == "restarted":
        machine.start()
    return responses


async def check_failures_do_not_block(
    world: SimulatedWorld, failure: str, steps: range = range(1, STEPS), transfers: int = 1, *, is_batch: bool = False
) -> None:
    """Fail a coordinator at each step, and check that another client can read all its keys soon afterwards."""
    other = TransactionClient(world, "other", 0)
    for step in steps:
        responses = await fail_coordinator(world, world.machines[step % 3], failure, step, transfers, is_batch=is_batch)
        began_s = world.loop.time()
        result = await other.execute((step + 1) % 3, SNAPSHOT)
        if (took_s := world.loop.time() - began_s) > BLOCKED_S_MAX or not isinstance(result, TxnApplied):
            raise Violation(
                f"A coordinator ({failure} after {step} steps) blocked another client for {took_s:.2f} s: {result}"
            )
        world.heal()
        await responses


async def resend_intent(world: SimulatedWorld) -> None:
    """Deliver one intent of a finished transfer again, as a primary that was presumed dead could."""
    client = TransactionClient(world, "client", 0)
    machine = world.machines[0]
    node = machine.process.node
    with patch.object(node.coordinator, "submit", wraps=node.coordinator.submit) as submit:
        await client.execute(0, client.new_transfer(1))
    batches = (call.args[0] for call in submit.call_args_list)
    late = next(batch for batch in batches if isinstance(batch.changes[0][1], WriteIntent))
    resent = (*late.changes[0], late.needed, late.deadline_s, lambda _: None)
    world.loop.call_soon(node.context.submit, *resent, context=machine.process.lifetime.context)
