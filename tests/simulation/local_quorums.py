"""Scripted scenarios for `w=local` and `r=local`, in a cluster with three, three and one replicas at its sites."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from itertools import count, islice, product
from typing import Any

from kvstore.cluster.membership.steps import Replace
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOk, ListRequest, ReadOk, ReadRequest, WriteOk
from tests.simulation.history import Violation
from tests.simulation.machine import RESERVE_BYTES
from tests.simulation.operators import Operator
from tests.simulation.options import SimulationOptions
from tests.simulation.world import SimulatedWorld
from tests.support import commands
from tests.support.write_requests import WriteRequest

OPTIONS = SimulationOptions(
    nodes=7,
    replicas=7,
    named_sites="aaabbbc",
    partitions=16,
    clients=0,
    duration_s=600.0,
    delay_s=0.04,
    anti_entropy_interval_s=20.0,
    catches_up=False,
)
WITH_SPARE = replace(OPTIONS, named_sites="aaabbbca", spares=1, anti_entropy_interval_s=100.0)
HERE, ELSEWHERE, TIE_BREAKER, SPARE = (0, 1, 2), (3, 4, 5, 6), 6, 7
LOCAL_S = 0.2 * 2 * OPTIONS.delay_s
_NUMBERS = count()


class LocalClient(Operator):
    def __init__(self, world: SimulatedWorld) -> None:
        super().__init__(world, "local", 0)

    async def new_key(self, *, is_strong: bool, has_near_primary: bool = False) -> bytes:
        """Return an unused key, or with `is_strong`, one whose last write was strong."""
        await self.world.wait_until(self._knows_distances, 30.0, "the nodes have measured their distances")
        keys = (b"local/%d" % number for number in islice(_NUMBERS, 1_000))
        key = next(key for key in keys if (self._primary_of(key) in HERE) is has_near_primary)
        if is_strong:
            request = WriteRequest(key, b"strong", "", Level.STRONG, 7, 4.0)
            assert isinstance(await self.call(3, lambda node: commands.submit(node, request), 4.0), WriteOk)
        return key

    def _knows_distances(self) -> bool:
        nodes = [self.world.machines[host].process.node for host in HERE]
        is_spread = not any(node.peer_health.shared_order for node in nodes)
        return is_spread and all(
            len(node.peer_health.distances.far) == 4 and not node.first_balance.is_pending for node in nodes
        )

    def _primary_of(self, key: bytes) -> int:
        return self.world.machines[0].process.node.peer_health.primary_of(self.world.topology.replicas_of(key))

    def _quorum(self, host: int, *, is_write: bool) -> int:
        return self.world.topology.site_of(f"n{host}").quorum(is_write=is_write)

    async def try_put(self, host: int, key: bytes, value: bytes) -> Any:
        request = WriteRequest(key, value, "", Level.WEAK, self._quorum(host, is_write=True), 4.0)
        return await self.call(host, lambda node: commands.submit(node, request), 4.0)

    async def put(self, host: int, key: bytes, value: bytes) -> WriteOk:
        if not isinstance(outcome := await self.try_put(host, key, value), WriteOk):
            raise Violation(f"A local put failed: {outcome}")
        return outcome

    async def check(self, hosts: Iterable[int], key: bytes, value: bytes, *, may_fail: bool = False) -> None:
        """Read through each host twice, because it asks the other replicas in turn, and list the key."""
        for host in hosts:
            options = Level.WEAK, self._quorum(host, is_write=False), 4.0
            get = partial(_get, ReadRequest(key, *options))
            for work in (get, get, partial(_list, ListRequest(key, None, 1, True, *options))):
                found = await self.call(host, work, 4.0)
                if may_fail and not isinstance(found, ReadOk | ListOk):
                    continue
                shown = found.entries[:1] if isinstance(found, ListOk) else [getattr(found, "record", None)]
                if [each and each.value for each in shown] != [value]:
                    raise Violation(f"A local read at n{host} returned {found} instead of {value!r}")

    def slow_down(self, sources: Iterable[int], targets: Iterable[int], delay_s: float) -> None:
        for source, target in product(sources, targets):
            self.world.network.links[source, target].slow_s = delay_s

    def cut_off(self, hosts: Iterable[int] = HERE) -> None:
        for here, there in product(hosts, {*range(self.options.hosts)}.difference(hosts)):
            self.world.network.cut(here, there)
            self.world.network.cut(there, here)


def _get(request: ReadRequest, node: Any) -> Any:
    return node.router.read(request)


def _list(request: ListRequest, node: Any) -> Any:
    return node.lister.page(request)


async def stay_at_the_site(world: SimulatedWorld) -> None:
    """Time local requests in a healthy cluster, in the first moments of a partition, and with one more node down."""
    client = LocalClient(world)
    kinds = [*product((True, False), repeat=2)]
    rounds = [
        [await client.new_key(is_strong=strong, has_near_primary=near) for strong, near in kinds] for _ in range(4)
    ]
    values = {}

    async def use(keys: list[bytes], hosts: tuple[int, ...]) -> None:
        for key, host in product(keys, hosts):
            values[key], began_s = b"%d" % next(_NUMBERS), world.loop.time()
            await client.put(host, key, values[key])
            if (took_s := world.loop.time() - began_s) > LOCAL_S:
                raise Violation(f"A local put took {took_s:.3f} s")
            await client.check(hosts, key, values[key])
            if (took_s := world.loop.time() - began_s) > 2 * OPTIONS.delay_s:
                raise Violation(f"The local reads after a put took {took_s:.3f} s")

    await use(rounds[0], HERE)
    client.cut_off()
    await use(rounds[1], HERE)
    await asyncio.sleep(5.0)
    await use(rounds[2], HERE)
    world.machines[2].kill("at the cut-off site")
    await asyncio.sleep(5.0)
    await use(rounds[3], HERE[:2])
    world.machines[2].start()
    world.heal()
    await world.wait_until(lambda: not world.pending_work(), 600.0, "the writes are delivered")
    for key, value in values.items():
        await client.check((*HERE, *ELSEWHERE), key, value)


async def outrun_the_site(world: SimulatedWorld, *, is_strong: bool = False) -> None:
    """Let the other sites accept or merge a write long before a second replica at its own site has it."""
    client = LocalClient(world)
    key = await client.new_key(is_strong=is_strong, has_near_primary=not is_strong)
    client.slow_down((0, *ELSEWHERE), (1, 2), 1.0)
    await client.put(0, key, b"local")
    await client.check((1,), key, b"local")


async def merge_before_the_handover(world: SimulatedWorld) -> None:
    await outrun_the_site(world, is_strong=True)


async def fill_the_disk_of_a_holder(world: SimulatedWorld) -> None:
    """Let a node whose disk has become full merge a deferred write, while the other holder is down."""
    client = LocalClient(world)
    key = await client.new_key(is_strong=True)
    client.cut_off()
    holders = (await client.put(0, key, b"local")).replicas
    other = int(holders[1].removeprefix("n"))
    third = 3 - other
    world.machines[other].kill("after it has stored the write")
    world.machines[0].directory.bytes_free = RESERVE_BYTES // 2
    await asyncio.sleep(20.0)
    for there in ELSEWHERE:
        world.network.heal(0, there)
        world.network.heal(there, 0)
    client.slow_down((0,), (third,), 1.0)  # Relayed messages take this link.
    for _ in range(100):
        await client.check((0,), key, b"local", may_fail=True)
        await asyncio.sleep(0.05)


async def replace_a_dead_holder(world: SimulatedWorld) -> None:
    """Replace one of the two replicas that have a write, while the other one is cut off at first, and then slow."""
    client = LocalClient(world)
    key = await client.new_key(is_strong=False)
    client.cut_off((0, 1))
    await asyncio.sleep(5.0)
    await client.put(1, key, b"local")
    world.machines[1].stays_dead = True
    world.machines[1].kill("with the hints for the other replicas")
    await asyncio.sleep(5.0)
    assert await client.commit(3, [Replace("n1", f"n{SPARE}")])
    await asyncio.sleep(20.0)
    if not world.topology.is_ending and world.topology.change is not None:
        client.slow_down((0,), (2, SPARE, *ELSEWHERE), 0.4)
        world.network.heal_all()
        await world.wait_until(lambda: world.topology.is_ending, 120.0, "the site has switched", poll_s=0.001)
    world.machines[0].kill("after the switch")
    await asyncio.sleep(5.0)
    await client.check((2, SPARE), key, b"local")


async def lose_the_only_disk_of_a_site(world: SimulatedWorld) -> None:
    """A site with one replica reads alone, but acknowledges no write that is on only its disk."""
    client = LocalClient(world)
    keys = [await client.new_key(is_strong=is_strong) for is_strong in (True, False)]
    for key in keys:
        if (written := await client.put(TIE_BREAKER, key, b"local")).acks < 2 or "n6" not in written.replicas:
            raise Violation(f"A local write is on too few disks: {written}")
    client.cut_off((TIE_BREAKER,))
    await asyncio.sleep(5.0)
    for key in keys:
        await client.check((TIE_BREAKER,), key, b"local")
        if isinstance(outcome := await client.try_put(TIE_BREAKER, key, b"alone"), WriteOk):
            raise Violation(f"A local write is on one disk: {outcome}")
