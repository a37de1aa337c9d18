"""Scenarios in which a site has several nodes, and a weak request reaches one that is not a replica of its key."""

import asyncio
from collections.abc import Callable, Iterable
from itertools import count, product
from typing import Any

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, OperationResult
from kvstore.cluster.model.requests import ListOk, ListRequest, ReadOk, ReadRequest, WriteOk
from kvstore.cluster.recovery.state_loss import ALONE_AFTER_S
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.options import SimulationOptions
from tests.simulation.world import SimulatedWorld
from tests.support import commands
from tests.support.write_requests import ChangeRequest, WriteRequest

OPTIONS = SimulationOptions(
    nodes=6, sites=3, clients=0, partitions=16, duration_s=600.0, delay_s=0.03, anti_entropy_interval_s=20.0
)
HERE, NEIGHBOUR, THERE = 0, 3, 1
LOCAL_S = 0.015
_NUMBERS = count()


class SiteClient(SimulatedClient):
    """A client of the node HERE, which checks that its weak requests are quick and see its own writes."""

    values: dict[bytes, bytes]

    async def prepare(self) -> None:
        """Write keys whose replica at this site is NEIGHBOUR, with a near and with a distant primary."""
        await asyncio.sleep(3.0)
        node = self.world.machines[HERE].process.node
        await self.world.wait_until(lambda: not node.first_balance.is_pending, 30.0, "the new cluster is balanced")
        self.values = {self.new_key(is_near): b"1" for is_near in (True, False, False)}
        for key in self.values:
            await self.put_there(key, b"1", Level.STRONG)
        await asyncio.sleep(0.3)

    def new_key(self, has_near_primary: bool = False) -> bytes:
        keys = (b"site/%d" % number for number in _NUMBERS)
        replicas_of = self.world.topology.replicas_of
        positions = slice(1) if has_near_primary else slice(1, None)
        return next(key for key in keys if NEIGHBOUR in replicas_of(key)[positions])

    def cut_off(self) -> None:
        for here, there in product((HERE, NEIGHBOUR), (1, 2, 4, 5)):
            self.world.network.cut(here, there)
            self.world.network.cut(there, here)

    async def put_there(self, key: bytes, value: bytes, level: Level) -> None:
        request = WriteRequest(key, value, "", level, 2 if level is Level.STRONG else 1, 4.0)
        assert isinstance(await self.call(THERE, lambda node: commands.submit(node, request), 4.0), WriteOk)

    async def locally(self, work: Callable[[Any], Any], expected: type) -> Any:
        began_s = self.loop.time()
        outcome = await self.call(HERE, work, 4.0)
        if (took_s := self.loop.time() - began_s) > LOCAL_S or not isinstance(outcome, expected):
            raise Violation(f"after {took_s:.3f} s, a weak request returned {outcome}")
        return outcome

    async def put(self, key: bytes) -> None:
        self.values[key] = b"%d" % next(_NUMBERS)
        await self.locally(
            lambda node: commands.submit(node, WriteRequest(key, self.values[key], "", Level.WEAK, 1, 4.0)), WriteOk
        )

    async def increment(self, key: bytes) -> None:
        async def begin(node: Any) -> Any:
            outcome = self.loop.create_future()
            commands.begin(node, ChangeRequest(key, AddAction("1"), 0, Level.WEAK, 4.0), outcome.set_result)
            return await outcome

        await self.locally(begin, OperationResult)
        self.values[key] = b"%d" % (int(self.values[key]) + 1)

    async def check_reads(self) -> None:
        for key, value in self.values.items():
            request = ReadRequest(key, Level.WEAK, 1, 4.0)
            found = await self.locally(lambda node, request=request: node.router.read(request), ReadOk)
            if (found.record and found.record.value) != value:
                raise Violation(f"a weak read of {key!r} returned {found.record} instead of {value!r}")

    async def put_and_check(self) -> None:
        await self.check_reads()
        for key in (*list(self.values)[:3], self.new_key()):
            await self.put(key)
            await self.check_reads()
        request = ListRequest(b"site/", None, 100, True, Level.WEAK, 1, 4.0)
        page = await self.locally(lambda node: node.lister.page(request), ListOk)
        if {row.key: row.value for row in page.entries} != self.values:
            raise Violation(f"a weak listing returned {page.entries} instead of {self.values}")

    def undelivered(self) -> list[Any]:
        return [machine.process.node.undelivered_writes() for machine in self.world.machines]

    async def heal(self) -> None:
        """End the partition, and keep reading until all writes are delivered."""
        self.world.heal()
        for _ in range(1_000):
            await self.check_reads()
            if not any(writes.waiting for writes in self.undelivered()):
                return
        raise Violation("the weak writes were not delivered")


async def write_through_a_cut(world: SimulatedWorld, restarted: Iterable[int] = ()) -> None:
    """Make weak requests before a partition, in its first moments, after restarts, and while it heals."""
    client = SiteClient(world, "site", 0)
    await client.prepare()
    await client.put_and_check()
    await asyncio.sleep(0.5)
    for key, value in client.values.items():  # The replicas now hold promises.
        await client.put_there(key, value, Level.STRONG)
    await asyncio.sleep(0.2)
    client.cut_off()
    for pause_s in (0.0, 0.3, 2.0):
        await asyncio.sleep(pause_s)
        await client.put_and_check()
    for host in restarted:
        world.machines[host].kill("while its site is cut off")
        await asyncio.sleep(0.5)
        world.machines[host].start()
    await asyncio.sleep(2 * ALONE_AFTER_S)
    await client.put_and_check()
    await client.increment(next(iter(client.values)))
    await client.heal()


async def restart_the_cut_off_site(world: SimulatedWorld) -> None:
    await write_through_a_cut(world, (HERE, NEIGHBOUR))


async def merge_before_the_local_replica(world: SimulatedWorld) -> None:
    """Let the other sites commit a deferred write while their links to this site's replica are slow."""
    client = SiteClient(world, "site", 0)
    await client.prepare()
    for there in (1, 2, 4, 5):
        world.network.links[there, NEIGHBOUR].slow_s = 0.1
    await client.put(list(client.values)[-1])
    for _ in range(300):
        await client.check_reads()
