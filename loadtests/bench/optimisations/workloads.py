"""The workloads with which the optimisations are measured."""

import asyncio
import itertools
import random
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

import kvstore
from kvstore.server.http.file_limits import raise_open_file_limit
from loadtests.bench import scripts
from loadtests.bench.client import FILL_BATCH, VALUE, call_rate, require
from loadtests.bench.load_generator import run_closed_loop
from loadtests.bench.many_keys.jobs import PREFIX, KvstoreJobs, key_of, time_s, write_batch
from loadtests.bench.systems import MeasuredSystem


class Store(Enum):
    CLUSTER = auto()
    SITES = auto()
    """A cluster with one node at each of three distant sites. The client knows only the node at its own site."""
    FILE = auto()


@dataclass(frozen=True)
class Workload:
    """A call that is repeated, and the state of the store in which it runs."""

    title: str
    call: Callable[[Runner, int], Awaitable[None]] | None = None
    """The method of Runner that each caller repeats, unless the workload has a `script` or a `run_round`."""
    callers: int = 64
    keys: int = 10_000
    """The number of keys that are written before the measurement."""
    are_keys_deleted: bool = False
    has_small_cache: bool = False
    has_node_down: bool = False
    store: Store = Store.CLUSTER
    script: scripts.ScriptFactory | None = None
    """The requests that each caller sends over plain HTTP."""
    is_flood: bool = False
    """True if all callers of the script use one node, and their requests may fail. Only the served ones count."""
    run_round: Callable[[Runner, float], Awaitable[float]] | None = None
    """A method of Runner that replaces rate(), and writes its own keys."""
    round_factor: float = 1
    """The length of a round, as a multiple of the usual one."""
    rounds_max: int | None = None
    warm_up_rounds: int = 8
    """These rounds are not counted. By default, they last until the nodes have flushed the keys of the set-up."""


class Runner(KvstoreJobs):
    """Runs one workload on one store."""

    def __init__(self, workload: Workload, system: MeasuredSystem, client: kvstore.AsyncClient) -> None:
        super().__init__(client, (), workload.keys)
        self._workload = workload
        self._system = system
        self._new_keys = map(key_of, itertools.count(workload.keys))
        self._http_workload = scripts.BenchWorkload(workload.keys, len(VALUE), PREFIX)

    async def set_up(self) -> None:
        if self._workload.script is not None:
            raise_open_file_limit(self._workload.callers)
            await self._http_rate(scripts.fill(self._http_workload, False, 4), None)
        elif self._workload.run_round is None:
            await self.load()
        if self._workload.are_keys_deleted:
            await self.delete()
        if self._workload.has_node_down:
            self._system.kill_leader()

    async def rate(self, seconds: float) -> float:
        """Run one round, and return its calls per second."""
        workload = self._workload
        if workload.run_round is not None:
            return await workload.run_round(self, seconds)
        if workload.script is not None:
            clients = [workload.script(self._http_workload, seed) for seed in range(workload.callers)]
            return await self._http_rate(clients, seconds)
        assert workload.call is not None
        return await call_rate(partial(workload.call, self), workload.callers, seconds)

    async def _http_rate(self, clients: list[scripts.Script], seconds: float | None) -> float:
        is_flood = self._workload.is_flood
        stats = await asyncio.to_thread(
            run_closed_loop, self._system.addresses[: 1 if is_flood else None], clients, seconds
        )
        require(is_flood or stats.failed == len(stats.rejected), "a request failed")  # A starved node rejects a few.
        return max(stats.goodput, 1 / stats.seconds)  # A very short round may end before the first response.

    async def first_listing_rate(self, pause_s: float) -> float:
        """Write and delete the keys under a new prefix, and pause. Time only the one listing that follows."""
        jobs = KvstoreJobs(self._client.namespace(f"{uuid.uuid4().hex}/"), (), self._keys)
        await jobs.load()
        await jobs.delete()
        await asyncio.sleep(pause_s)
        return 1 / await time_s(jobs.list_deleted)

    async def put_new(self, caller: int) -> None:
        await self._client.put(next(self._new_keys), VALUE)

    async def create(self, caller: int) -> None:
        await self._client.put(next(self._new_keys), VALUE, create=True)

    async def put_with_idempotency_key(self, caller: int) -> None:
        await self._client.put(key_of(0), VALUE, idempotency_key=uuid.uuid4().hex)

    async def increment(self, caller: int) -> None:
        await self._client.incr(f"counter/{caller}")

    async def transact(self, caller: int) -> None:
        await self._client.txn([kvstore.Put(key_of(number), VALUE) for number in random.sample(range(self._keys), 2)])

    async def batch(self, caller: int) -> None:
        keys = map(key_of, random.sample(range(self._keys), FILL_BATCH))
        await write_batch(self._client, [kvstore.Put(key, VALUE) for key in keys])

    async def batch_new(self, caller: int) -> None:
        keys = itertools.islice(self._new_keys, FILL_BATCH)
        await write_batch(self._client, [kvstore.Put(key, VALUE) for key in keys])

    async def list_all(self, caller: int) -> None:
        await self.list_values()

    async def list_first(self, caller: int) -> None:
        await self.list_deleted()

    async def write_and_list_first(self, caller: int) -> None:
        key = key_of(random.randrange(self._keys))
        await self._client.put(key, VALUE)
        await self._client.delete(key)
        await self.list_deleted()


_uncached = partial(Workload, keys=30_000, has_small_cache=True)
_behind_tombstones = partial(Workload, callers=1, keys=20_000, are_keys_deleted=True)
_at_sites = partial(Workload, callers=1, keys=1_000, store=Store.SITES, warm_up_rounds=2)
_PUTS = Workload("puts", Runner.put)
_NEW_PUTS = Workload("puts of new keys", Runner.put_new, keys=0)
_NEW_BATCHES = Workload("batches of new keys", Runner.batch_new, callers=8, keys=50_000)

WORKLOADS = {
    "control": [_PUTS],
    "header-cache": [Workload("gets over plain HTTP", script=scripts.get)],
    "shared-requests": [Workload("gets", Runner.get)],
    "routing": [Workload("puts", Runner.put, callers=1), _PUTS],
    "group-commit": [_PUTS],
    "state-journal": [_PUTS],
    "ordered-flushes": [_NEW_BATCHES],
    "key-filter": [_NEW_PUTS],
    "large-value-filter": [_uncached("gets of uncached keys", Runner.get)],
    "inline-reads": [_uncached("gets of uncached keys", Runner.get, callers=1)],
    "shared-rounds": [_PUTS],
    "coalescing": [Workload("puts of one key", Runner.put, keys=1)],
    "idempotency-batching": [
        Workload("puts of one key with idempotency keys", Runner.put_with_idempotency_key, callers=16, keys=1)
    ],
    "range-digests": [Workload("listings with values", Runner.list_all, callers=1)],
    "range-summaries": [_behind_tombstones("listings behind tombstones", Runner.list_first)],
    "summary-updates": [_behind_tombstones("writes and listings behind tombstones", Runner.write_and_list_first)],
    "prepared-ballots": [Workload("increments of one counter per caller", Runner.increment, keys=0)],
    "skipped-prepares": [_NEW_PUTS],
    "shared-prepares": [
        _uncached("batches of uncached keys, a node down", Runner.batch, callers=8, has_node_down=True)
    ],
    "comparing-prepares": [Workload("puts that create a key if it is absent", Runner.create, keys=0)],
    # The Python client gives each transaction an idempotency key, which keeps it out of groups.
    "transaction-groups": [Workload("transactions of two keys over plain HTTP", script=scripts.transaction)],
    "joint-confirmation": [
        _at_sites("transactions of recently written keys, three sites", Runner.transact, keys=12, warm_up_rounds=5)
    ],
    "early-replies": [_at_sites("puts, three sites", Runner.put)],
    "range-preparation": [
        Workload(
            "first listings after a prefix delete",
            run_round=Runner.first_listing_rate,
            callers=1,
            keys=20_000,
            round_factor=2.5,
            warm_up_rounds=1,
        )
    ],
    "direct-reads": [Workload("gets from a local file", Runner.get, callers=1, store=Store.FILE, warm_up_rounds=1)],
    "rejection-delay": [
        Workload(
            "served puts in a flood of immediate retries",
            script=scripts.put,
            callers=2_000,
            is_flood=True,
            round_factor=50,  # After many new connections, a node waits about seven seconds before it delays.
            rounds_max=4,
            warm_up_rounds=0,
        )
    ],
}
"""The workloads of each optimisation in patches.PATCHES."""
