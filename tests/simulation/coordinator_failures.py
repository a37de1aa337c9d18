"""Scenes in which the coordinator of a transaction fails. Each is a script of a world that is QUIET."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any
from unittest.mock import patch

from kvstore.cluster.model.intents import TransactionStep, TxnApplied, WriteIntent
from tests.simulation.history import Violation
from tests.simulation.machine import Machine
from tests.simulation.options import Options
from tests.simulation.transaction_checks import SNAPSHOT
from tests.simulation.transaction_clients import Transactor
from tests.simulation.world import World

QUIET = Options(clients=0, timeout_s=5.0, duration_s=600.0, sweep_every_s=2.0)
FATES = ("killed", "power-cut", "paused", "restarted")
STEPS = 8
"""The proposals of a transfer: three keys are locked, it is decided, they are unlocked, and the decision is closed."""
BLOCKED_S_MAX = 2.0
MOMENT_S = 0.02
END_S = 60.0


async def fail(world: World, machine: Machine, fate: str, step: int, transfers: int = 1) -> asyncio.Future[Any]:
    """So many steps of the transfers are done when it meets its fate. Gives what waits for their answers."""
    await world.until(lambda: not world.what_members_do(), END_S, "all are fit")
    context = machine.process.node.context
    steps = count()
    reached = asyncio.Event()
    submit = context.submit
    client = Transactor(world, "doomed", step)

    def submit_or_hesitate(key: bytes, change: Any, *more: Any) -> None:
        if isinstance(change, TransactionStep) and next(steps) >= step:
            reached.set()
            world.loop.call_later(2 * MOMENT_S, submit, key, change, *more)
        else:
            submit(key, change, *more)

    context.submit = submit_or_hesitate
    answers = asyncio.gather(*(client.carry_out(machine.host, client.transfer_of(1)) for _ in range(transfers)))
    await reached.wait()
    await asyncio.sleep(MOMENT_S)
    context.submit = submit
    if fate == "paused":
        machine.process.life.pause()
    else:
        machine.kill(fate, is_told=fate != "power-cut")
    if fate == "restarted":
        machine.start()
    return answers


async def block_nobody(world: World, fate: str, steps: range = range(1, STEPS), transfers: int = 1) -> None:
    """After each failure another client needs all keys."""
    other = Transactor(world, "other", 0)
    for step in steps:
        answers = await fail(world, world.machines[step % 3], fate, step, transfers)
        began_s = world.loop.time()
        told = await other.carry_out((step + 1) % 3, SNAPSHOT)
        if (took_s := world.loop.time() - began_s) > BLOCKED_S_MAX or not isinstance(told, TxnApplied):
            raise Violation(f"{fate} after {step} steps, a coordinator blocks others for {took_s:.2f} s: {told}")
        world.heal()
        await answers


async def lock_again(world: World) -> None:
    """One lock of a transfer comes once more when all is over, as from a primary that was taken for dead."""
    client = Transactor(world, "client", 0)
    machine = world.machines[0]
    context = machine.process.node.context
    with patch.object(context, "submit", wraps=context.submit) as submit:
        await client.carry_out(0, client.transfer_of(1))
    late = next(call.args for call in submit.call_args_list if isinstance(call.args[1], WriteIntent))
    world.loop.call_soon(context.submit, *late, context=machine.process.life.context)
