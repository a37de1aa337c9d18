"""Partitions that last, with checks of what happens during them.

The clients and scenarios run alone, without other faults, because they require requests to succeed.
"""

import asyncio
from collections.abc import Awaitable
from itertools import count
from typing import TYPE_CHECKING, Any

from kvstore.cluster.link.transport import send_request
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.locks.outcomes import LockGranted, LockReleased
from kvstore.cluster.model.locks.state import LockRequest
from kvstore.cluster.model.operations import AddAction, AtomicOperation, SetAction
from kvstore.cluster.model.requests import ListOk, ListRequest, ReadOk, ReadRequest, WriteOk
from kvstore.cluster.protocol.messages.replication import Prepare
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.lock_clients import ClientConnection
from tests.support import commands
from tests.support.write_requests import WriteRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

SETTLED_S = 3.0
GRACE_S = 1.0
"""Requests may fail for this long after a cut."""
SLOWEST_S = 3.0
LATER_S = 1.001
"""A write that starts this long after another was acknowledged must not be replaced by it."""


class _Client(SimulatedClient):
    async def send(self, host: int, work: Any) -> Any:
        return await self.call(host, work, self.options.timeout_s)

    async def put(self, host: int, key: str, value: bytes | None, level: Level = Level.STRONG) -> Any:
        needed = majority(self.n) if level is Level.STRONG else 1
        request = WriteRequest(key.encode(), value, "", level, needed, self.options.timeout_s)
        return await self.send(host, lambda node: commands.submit(node, request))

    async def get(self, host: int, key: str) -> Any:
        request = ReadRequest(key.encode(), Level.STRONG, majority(self.n), self.options.timeout_s)
        return await self.send(host, lambda node: node.router.read(request))

    async def transact(self, host: int, actions: dict[str, Any]) -> Any:
        operations = [(key.encode(), AtomicOperation(action)) for key, action in actions.items()]
        request = TransactionRequest(operations, majority(self.n), self.options.timeout_s)
        return await self.send(host, lambda node: node.transactions.execute(request))

    async def require_progress(self, request: Awaitable[Any], circumstances: str = "") -> None:
        began_s = self.loop.time()
        outcome = await request
        took_s = self.loop.time() - began_s
        if not isinstance(outcome, WriteOk | ReadOk | ListOk | TxnCompleted | LockReleased) or took_s > SLOWEST_S:
            raise Violation(f"No progress: a request ended with {outcome} after {took_s:.2f} s{circumstances}")


class ProgressClient(_Client):
    """Cuts some links for several seconds, and requires every node that still reaches a majority to serve."""

    async def run(self) -> None:
        await asyncio.sleep(SETTLED_S)
        self._cut_s = self.loop.time() + 1 + self.random.random()
        self._ends_s = self._cut_s + 5
        hosts = self.random.sample(range(self.options.nodes), self.options.nodes)
        self._shape = self.random.choice(("bridge", "one link", "one-way", "one node", "cannot be dialled"))
        serving = hosts[1:] if self._shape == "one node" else hosts
        self._numbers = count()
        await asyncio.gather(self._cut(hosts), *(self._work(host) for host in serving * 2))

    async def _cut(self, hosts: list[int]) -> None:
        await asyncio.sleep(self._cut_s - self.loop.time())
        network = self.world.network
        half = len(hosts) // 2
        self.world.trace.note(self.loop.time(), f"-- lasting partition, {self._shape}: {hosts}")
        if self._shape == "one node":
            network.isolate(hosts[0])
        elif self._shape == "cannot be dialled":
            network.block_calls_to(hosts[0])
        elif self._shape == "one-way":
            network.cut(hosts[0], hosts[1])
        else:
            sides = (hosts[:half], hosts[-half:]) if self._shape == "bridge" else (hosts[:1], hosts[1:2])
            for left in sides[0]:
                for right in sides[1]:
                    network.cut(left, right)
                    network.cut(right, left)

    async def _work(self, host: int) -> None:
        while self.loop.time() < self._ends_s:
            if (since_s := self.loop.time() - self._cut_s) < GRACE_S:
                await self._request(host)
            else:
                circumstances = f". n{host} got it {since_s:.2f} s after the cut {self._shape!r}"
                await self.require_progress(self._request(host), circumstances)
            await asyncio.sleep(self.random.expovariate(1 / self.options.think_s))

    async def _request(self, host: int) -> Any:
        key = f"shared/{self.random.randrange(self.options.keys)}"
        timeout_s = self.options.timeout_s
        match self.random.randrange(8):
            case 0:
                return await self.put(host, key, b"0")
            case 1:
                return await self.get(host, key)
            case 2:
                request = ListRequest(b"shared/", None, 10, True, Level.STRONG, majority(self.n), timeout_s)
                return await self.send(host, lambda node: node.lister.page(request))
            case 3:
                return await self.transact(host, {f"own/{next(self._numbers)}": AddAction("1") for _ in range(2)})
            case 4:
                name, lock = f"own{next(self._numbers)}", LockRequest(token=bytes(32), owner="", ttl_ms=10_000)
                outcome = await self.send(host, lambda node: node.locks.acquire(name, lock, 0, 3, ClientConnection()))
                if not isinstance(outcome, LockGranted):
                    return outcome
                return await self.send(host, lambda node: node.locks.release(name, lock.token, timeout_s))
        return await self.transact(host, {key: AddAction("1")})


class LaterWriteClient(_Client):
    """Hides weak writes of quiet keys from the other nodes, and overwrites them there a second later."""

    async def run(self) -> None:
        random = self.random
        away, *others = random.sample(range(self.options.nodes), self.options.nodes)
        keys = [f"quiet/{number}" for number in range(self.options.keys)]
        await asyncio.sleep(SETTLED_S)
        await asyncio.gather(*(self.put(others[0], key, b"first") for key in keys))
        await asyncio.sleep(1 + random.random())
        how = random.choice(("stays away", "returns", "crashes before", "crashes afterwards", "only sends heartbeats"))
        await self._hide(away, others, how)
        earlier = await asyncio.gather(*(self.put(away, key, b"earlier", Level.WEAK) for key in keys))
        await asyncio.gather(self._after_weak_writes(away, how), asyncio.sleep(LATER_S))
        later = await asyncio.gather(*(self._overwrite(random.choice(others), key) for key in keys))
        self.world.heal()
        await self.world.wait_until(lambda: not self.world.pending_work(), 60.0, "the cluster has converged")
        for key, hidden, outcome in zip(keys, earlier, later, strict=True):
            record = (await self.get(away, key)).record
            are_acknowledged = isinstance(hidden, WriteOk) and isinstance(outcome, WriteOk | TxnCompleted)
            if are_acknowledged and record.value == b"earlier":
                raise Violation(f"The earlier weak write of {key} replaced a later write, after its node {how}")

    async def _hide(self, away: int, others: list[int], how: str) -> None:
        world = self.world
        if how == "only sends heartbeats":
            for host in others:
                world.network.writeless_links.add((away, host))
            return
        world.network.isolate(away)
        await asyncio.sleep(self.random.choice((0.0, 0.3, 2.0)))
        if how == "crashes before":
            busy = next(f"busy{n}" for n in count() if away in world.topology.replicas_of(b"busy%d" % n))
            await self.put(away, busy, b"", Level.WEAK)
            world.machines[away].kill("while it is cut off")
            world.machines[away].start()
            while not isinstance(await self.put(away, busy, b"", Level.WEAK), WriteOk):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def _after_weak_writes(self, away: int, how: str) -> None:
        if how == "crashes afterwards":
            self.world.machines[away].kill("with weak writes that no other node has")
        if how in ("returns", "crashes afterwards"):
            await asyncio.sleep(self.random.random() * 0.9)
            self.world.heal()

    async def _overwrite(self, host: int, key: str) -> Any:
        value = self.random.choice((b"later", None))
        match self.random.randrange(4):
            case 0:
                return await self.put(host, key, value, Level.WEAK)
            case 1:
                return await self.transact(host, {key: SetAction(value), f"{key}/other": SetAction(b"")})
        return await self.put(host, key, value)


async def write_after_refusal_beside_silent_replica(world: SimulatedWorld) -> None:
    """One replica refuses a prepare while another has just been cut off. The write must not wait for that one."""
    client = _Client(world, "client", 0)
    await asyncio.sleep(SETTLED_S)
    primary, refusing, silent = world.preference_list(b"key")
    await client.require_progress(client.transact(primary, {"key": AddAction("1")}))
    await asyncio.sleep(SETTLED_S)
    world.network.isolate(silent)
    await asyncio.sleep(GRACE_S)
    world.machines[primary].process.node.replica.states.cache.remove(b"key")  # The key then gets its own prepare.
    for machine in world.machines:
        machine.highest_skew_ms = 2_000
    ahead = Prepare(b"key", world.machines[refusing].process.node.ballots.ballot_at_age(-2_000))
    await client.send(refusing, lambda node: send_request(node.transport, refusing, ahead, 1.0))
    await client.require_progress(client.transact(primary, {"key": AddAction("1")}))


async def write_beside_unreachable_primary(world: SimulatedWorld) -> None:
    """No peer can connect to a key's primary. Concurrent writes through it and the next replica must all succeed."""
    client = _Client(world, "client", 0)
    await asyncio.sleep(SETTLED_S)
    primary, successor, _ = world.preference_list(b"key")
    world.network.block_calls_to(primary)
    await asyncio.sleep(SETTLED_S)

    async def increment_repeatedly(host: int) -> None:
        for _ in range(20):
            await client.require_progress(client.transact(host, {"key": AddAction("1")}))

    await asyncio.gather(*map(increment_repeatedly, (primary, successor)))


async def write_behind_transaction_on_broken_link(world: SimulatedWorld) -> None:
    """A link breaks under a transaction that holds a key. A later write of the key must not wait for long."""
    client = _Client(world, "client", 0)
    await asyncio.sleep(SETTLED_S)
    near, far = (next(f"k{n}" for n in count() if world.topology.replicas_of(b"k%d" % n)[0] == host) for host in (0, 1))
    world.network.cut(0, 1)
    running = asyncio.ensure_future(client.transact(0, {near: AddAction("1"), far: AddAction("1")}))
    await asyncio.sleep(GRACE_S)
    await client.require_progress(client.transact(2, {near: AddAction("1")}))
    await running


CLIENTS = {"progress": ProgressClient, "later write": LaterWriteClient}
