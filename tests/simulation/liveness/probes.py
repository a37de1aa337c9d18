"""The requests that must succeed through the healthy nodes, at the first attempt and within a time limit.

The probes are the ordinary simulated clients with a stricter `call`, so the safety checks cover their requests too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from kvstore.cluster.locks.manager import CONFIRM_TIMEOUT_S
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.locks.outcomes import LockGranted, LockReleased
from kvstore.cluster.model.locks.state import LockRequest, lock_key, token_digest
from kvstore.cluster.model.operations import OperationResult
from kvstore.cluster.model.requests import Conflict, ListOk, ListRequest, ReadOk, WriteOk
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.transactions.outcomes import TxnCompleted
from kvstore.cluster.watching.events import WatchEvent, WatchUnavailable
from kvstore.cluster.watching.service import WatchSubscription
from tests.simulation import history_clients, outbox_clients
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import ClientOperation, Violation
from tests.simulation.lock_clients import ClientConnection
from tests.simulation.transaction_clients import TransactionClient
from tests.support.snapshot_listings import snapshot_page

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

RESPONSE_S = 0.15
"""The time limit of a request among near members with fast disks. A crawling disk takes at least 0.3 s."""
PROMPT_S = 0.02
"""All but LATE_SHARE_MAX of the requests must be this fast. A starved process may add as little as 0.18 s."""
LATE_SHARE_MAX = 0.05
ROUNDS_MAX = 10
"""Both limits also allow for this many round trips and commits."""
TRANSACTION_ROUNDS_MAX = 20
"""Even without a fault, a transaction starts again if the replicas of a key that it reads still differ."""
CLEANUP_S = 2.0
"""The extra time for the first request to a key, which may have to resolve the intent of an abandoned transaction."""
BACKGROUND_S = 1.0
"""The extra time for starting a watch, for a watch event, and for the delivery of a weak increment."""
MERGE_LIMITS = 3
"""The merges of several weak writes may queue up, so they get this many times the limit of a request."""
PROBE_LEASE_MS = 60_000
SUCCESSES = (WriteOk, Conflict, ReadOk, ListOk, TxnCompleted, OperationResult, LockGranted, LockReleased)


class NoProgress(Violation):
    """An operation through a healthy node has failed or was too slow."""

    def __init__(self, operation: str, details: str) -> None:
        super().__init__(f"No progress: {operation} {details}")
        self.operation = operation


class _Probe(SimulatedClient):
    """A client of one node, which raises NoProgress unless each request succeeds in time."""

    def __init__(self, world: SimulatedWorld, seed: int, host: int, operation: str, limit_s: float) -> None:
        super().__init__(world, f"probe{seed % 100_000}", seed)
        self.host = host
        self.operation = operation
        self.limit_s = limit_s
        self.healthy_hosts: Sequence[int] = ()
        self.durations_s: list[float] = []

    def node(self) -> int:
        return self.host

    async def call(self, host: int, work: Any, timeout_s: float, *, extra_wait_s: float = 0.0) -> Any:
        began_s = self.loop.time()
        outcome = await super().call(host, work, timeout_s, extra_wait_s=timeout_s)
        took_s = self.loop.time() - began_s
        is_background = isinstance(outcome, int | WatchSubscription)  # The version of a delivered increment is an int.
        limit_s = self.limit_s + BACKGROUND_S * is_background
        if not (is_background or isinstance(outcome, SUCCESSES)) or took_s > limit_s:
            details = f"through n{host} at {began_s:.3f} took {took_s:.3f} s of {limit_s:.3f} s: {outcome!r:.120}"
            raise NoProgress(self.operation, details)
        if not is_background:
            self.durations_s.append(took_s)
        return outcome


class _TransactionProbe(_Probe, TransactionClient):
    async def call(self, host: int, work: Any, timeout_s: float, *, extra_wait_s: float = 0.0) -> Any:
        """First wait for the earlier probes' weak writes, whose merges would make the transaction start again."""
        nodes = [self.world.machines[healthy].process.node for healthy in self.healthy_hosts]
        ends_s = self.loop.time() + MERGE_LIMITS * self.limit_s + BACKGROUND_S
        while any(len(node.displaced_writes) for node in nodes):
            if self.loop.time() > ends_s:
                raise NoProgress("merge of a weak write", f"has not finished at {ends_s:.3f}")
            await asyncio.sleep(PROMPT_S)
        return await super().call(host, work, timeout_s)


class _OutboxProbe(_Probe, outbox_clients.OutboxClient):
    pass


class _HistoryProbe(_Probe, history_clients.HistoryClient):
    pass


class _Watcher:
    """A watch subscriber that remembers the highest version of each key."""

    wants_values = True
    subscription: WatchSubscription

    def __init__(self) -> None:
        self.versions: dict[str, int] = {}
        self.interruption = ""
        self.changed = asyncio.Event()

    def on_event(self, event: WatchEvent) -> None:
        self.versions[event.key.decode()] = event.record.version
        self.changed.set()

    def reset(self, reason: str) -> None:
        self.interruption = reason

    end = reset

    async def subscribe(self, timeout_s: float, node: ClusterNode) -> WatchSubscription | WatchUnavailable:
        try:
            return await node.watches.subscribe(b"k", "", self, timeout_s)
        except WatchUnavailable as error:
            return error


class Probes:
    """Sends each kind of request through the given hosts. Requests run one at a time, so that they do not contend."""

    def __init__(
        self, world: SimulatedWorld, random: Random, hosts: Sequence[int], keys: Sequence[str], round_s: float
    ) -> None:
        """`round_s` is the longest time that one round trip and one commit take among the hosts."""
        self._world = world
        self._random = random
        self._hosts = hosts
        self._keys = keys
        self._limit_s = RESPONSE_S + ROUNDS_MAX * round_s
        self._transaction_limit_s = RESPONSE_S + TRANSACTION_ROUNDS_MAX * round_s
        self._prompt_s = PROMPT_S + ROUNDS_MAX * round_s
        self._timed: list[_Probe] = []
        self._timeout_s = world.options.timeout_s
        self._watchers: dict[int, _Watcher] = {}

    def _client(self, host: int, operation: str, kind: type[_Probe] = _Probe, extra_s: float = 0.0) -> Any:
        limit_s = self._limit_s if kind is _Probe else self._transaction_limit_s
        client = kind(self._world, self._random.getrandbits(64), host, operation, limit_s + extra_s)
        if not extra_s:
            client.healthy_hosts = self._hosts
            self._timed.append(client)
        return client

    async def resolve_leftovers(self) -> None:
        """Write every key that an unfinished transaction may have locked."""
        host = self._random.choice(self._hosts)
        client = self._client(host, "transaction after the fault", _TransactionProbe, CLEANUP_S)
        writes = [client.write(f"{client.name}/{key}", host, key, client._new_value()) for key in self._keys]
        writes.append(client.snapshot(client.name))
        if self._world.options.history_clients:
            changer = self._client(host, "write with history after the fault", _HistoryProbe, CLEANUP_S)
            writes += [changer.change({key: changer._new_value()}) for key in history_clients.KEYS]
        await asyncio.gather(*writes)

    async def take_over(self, lock: str, leases_s: float) -> None:
        """Wait for a lock that was abandoned. A new lock manager restarts the lease when it first loads the lock."""
        host = self._random.choice(self._hosts)
        token = await self._acquire(
            host, lock, "acquisition of an abandoned lock", leases_s + CLEANUP_S + self._limit_s
        )
        await self._renew_and_release(host, lock, token)

    def require_most_to_be_prompt(self) -> None:
        took_s = [seconds for client in self._timed for seconds in client.durations_s]
        late = sum(seconds > self._prompt_s for seconds in took_s)
        if late > LATE_SHARE_MAX * len(took_s):
            raise NoProgress("95th percentile", f"is above {self._prompt_s:.3f} s: {late} of {len(took_s)} were slower")

    async def start_watches(self) -> None:
        for host in self._hosts:
            watcher = self._watchers[host] = _Watcher()
            subscribe = partial(watcher.subscribe, self._timeout_s)
            watcher.subscription = await self._client(host, "start of a watch").call(host, subscribe, self._timeout_s)

    def stop_watches(self) -> None:
        for host, watcher in self._watchers.items():
            self._world.machines[host].process.lifetime.context.run(watcher.subscription.close)
        self._watchers.clear()

    def key_steps(self) -> list[Callable[[], Awaitable[None]]]:
        """Return the steps that send every request except those for locks through every host, in a random order."""
        steps = [partial(step, host) for step in (self._list, self._transact, self._increment) for host in self._hosts]
        for host in self._hosts:
            steps += [partial(step, host, key) for step in (self._use_strongly, self._use_weakly) for key in self._keys]
            if self._world.options.history_clients:
                steps.append(partial(self._change_with_history, host))
        return self._random.sample(steps, len(steps))

    def lock_steps(self, locks: Sequence[str]) -> list[Callable[[], Awaitable[None]]]:
        return [partial(self._pass_lock_around, lock) for lock in locks]

    async def write_every_key(self) -> None:
        for key in self._keys:
            await self._put(self._random.choice(self._hosts), key)

    async def _put(self, host: int, key: str) -> None:
        client = self._client(host, "strong write")
        await self._require_events(await client.write(client.name, host, key, client._new_value()))

    async def _use_strongly(self, host: int, key: str) -> None:
        await self._put(host, key)
        client = self._client(host, "delete")
        await self._require_events(await client.write(client.name, host, key, None))
        client.operation = "strong read"
        await client.read(client.name, host, key)
        client.operation = "conditional write"
        await client.cas(client.name, host, key)

    async def _use_weakly(self, host: int, key: str) -> None:
        for level in (Level.WEAK, Level.EVENTUAL):
            client = self._client(host, f"{level.name.lower()} write")
            await client.write(client.name, host, key, client._new_value(), level=level)
            client.operation = f"{level.name.lower()} read"
            await client.read(client.name, host, key, level=level)

    async def _require_events(self, write: ClientOperation) -> None:
        limit_s = self._limit_s + BACKGROUND_S
        for host, watcher in self._watchers.items():
            with suppress(TimeoutError):
                async with asyncio.timeout_at(write.end + limit_s):
                    while watcher.versions.get(write.key, 0) < write.version:
                        watcher.changed.clear()
                        await watcher.changed.wait()
            if watcher.interruption:
                raise NoProgress("watch", f"through n{host} was interrupted: {watcher.interruption}")
            if watcher.versions.get(write.key, 0) < write.version:
                raise NoProgress("watch", f"through n{host} has no event after {limit_s:.3f} s for {write}")

    async def _list(self, host: int) -> None:
        client = self._client(host, "strong listing")
        await client.listing(client.name, host)
        for operation, limit, level, needed, send in (
            ("weak listing", 100, Level.WEAK, 1, _list_page),
            ("count", 0, Level.STRONG, majority(client.n), _list_page),
            ("snapshot listing", 100, Level.STRONG, majority(client.n), snapshot_page),
        ):
            request = ListRequest(b"k", None, limit, limit > 0, level, needed, self._timeout_s)
            await self._client(host, operation).call(host, partial(send, request=request), self._timeout_s)

    async def _transact(self, host: int) -> None:
        client = self._client(host, "transaction", _TransactionProbe)
        await client.mixed_transaction(client.name)
        await client.execute(host, client.new_transfer(1))

    async def _increment(self, host: int) -> None:
        await self._client(host, "weak increment", _OutboxProbe).change(host, self._random.choice(outbox_clients.KEYS))

    async def _change_with_history(self, host: int) -> None:
        client = self._client(host, "write with history", _HistoryProbe)
        for key in history_clients.KEYS:
            await client.change({key: client._new_value()})

    async def _pass_lock_around(self, lock: str) -> None:
        """Acquire, renew and release the lock through each host. Each holder but the first has to wait for it."""
        hosts = self._random.sample(self._hosts, len(self._hosts))
        asking_s = CONFIRM_TIMEOUT_S if self._has_abandoned_waiter(lock) else 0.0
        token = await self._acquire(hosts[0], lock, "lock acquisition", 0.0, asking_s)
        for host, next_host in zip(hosts, [*hosts[1:], None], strict=True):
            if next_host is None:
                await self._renew_and_release(host, lock, token)
            else:
                waiting = self._acquire(next_host, lock, "lock waiter", 3 * self._limit_s)
                token, _ = await asyncio.gather(waiting, self._renew_and_release(host, lock, token))

    def _has_abandoned_waiter(self, lock: str) -> bool:
        """A manager skips the waiters of a node that is down, and must ask about them first once that node is back."""
        managers = (self._world.machines[host].process.node.locks.manager for host in self._hosts)
        return any((managed := manager._locks.get(lock_key(lock))) and managed.queue for manager in managers)

    async def _acquire(self, host: int, lock: str, operation: str, wait_s: float, extra_s: float = 0.0) -> bytes:
        world, timeout_s = self._world, self._timeout_s
        client = self._client(host, operation, extra_s=wait_s + extra_s)
        request = LockRequest(client.name, token_digest(client._new_value()), PROBE_LEASE_MS)
        requested_at = world.history.timestamp(world.loop.time())
        granted = await client.call(
            host, lambda node: node.locks.acquire(lock, request, wait_s, timeout_s, ClientConnection()), timeout_s
        )
        world.trace.note(world.loop.time(), f"{client.name} at n{host}: acquires {lock}: {granted!r}")
        world.locks.note_grant(lock, granted.fence, requested_at, world.history.timestamp(world.loop.time()))
        return request.token

    async def _renew_and_release(self, host: int, lock: str, token: bytes) -> None:
        timeout_s = self._timeout_s
        client = self._client(host, "lock renewal")
        await client.call(host, lambda node: node.locks.renew(lock, token, timeout_s), timeout_s)
        await asyncio.sleep(self._limit_s / 4)  # The next holder joins the queue in the meantime.
        client.operation = "lock release"
        await client.call(host, lambda node: node.locks.release(lock, token, timeout_s), timeout_s)


async def _list_page(node: ClusterNode, request: ListRequest) -> Any:
    return await node.lister.page(request)
