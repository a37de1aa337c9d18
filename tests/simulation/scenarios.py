"""Scenes: moments that chance brings about too rarely to count on. Each is a world's script."""

from __future__ import annotations

import asyncio

from kvstore.cluster.membership.steps import Join, Replace, SetReplicas
from kvstore.cluster.membership.topology import ChangePhase, Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.rebalancing.stream import STREAMED
from kvstore.cluster.runtime.tasks import poll_until
from tests.simulation.machine import Machine
from tests.simulation.operators import Operator
from tests.simulation.options import Options
from tests.simulation.world import World

THREE = Options(spares=1, clients=0, keys=12, partitions=8, timeout_s=8.0)
ONE = Options(nodes=1, spares=1, clients=0, keys=12, move_bytes_per_s=50, anti_entropy_interval_s=20.0)
UNCOMPARED = Options(clients=0, w_all=0.0, anti_entropy_interval_s=20.0)
WITHIN_S = 10.0


async def write_behind_the_stream(world: World) -> None:
    """Of ONE: its heir has some of the keys, and is down while all are written anew."""
    operator = await _begin(world)
    heir = world.machines[1]
    await operator.commit(0, [Replace("n0", "n1")])
    await world.until(lambda: STREAMED in heir.folder.metadata, WITHIN_S, "the stream has begun")
    heir.kill("in the middle of its stream")
    await _write_all(operator, 0, "behind")


async def abort_after_the_last_step(world: World) -> None:
    """Of ONE: its heir alone has taken writes when the abort comes."""
    operator = await _begin(world)
    heir = world.machines[1]
    await operator.commit(0, [Replace("n0", "n1")])
    await poll_until(lambda: heir.process.topology.is_ending, WITHIN_S, 0.001)
    await _write_all(operator, 1, "switched")
    await operator.abort(1)


async def abort_beside_the_last_step(world: World) -> None:
    """Of THREE: n0 alone knows that the last step is taken, and n1 is asked to abort."""
    operator = await _begin(world)
    _isolate_who_enters(world, ChangePhase.SWITCHED)
    await operator.commit(0, [Join("n3")])
    await poll_until(lambda: world.topology.is_ending, WITHIN_S)
    await operator.abort(1)


async def commit_twice(world: World) -> None:
    """Of THREE: n0 alone knows that a change has begun, and n1 is asked for another."""
    operator = await _begin(world)
    _isolate_who_enters(world, ChangePhase.ADMITTING)
    await operator.commit(0, [Join("n3")])
    await operator.commit(1, [SetReplicas(4)])


async def wake_up_the_replaced(world: World) -> None:
    """Of THREE: n2 is cut off amid its writes, and replaced. Then they reach n0, and the others are read."""
    operator = await _begin(world)
    network = world.network
    network.isolate(2)
    late = asyncio.ensure_future(_write_all(operator, 2, "late"))
    await world.until(lambda: not world.machines[0].process.transport.is_alive(2), WITHIN_S, "n2 seems dead")
    await operator.commit(0, [Replace("n2", "n3")])
    await world.until(lambda: "n2" not in world.topology.by_name, WITHIN_S, "n2 is replaced")
    network.isolate(0)
    network.heal(2, 0)
    network.heal(0, 2)
    await late
    for key in sorted(world.journal.by_key()):
        await operator.read(key, 1, key)
    world.machines[2].kill("it is not needed any more")


async def push_out_the_only_copy(world: World) -> None:
    """Of UNCOMPARED: n2 alone has a weak write, and the others propose an older one again under a higher ballot."""
    operator = Operator(world, "operator", 0)
    for host, value in ((0, "older"), (2, "newer")):
        world.heal()
        await world.until(world.is_everybody_whole, WITHIN_S, "all are fit")
        world.network.isolate(host)
        await operator.write(value, host, "k0", value, level=Level.WEAK)
        world.machines[host].kill("before it keeps a hint, which would be a second copy")
        await asyncio.sleep(WITHIN_S / 2)
    process = world.machines[0].process
    settled = world.loop.create_future()
    context = process.node.context
    renewal = (
        b"k0",
        FORCED_READ_BACK,
        world.topology.majority,
        context.clock.monotonic_s() + WITHIN_S,
        settled.set_result,
    )
    world.loop.call_soon(context.submit, *renewal, context=process.life.context)
    await settled


async def _begin(world: World) -> Operator:
    operator = Operator(world, "operator", 0)
    await _write_all(operator, 0, "first")
    return operator


async def _write_all(operator: Operator, host: int, value: str) -> None:
    keys = [f"k{number}" for number in range(operator.options.keys)]
    await asyncio.gather(*(operator.write(f"{value}/{key}", host, key, value) for key in keys))


def _isolate_who_enters(world: World, phase: ChangePhase) -> None:
    """The first one, before it can tell anybody."""

    def watch(machine: Machine, what: object) -> None:
        if isinstance(what, Topology) and what.last_change.phase is phase:
            world.network.isolate(machine.host)
            world.watch = lambda machine, what: None

    world.watch = watch
