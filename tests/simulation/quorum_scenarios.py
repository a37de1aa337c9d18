"""Scripted races that could break the rule R + W > N. Random faults rarely produce them."""

import asyncio
from typing import TYPE_CHECKING

from kvstore.cluster.membership.steps import Replace
from kvstore.cluster.membership.topology import ChangePhase
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import ReadOk, ReadRequest, Unknown
from kvstore.cluster.transactions.outcomes import TransactionRequest
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.operators import Operator
from tests.simulation.options import SimulationOptions
from tests.support import commands

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

OPTIONS = SimulationOptions(clients=0, duration_s=600.0, delay_s=0.005, reordering=True)
SLOW_REPLACEMENT = SimulationOptions(
    clients=0, duration_s=600.0, partitions=1, spares=1, move_bytes_per_s=20, sweep_every_s=10.0
)


async def read_around_a_merge(world: SimulatedWorld) -> None:
    """Let a read ask two replicas before a merge, and the third after it has learned of the commit, but has no copy."""
    client, links = SimulatedClient(world, "client", 0), world.network.links
    primary, writer, reader = world.preference_list(b"k0")
    await client.write("strong", primary, "k0", "old")
    await asyncio.sleep(0.3)
    links[writer, primary].slow_s, links[reader, writer].slow_s, links[primary, writer].slow_s = 0.01, 0.07, 1.0
    deferred = await client.write("deferred", writer, "k0", "new", level=Level.WEAK)
    request = ReadRequest(b"k0", Level.WEAK, 3, world.options.timeout_s)
    read = asyncio.ensure_future(client.call(reader, lambda node: node.router.read(request), request.timeout_s))

    def is_accepted() -> bool:
        return world.stored_record(reader, b"k0").version == deferred.version

    await world.wait_until(is_accepted, 1.0, "the reader's replica has accepted the merge", poll_s=0.001)
    links[primary, writer].slow_s = 0.0  # The outcome of the merge now overtakes its accept.
    found = await read
    if not isinstance(found, ReadOk) or found.record.value != b"new":
        raise Violation(f"A read of all replicas missed a deferred write: {found}")


async def transact_in_two_replica_sets(world: SimulatedWorld) -> None:
    """Cut off a replica that is in both sets, so that a transaction with w=3 locks its keys on the other three."""
    operator = Operator(world, "operator", 0)
    primary, staying, leaving = world.preference_list(b"k0")
    for number in range(world.options.keys):
        await operator.write(operator.name, primary, f"k{number}", f"first{number}")
    await operator.commit(primary, [Replace(f"n{leaving}", "n3")])

    def is_streaming() -> bool:
        changes = [machine.process.topology.change for machine in world.machines]
        return all(change is not None and change.phase is ChangePhase.STREAMING for change in changes)

    await world.wait_until(is_streaming, 30.0, "all nodes use both replica sets", poll_s=0.01)
    world.network.isolate(staying)
    request = TransactionRequest([(key, AtomicOperation(SetAction(b"new"))) for key in (b"a", b"b")], 3, 2.0)
    outcome = await operator.call(primary, lambda node: commands.submit(node, request), request.timeout_s)
    if not isinstance(outcome, Unknown):
        raise Violation(f"A replica has missed a transaction with w=3, but its outcome is {outcome}")
