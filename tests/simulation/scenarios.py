"""Scripted scenarios for situations that random faults produce too rarely."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from math import inf
from unittest.mock import patch

from kvstore.cluster.membership.steps import Join, Replace, SetReplicas
from kvstore.cluster.membership.topology import ChangePhase, Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import Condition, ConditionKind, ListOk, ListRequest, ReadOk, ReadRequest
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany
from kvstore.cluster.protocol.messages.snapshots import MarkRange
from kvstore.cluster.rebalancing.stream import STREAMED
from kvstore.cluster.runtime.tasks import poll_until
from tests.simulation.history import Violation
from tests.simulation.history_clients import KEYS, HistoryClient
from tests.simulation.loop import WALL_START_MS
from tests.simulation.machine import Machine
from tests.simulation.operators import Operator
from tests.simulation.options import SimulationOptions
from tests.simulation.partitions import LATER_S
from tests.simulation.snapshot_listings import list_one_moment
from tests.simulation.world import SimulatedWorld
from tests.support.memory_engine import MemoryDirectory

THREE_NODES = SimulationOptions(spares=1, clients=0, keys=12, partitions=8, timeout_s=8.0)
ONE_NODE = SimulationOptions(
    nodes=1, spares=1, clients=0, keys=12, move_bytes_per_s=50, anti_entropy_interval_s=20.0, catches_up=False
)
SLOW_ANTI_ENTROPY = SimulationOptions(clients=0, w_all=0.0, anti_entropy_interval_s=20.0, catches_up=False)
ONE_SPARE = SimulationOptions(
    spares=1, clients=0, keys=12, partitions=8, w_all=0.0, anti_entropy_interval_s=20.0, catches_up=False
)
QUICK_PURGES = SimulationOptions(clients=0, keys=12, aggressive_gc=True, purge_after_s=1.0, clock_offset_max_s=1.0)
SHORT_HISTORY = replace(QUICK_PURGES, keep_versions=5)
WITHIN_S = 10.0


async def write_behind_the_stream(world: SimulatedWorld) -> None:
    """Rewrite all keys while the replacement node is down, after it has received some of them. Use ONE_NODE."""
    operator = await _write_initial_values(world)
    replacement = world.machines[1]
    await operator.commit(0, [Replace("n0", "n1")])
    await world.wait_until(lambda: STREAMED in replacement.directory.metadata, WITHIN_S, "the stream has begun")
    replacement.kill("in the middle of its stream")
    await _write_all(operator, 0, "behind")


async def abort_after_the_last_step(world: SimulatedWorld) -> None:
    """Abort a change after only the replacement node has accepted new writes. Use ONE_NODE."""
    operator = await _write_initial_values(world)
    replacement = world.machines[1]
    await operator.commit(0, [Replace("n0", "n1")])
    await poll_until(lambda: replacement.process.topology.is_ending, WITHIN_S, 0.001)
    await _write_all(operator, 1, "switched")
    await operator.abort(1)


async def abort_beside_the_last_step(world: SimulatedWorld) -> None:
    """Ask n1 to abort a change while only n0 knows that the switch has happened. Use THREE_NODES."""
    operator = await _write_initial_values(world)
    _isolate_first_to_enter(world, ChangePhase.SWITCHED)
    await operator.commit(0, [Join("n3")])
    await poll_until(lambda: world.topology.is_ending, WITHIN_S)
    await operator.abort(1)


async def commit_twice(world: SimulatedWorld) -> None:
    """Ask n1 to commit a second change while only n0 knows that the first has begun. Use THREE_NODES."""
    operator = await _write_initial_values(world)
    _isolate_first_to_enter(world, ChangePhase.ADMITTING)
    await operator.commit(0, [Join("n3")])
    await operator.commit(1, [SetReplicas(4)])


async def reconnect_the_replaced_node(world: SimulatedWorld) -> None:
    """Replace a primary while it is cut off with writes in flight, and then let them reach one other replica.

    The remaining replica and the replacement then serve reads of those keys. Use THREE_NODES.
    """
    operator = await _write_initial_values(world)
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    network = world.network
    primary, reached, reader = world.preference_list(b"k0")
    name = world.machines[primary].name
    network.isolate(primary)
    late = asyncio.ensure_future(_write_all(operator, primary, "late"))
    transport = world.machines[reached].process.transport
    await world.wait_until(lambda: not transport.is_alive(primary), WITHIN_S, f"{name} seems dead")
    await operator.commit(reached, [Replace(name, "n3")])
    await world.wait_until(lambda: name not in world.topology.by_name, WITHIN_S, f"{name} is replaced")
    network.isolate(reached)
    network.heal(primary, reached)
    network.heal(reached, primary)
    await late
    for key in sorted(world.history.by_key()):
        await operator.read(key, reader, key)
    world.machines[primary].kill("it is not needed any more")


async def displace_the_only_copy(world: SimulatedWorld) -> None:
    """Leave a weak write on n2 only, while the others re-propose an older one. Use SLOW_ANTI_ENTROPY."""
    operator = Operator(world, "operator", 0)
    for host, value in ((0, "older"), (2, "newer")):
        world.heal()
        await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
        world.network.isolate(host)
        await operator.write(value, host, "k0", value, level=Level.WEAK)
        world.machines[host].kill("before it keeps a hint, which would be a second copy")
        await asyncio.sleep(WITHIN_S / 2)
    process = world.machines[0].process
    read_back = world.loop.create_future()
    context = process.node.context
    arguments = (
        b"k0",
        FORCED_READ_BACK,
        world.topology.majority,
        context.clock.monotonic_s() + WITHIN_S,
        read_back.set_result,
    )
    world.loop.call_soon(context.submit, *arguments, context=process.lifetime.context)
    await read_back


async def read_beside_the_only_copy(world: SimulatedWorld) -> None:
    """Read all replicas while the newest weak write is on n2 only, under a lower ballot. Use SLOW_ANTI_ENTROPY."""
    client = await _bring_back_the_only_copy(world)
    request = ReadRequest(b"k0", Level.WEAK, 3, world.options.timeout_s)
    found = await client.call(2, lambda node: node.router.read(request), request.timeout_s)
    if not isinstance(found, ReadOk) or found.record.value != b"newer":
        raise Violation(f"A read of all replicas missed a weak write: {found}")


async def list_beside_the_only_copy(world: SimulatedWorld) -> None:
    """List all replicas while the newest weak write is on n2 only, under a lower ballot. Use SLOW_ANTI_ENTROPY."""
    client = await _bring_back_the_only_copy(world)
    request = ListRequest(b"k", None, 10, True, Level.WEAK, 3, world.options.timeout_s)
    page = await client.call(2, lambda node: node.lister.page(request), request.timeout_s)
    if not isinstance(page, ListOk) or [row.value for row in page.entries] != [b"newer"]:
        raise Violation(f"A listing of all replicas missed a weak write: {page}")


async def create_at_a_primary_that_missed_the_key(world: SimulatedWorld) -> None:
    """Write a key while its primary is down, and then ask that node to create the key. Use SLOW_ANTI_ENTROPY."""
    operator = Operator(world, "operator", 0)
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    primary, other, _ = world.preference_list(b"k0")
    world.machines[primary].kill("so that it misses the put")
    await asyncio.sleep(WITHIN_S / 10)
    await operator.write("put", other, "k0", "first")
    world.heal()
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    await operator.write("create", primary, "k0", "second", condition=Condition(ConditionKind.IF_ABSENT))


async def write_back_below_a_promise(world: SimulatedWorld) -> None:
    """Leave a put on one replica and a later create on another, and read the put through the third.

    The third replica has promised the ballot of the create. Use SLOW_ANTI_ENTROPY.
    """
    operator = Operator(world, "operator", 0)
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    putter, creator, promiser = world.preference_list(b"k0")
    for value in ("first", None):  # The primary keeps a prepared ballot, so it can accept the put while it is cut off.
        await asyncio.sleep(WITHIN_S / 10)
        await operator.write("earlier", putter, "k0", value)
    await asyncio.sleep(WITHIN_S / 100)
    world.network.isolate(putter)
    await operator.write("put", putter, "k0", "put")
    world.machines[putter].kill("so that no delayed message spreads the put")
    await asyncio.sleep(WITHIN_S / 10)
    handlers = world.machines[promiser].process.node.dispatcher.handlers
    with patch.dict(handlers, dict.fromkeys((Accept, AcceptMany), lambda *_: None)):
        await operator.write("create", creator, "k0", "create", condition=Condition(ConditionKind.IF_ABSENT))
        world.machines[creator].kill("so that no delayed message spreads the create")
        await asyncio.sleep(WITHIN_S / 10)
    for cut_off in (creator, putter):
        world.heal()
        world.network.isolate(cut_off)
        await asyncio.sleep(WITHIN_S / 2)
        await operator.read(f"without n{cut_off}", promiser, "k0")


async def defer_at_a_cut_off_node(world: SimulatedWorld) -> None:
    """Write weakly over a strong write at a node that was just cut off, and kill that node. Use SLOW_ANTI_ENTROPY."""
    operator = Operator(world, "operator", 0)
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    await operator.write("strong", 0, "k0", "strong")
    await asyncio.sleep(WITHIN_S / 10)
    host = world.preference_list(b"k0")[0]
    world.network.isolate(host)
    await operator.write("deferred", host, "k0", "deferred", level=Level.WEAK)
    world.machines[host].kill("before the merge has reached a majority")


async def overwrite_hidden_writes_after_a_recovery(world: SimulatedWorld) -> None:
    """Wipe n2, and wait for its recovery. Then cut n2 off, write a key there, and overwrite that key through n0.

    Use SLOW_ANTI_ENTROPY.
    """
    operator = await _write_initial_values(world)
    wiped = world.machines[2]
    wiped.kill("so that it loses its data directory")
    world.note_state_loss(wiped, MemoryDirectory(), is_rolled_back=False)
    world.heal()
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "n2 has recovered")
    world.network.isolate(2)
    for number in range(10):  # While ballots are ahead of the clocks, the node that issues more has the higher ones.
        await operator.write("hidden", 2, "new", f"hidden {number}", level=Level.WEAK)
    await asyncio.sleep(2 * LATER_S)
    await operator.write("later", 0, "new", "later", level=Level.WEAK)


async def replace_the_only_copy(world: SimulatedWorld) -> None:
    """Overwrite a key with a weak write that reaches only n2, and then replace n2. Use ONE_SPARE."""
    operator = Operator(world, "operator", 0)
    key = f"k{world.seed % world.options.keys}"
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    await operator.write("everywhere", 0, key, "everywhere", level=Level.WEAK)
    await asyncio.sleep(WITHIN_S / 10)
    world.network.isolate(2)
    await operator.write("only", 2, key, "only", level=Level.WEAK)
    for machine in world.members:
        machine.kill("so that neither a hint nor a delayed message makes a second copy")
    await asyncio.sleep(WITHIN_S / 2)
    world.heal()
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    await world.wait_until(lambda: world.machines[0].process.transport.is_alive(2), WITHIN_S, "n2 is back")
    await operator.commit(0, [Replace("n2", "n3")])
    await world.wait_until(lambda: "n2" not in world.topology.by_name, WITHIN_S, "n2 is replaced")


async def list_beside_a_partial_delete(world: SimulatedWorld) -> None:
    """List a key through one replica that has only its tombstone and one that never had it. Use SLOW_ANTI_ENTROPY.

    The third replica still has the value, and a read through that replica follows.
    """
    operator = Operator(world, "operator", 0)
    deleter, missed, holder = ((world.seed + offset) % 3 for offset in range(3))
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    world.machines[missed].kill("so that it misses the put")
    await asyncio.sleep(WITHIN_S / 10)
    await operator.write("put", deleter, "k0", "value")
    world.network.isolate(deleter)
    await operator.write("delete", deleter, "k0", None)
    for host in (deleter, holder):
        world.machines[host].kill("so that no delayed message spreads the delete")
    for cut_off, step in ((holder, operator.listing), (deleter, partial(operator.read, key="k0"))):
        world.heal()
        await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
        world.network.isolate(cut_off)
        await asyncio.sleep(WITHIN_S / 5)
        await step(f"without n{cut_off}", missed)


async def write_between_the_marks(world: SimulatedWorld) -> None:
    """Let one replica mark, write two keys in turn, and then let the others mark. One of them misses the first write.

    The majorities of the marks then have the second write without the first. Use SLOW_ANTI_ENTROPY.
    """
    operator = Operator(world, "operator", 0)
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    for key in ("k0", "k1"):
        await operator.write(f"old {key}", 0, key, f"old {key}")
    await asyncio.sleep(1.0)
    early, *late = world.preference_list(b"k0")
    processes = [world.machines[host].process for host in late]
    delayed = []
    with ExitStack() as stack:
        for process in processes:
            delay = partial(lambda *call: delayed.append(call), process)
            stack.enter_context(patch.dict(process.node.dispatcher.handlers, {MarkRange: delay}))
        listing = asyncio.ensure_future(list_one_moment(operator, "listing"))
        await asyncio.sleep(0.1)
        with patch.dict(processes[0].node.dispatcher.handlers, dict.fromkeys((Accept, AcceptMany), lambda *_: None)):
            await operator.write("new k0", early, "k0", "new k0")
            await asyncio.sleep(0.01)
        await operator.write("new k1", early, "k1", "new k1")
        await asyncio.sleep(0.01)
    for process, *arguments in delayed:
        world.loop.call_soon(process.node.on_request, *arguments, context=process.lifetime.context)
    await listing


async def purge_between_two_pages(world: SimulatedWorld) -> None:
    """Delete all keys after the first page of a snapshot listing, and wait until they are purged. Use QUICK_PURGES."""
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    operator = await _write_initial_values(world)

    def is_purged() -> bool:
        return not any(key.startswith(b"k") for machine in world.members for key in machine.directory.states)

    async def delete_and_purge() -> None:
        await _write_all(operator, 0, None)
        await world.wait_until(is_purged, 1.5 * WITHIN_S, "the tombstones are purged")

    await list_one_moment(operator, "listing", delete_and_purge)


async def roll_back_beyond_the_history(world: SimulatedWorld) -> None:
    """Plan a rollback to a value after its entry and that of its delete have left the history.

    The tombstone is purged first, so the oldest remaining entry looks like the key's first. Use SHORT_HISTORY.
    """
    client, key = HistoryClient(world, "client", 0), KEYS[-1]
    await client.turn_history_on()
    await client.change({key: "first"})
    await client.entries(key, WITHIN_S)  # The checker learns the time of a change from its entry.
    await asyncio.sleep(1.0)
    at_ms = WALL_START_MS + int(world.loop.time() * 1000)
    await asyncio.sleep(1.0)
    await client.change({key: None})
    await client.entries(key, WITHIN_S)

    def is_purged() -> bool:
        return not any(key.encode() in machine.directory.states for machine in world.members)

    await world.wait_until(is_purged, 3 * WITHIN_S, "the tombstone is purged")
    for number in range(world.options.keep_versions):
        await client.change({key: f"later{number}"})
    if not await client.plan(at_ms, WITHIN_S, is_idle=True):
        raise Violation("Cannot plan a rollback although no node is faulty")


async def stall_a_distant_disk(world: SimulatedWorld) -> None:
    """Stall one commit for a second, which ends before distant peers can confirm the stall. Use THREE_NODES."""
    for link in world.network.links.values():
        link.distance_s = 0.0 if link.is_local else 0.15
    await asyncio.sleep(WITHIN_S)  # The nodes measure their round trips.
    machine = world.machines[0]
    machine.slow_down_disk(inf, includes_reads=False)
    world.loop.call_later(1.0, machine.repair_disk)
    await Operator(world, "operator", 0).write("stalled", machine.host, "k0", "value", level=Level.WEAK)
    await world.wait_until(lambda: machine.process.node.peer_health.own_sickness, WITHIN_S, "n0 has stepped aside")


async def _bring_back_the_only_copy(world: SimulatedWorld) -> Operator:
    await displace_the_only_copy(world)
    world.heal()
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    transport = world.machines[2].process.transport
    await world.wait_until(lambda: all(map(transport.is_alive, (0, 1))), WITHIN_S, "n2 has reconnected")
    return Operator(world, "reader", 0)


async def _write_initial_values(world: SimulatedWorld) -> Operator:
    operator = Operator(world, "operator", 0)
    await _write_all(operator, 0, "first")
    return operator


async def _write_all(operator: Operator, host: int, value: str | None) -> None:
    keys = [f"k{number}" for number in range(operator.options.keys)]
    await asyncio.gather(*(operator.write(f"{value}/{key}", host, key, value) for key in keys))


def _isolate_first_to_enter(world: SimulatedWorld, phase: ChangePhase) -> None:
    """Isolate the first node that enters the phase, before it can tell any peer."""

    def observe(machine: Machine, event: object) -> None:
        if isinstance(event, Topology) and event.last_change.phase is phase:
            world.network.isolate(machine.host)
            world.observer = lambda machine, event: None

    world.observer = observe
