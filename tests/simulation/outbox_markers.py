"""Scenarios in which outbox markers are deleted. The final check of a run finds a change that did not count once."""

import asyncio
from typing import TYPE_CHECKING

from kvstore.cluster.membership.steps import Replace
from kvstore.cluster.model.outbox import RETIRED_RUNS_KEY, RETIRED_RUNS_MAX, RetiredRun, RetiredRuns
from kvstore.cluster.outbox.delivery import MARKER_PREFIX
from kvstore.cluster.outbox.progress import PROGRESS_PREFIX
from kvstore.storage.engine import OUTBOX_METADATA
from tests.simulation.operators import Operator
from tests.simulation.options import SimulationOptions
from tests.simulation.outbox_clients import KEYS, OutboxClient

if TYPE_CHECKING:
    from tests.simulation.machine import Machine
    from tests.simulation.world import SimulatedWorld

OPTIONS = SimulationOptions(clients=0, partitions=8, duration_s=600.0, anti_entropy_interval_s=20.0, sweep_every_s=5.0)
WEEK_MS = 7 * 86_400_000
SWEEP_S = 12.0
"""A sweep that is due has finished after this long."""


async def old_copy_returns(world: SimulatedWorld, *, is_evicted: bool = False) -> None:
    """Bring back delivered changes after their markers are gone, beside new ones that were taken with a slow clock."""
    owner = _owner(world)
    await _change_while_cut_off(world, owner)
    copy = {name: value for name, value in owner.directory.metadata.items() if name.startswith(OUTBOX_METADATA)}
    await _restart(world, owner)
    await _deliver(world, owner)
    await _outlive_markers(world, MARKER_PREFIX)
    if is_evicted:
        await _evict_retired_runs(world)
    owner.clock.skew_ms -= 2 * WEEK_MS
    world.network.isolate(owner.host)
    await _restart(world, owner, copy)
    await _change_while_cut_off(world, owner, ("log/0", "log/1"))  # An estimate of a counter would be too high.
    owner.clock.skew_ms += 2 * WEEK_MS
    await _restart(world, owner)
    await _deliver(world, owner)


async def very_old_copy_returns(world: SimulatedWorld) -> None:
    await old_copy_returns(world, is_evicted=True)


async def member_returns_after_a_week(world: SimulatedWorld) -> None:
    """Let a member be away with a waiting change, although it has delivered later ones to other partitions."""
    owner = _owner(world)
    await _change_with_one_delayed(world, owner)
    owner.kill("for a week")
    await _pass_a_week(world)
    await _restart(world, owner)
    await _deliver(world, owner)


async def change_outlasts_many_runs(world: SimulatedWorld) -> None:
    """Keep a change waiting on a live member, while a run that delivered after it could be retired and evicted."""
    owner = _owner(world)
    other = world.machines[(owner.host + 1) % 3]
    await _change_with_one_delayed(world, owner)
    await OutboxClient(world, "client", 0).change(other.host, "log/1")
    await _deliver(world, other)
    await _restart(world, other)
    await _pass_a_week(world)
    await _evict_retired_runs(world)
    await _restart(world, owner)
    await _deliver(world, owner)


async def idle_run_continues(world: SimulatedWorld) -> None:
    """Repeat a run's first transaction, as if it had been delayed for a week."""
    owner = _owner(world)
    delivery, requests = owner.process.node.outbox.delivery, []
    transact = delivery._transact
    delivery._transact = lambda request: requests.append(request) or transact(request)
    client = OutboxClient(world, "client", 0)
    await client.change(owner.host, "log/0")
    await _deliver(world, owner)
    await _pass_a_week(world)
    await client.call(owner.host, lambda _: transact(requests[0]), 5.0)


async def member_is_replaced(world: SimulatedWorld) -> None:
    await OutboxClient(world, "client", 0).change(0, "log/0")
    await Operator(world, "operator", 0).commit(1, [Replace("n0", "n3")])
    await world.wait_until(lambda: "n0" not in world.topology.by_name, 60.0, "n0 has left")
    await _outlive_markers(world, MARKER_PREFIX, PROGRESS_PREFIX)


def _owner(world: SimulatedWorld) -> Machine:
    """Return a member that does not run the sweep."""
    return world.machine_of(world.preference_list(RETIRED_RUNS_KEY)[-1])


async def _change_while_cut_off(world: SimulatedWorld, owner: Machine, keys: tuple[str, ...] = KEYS) -> None:
    world.network.isolate(owner.host)
    await asyncio.sleep(5)
    for key in keys:
        await OutboxClient(world, "client", 0).change(owner.host, key)
        assert world.changes[-1].acknowledged_s <= world.loop.time()


async def _change_with_one_delayed(world: SimulatedWorld, owner: Machine) -> None:
    node = owner.process.node
    node.outbox.delivery._busy.add(node.services.trees.partition_of(KEYS[0].encode()))
    for key in KEYS:
        await OutboxClient(world, "client", 0).change(owner.host, key)
    await world.wait_until(lambda: len(node.outbox.store.by_partition) == 1, 30.0, "the others are delivered")


async def _restart(world: SimulatedWorld, machine: Machine, metadata: dict[str, bytes] | None = None) -> None:
    machine.kill("to end its run")
    machine.directory.metadata.update(metadata or {})
    machine.start()
    await world.wait_until(lambda: machine.process.is_serving, 30.0, "the node is back")


async def _deliver(world: SimulatedWorld, owner: Machine) -> None:
    for link in world.network.links:
        world.network.heal(*link)
    await world.wait_until(lambda: not owner.process.node.outbox.store.requests, 30.0, "all is delivered")


async def _pass_a_week(world: SimulatedWorld) -> None:
    for machine in world.machines:
        machine.clock.skew_ms += WEEK_MS
    await asyncio.sleep(SWEEP_S)


async def _outlive_markers(world: SimulatedWorld, *prefixes: bytes) -> None:
    def has_markers() -> bool:
        states = (item for member in world.members for item in member.directory.states.items())
        return any(key.startswith(prefixes) and state.record and state.record.value for key, state in states)

    assert has_markers()
    await _pass_a_week(world)
    await world.wait_until(lambda: not has_markers(), 30.0, "the markers are deleted")


async def _evict_retired_runs(world: SimulatedWorld) -> None:
    """Record as many later runs as the table holds, which is quicker than restarting that often."""

    def filled(stored: bytes | None, now_ms: int) -> bytes:
        retired = RetiredRuns.decode(stored)
        for run in range(RETIRED_RUNS_MAX):
            retired = retired.including(run, RetiredRun(1, now_ms))
        assert retired.runs.keys() == set(range(RETIRED_RUNS_MAX))
        return retired.encode()

    client = OutboxClient(world, "client", 0)
    changed = await client.call(0, lambda node: node.locks.registers.of(RETIRED_RUNS_KEY).change(filled, 5.0), 5.0)
    assert changed.is_new
