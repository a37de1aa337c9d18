"""Scenarios in which a session follows its weak increment at a site that was cut off after the delivery."""

import asyncio
from itertools import count

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import intent_of
from kvstore.cluster.model.operations import AddAction
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.options import SimulationOptions
from tests.simulation.outbox_clients import change_at
from tests.simulation.world import SimulatedWorld
from tests.support import commands
from tests.support.write_requests import WriteRequest

OPTIONS = SimulationOptions(
    clients=0, partitions=16, duration_s=600.0, delay_s=0.03, anti_entropy_interval_s=20.0, sweep_every_s=5.0
)
OWNER, PRIMARY, BYSTANDER = 0, 1, 2
TIMEOUT_S = 4.0
SETTLED_S = 6.0
"""After this long, the nodes know their distances."""
CUT_NOTICED_S = 2.0
"""Within this time, a node notices that it is cut off."""
REPLICATED_S = 10.0
"""Within this time, a delivered change reaches all replicas."""


class SessionClient(SimulatedClient):
    """Increments one key through the outbox of OWNER."""

    def __init__(self, world: SimulatedWorld) -> None:
        super().__init__(world, "session", 0)
        keys = (b"session/%d" % number for number in count())
        self.key = next(key for key in keys if world.topology.replicas_of(key)[0] == PRIMARY)

    async def increment(self) -> int:
        outcome = await self.call(OWNER, lambda node: change_at(node, self.key.decode(), AddAction(), 0), TIMEOUT_S)
        return outcome.version

    async def cut_off(self, host: int) -> None:
        self.world.network.isolate(host)
        await asyncio.sleep(CUT_NOTICED_S)

    async def deliver_after_another_write(self) -> tuple[int, int]:
        """Return the provisional version of an increment, and the version of a put that came before its delivery."""
        await asyncio.sleep(SETTLED_S)
        await self.cut_off(OWNER)
        provisional = await self.increment()
        request = WriteRequest(self.key, b"10", "", Level.STRONG, 2, TIMEOUT_S)
        earlier = await self.call(PRIMARY, lambda node: commands.submit(node, request), TIMEOUT_S)
        assert earlier.version > provisional
        self.world.network.heal_all()
        delivered = self.loop.create_future()
        store = self.world.machines[OWNER].process.node.outbox.store
        store.on_removed[store.last_number] = delivered.set_result
        await delivered
        return provisional, earlier.version

    async def follow(self, host: int, provisional: int, earlier: int) -> None:
        found = await self.call(host, lambda node: node.outbox.progress.wait(self.key, provisional, 1.0), TIMEOUT_S)
        if not isinstance(found, int) or found <= earlier:
            raise Violation(f"A session got {found}, but its change was delivered after version {earlier}.")


async def cut_after_delivery(world: SimulatedWorld, host: int = OWNER, after_s: float = 0.0) -> None:
    client = SessionClient(world)
    provisional, earlier = await client.deliver_after_another_write()
    await asyncio.sleep(after_s)
    await client.cut_off(host)
    await client.follow(host, provisional, earlier)


async def cut_during_later_delivery(world: SimulatedWorld) -> None:
    client = SessionClient(world)
    provisional, earlier = await client.deliver_after_another_write()
    await asyncio.sleep(REPLICATED_S)
    await client.increment()
    await world.wait_until(
        lambda: intent_of(world.stored_record(BYSTANDER, client.key)), 5.0, "the delivery locks the key", poll_s=0.005
    )
    await client.cut_off(BYSTANDER)
    await client.follow(BYSTANDER, provisional, earlier)
