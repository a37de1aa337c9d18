"""Tests in virtual time that a reconnected site and the other sites exchange their writes in a few round trips."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from kvstore.cluster.protocol.messages.replication import Accept, Prepare
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.simulation.options import SimulationOptions
from tests.simulation.runner import run_seed
from tests.simulation.world import SimulatedWorld
from tests.support.tiers import extended

SITES = SimulationOptions(clients=0, duration_s=600.0, delay_s=0.06, commit_s=0.001, anti_entropy_interval_s=60.0)
ROUND_TRIP_S = 2.5 * SITES.delay_s  # A delay has 50% of jitter.
KEYS = [b"flags/%d" % number for number in range(120)]


def deliver(world: SimulatedWorld, host: int, request: Accept | Prepare) -> None:
    process = world.machines[host].process
    world.loop.call_soon(process.node.on_request, request, 0, lambda *_: None, 0, context=process.lifetime.context)


def diverge(world: SimulatedWorld, site: int, *, promises: bool = False) -> Callable[[], bool]:
    """Store puts and deletes on one side of a cut each, and return a check that all replicas have them."""
    ballots = world.machines[0].process.node.ballots
    others = {0, 1, 2} - {site}
    versions = {}
    for number, key in enumerate(KEYS):
        newer, stale = ({site}, others) if number % 2 else (others, {site})
        versions[key] = ballot = ballots.next_ballot()
        for host in newer:
            deliver(world, host, Accept(key, Record(ballot, ballot, True, b"on" if number % 3 else None), NONE))
        for host in stale if promises else ():
            deliver(world, host, Prepare(key, ballots.next_ballot()))

    def has_converged() -> bool:
        states = [(key, machine.directory.states.get(key)) for machine in world.members for key in KEYS]
        return all(state is not None and state.version == versions[key] for key, state in states)

    return has_converged


async def round_trips_until(world: SimulatedWorld, condition: Callable[[], bool]) -> float:
    """Heal the network, and count the round trips from when all nodes see each other until the condition holds."""
    for link in world.network.links:  # world.heal() would also remove the distance between the sites.
        world.network.heal(*link)
    transports = [machine.process.transport for machine in world.members]
    while not all(transport.is_alive(peer) for transport in transports for peer in range(3)):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    began_s = world.loop.time()
    while not condition() and world.loop.time() < began_s + 30:  # noqa: ASYNC110
        await asyncio.sleep(ROUND_TRIP_S / 2)
    return (world.loop.time() - began_s) / ROUND_TRIP_S


def run(script: Callable[[SimulatedWorld], Awaitable[None]], partitions: int = 16) -> None:
    async def settle_and_run(world: SimulatedWorld) -> None:
        await asyncio.sleep(6.0)
        await script(world)

    run_seed(0, replace(SITES, partitions=partitions), script=settle_and_run)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("partitions", "site", "cut_s", "promises", "round_trips_max"),
    [
        (4, 0, 20.0, False, 10),
        extended(1_024, 2, 3.0, False, 10),
        extended(64, 1, 0.6, False, 10),
        extended(64, 2, 3.0, True, 13),
    ],
)
def test_site_catches_up_in_a_few_round_trips(
    partitions: int, site: int, cut_s: float, promises: bool, round_trips_max: int
) -> None:
    async def script(world: SimulatedWorld) -> None:
        world.network.isolate(site)
        has_converged = diverge(world, site, promises=promises)
        await asyncio.sleep(cut_s)
        assert await round_trips_until(world, has_converged) <= round_trips_max

    run(script, partitions)
