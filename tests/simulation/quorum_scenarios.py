"""A scripted race between a read of all replicas and the merge of a deferred write. Random faults rarely produce it."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadRequest
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.options import SimulationOptions

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

OPTIONS = SimulationOptions(clients=0, duration_s=600.0, delay_s=0.005, reordering=True)


async def read_around_a_merge(world: SimulatedWorld) -> None:
    """Let a read ask two replicas before a merge, and the third after it has learned of the commit, but has no copy."""
    client, links = SimulatedClient(world, "client", 0), world.network.links
    primary, writer, reader = world.topology.replicas_of(b"k0")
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
