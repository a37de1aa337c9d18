"""Scenarios in which the coordinator of a group pauses at its commit. Each is a script for the QUIET options."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.cluster.model.intents import CommitOrAbort, ResolveIntent
from kvstore.cluster.model.requests import Unknown
from kvstore.cluster.write_path.batch import ChangeBatch
from tests.simulation.coordinator_failures import END_S
from tests.simulation.group_clients import GroupClient
from tests.simulation.transaction_checks import PAIRS
from tests.simulation.world import FINAL_READ_TIMEOUT_S, SimulatedWorld

DELAY_S = 0.5
"""A step that is delayed for this long is sent only after the pause."""


async def pause_at_commit(world: SimulatedWorld, *, is_commit_sent: bool) -> None:
    """Pause the coordinator of a group before it has unlocked any key, and let the other nodes resolve the intents.

    If the commit is sent before the pause, the coordinator never learns its result.
    """
    await world.wait_until(lambda: not world.member_activity(), END_S, "all members are healthy and idle")
    machine = world.machines[world.seed % 3]
    coordinator = machine.process.node.coordinator
    submit = coordinator.submit
    reached = asyncio.Event()

    def lose_reply(batch: ChangeBatch, _: object) -> None:
        reached.set()
        batch.on_outcomes([(0, Unknown(batch.needed, 0, (), None))])

    def submit_or_delay(batch: ChangeBatch, indexes: Sequence[int] = (0,), *rejected_by: Any) -> None:
        step = batch.changes[indexes[0]][1]
        is_group_commit = isinstance(step, CommitOrAbort) and step.outcome and len(step.outcome.versions) > 2
        if is_group_commit and is_commit_sent:
            submit(replace(batch, on_outcomes=partial(lose_reply, batch)), indexes, *rejected_by)
        elif is_group_commit or isinstance(step, ResolveIntent):
            if is_group_commit:
                reached.set()
            world.loop.call_later(DELAY_S, submit, batch, indexes, *rejected_by)
        else:
            submit(batch, indexes, *rejected_by)

    client, reader = GroupClient(world, "paused", world.seed), GroupClient(world, "reader", 0)
    with patch.object(coordinator, "submit", submit_or_delay):
        responses = asyncio.gather(*(client.append_to_both(machine.host, pair) for pair in PAIRS))
        await reached.wait()
        machine.process.lifetime.pause()
        await reader.read_all_pairs(FINAL_READ_TIMEOUT_S, (machine.host + 1) % 3)
        world.heal()
        await responses
    await reader.read_all_pairs(FINAL_READ_TIMEOUT_S)
