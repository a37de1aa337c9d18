"""The workloads with which the optimisations are measured."""

import asyncio
import itertools
import random
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import kvstore
from loadtests.bench import scripts
from loadtests.bench.client import FILL_BATCH, VALUE, call_rate, require
from loadtests.bench.load_generator import run_closed_loop
from loadtests.bench.many_keys.jobs import PREFIX, KvstoreJobs, key_of, write_batch
from loadtests.bench.systems import MeasuredSystem


@dataclass(frozen=True)
class Workload:
    """A call that is repeated, and the state of the cluster in which it runs."""

    title: str
    call: Callable[[Runner, int], Awaitable[None]] | None
    """The method of Runner that each caller repeats, or None for gets over plain HTTP."""
    callers: int = 64
    keys: int = 10_000
    """The number of keys that are written before the measurement."""
    are_keys_deleted: bool = False
    has_small_cache: bool = False
    has_node_down: bool = False


class Runner(KvstoreJobs):
    """Runs one workload on one cluster."""

    def __init__(self, workload: Workload, system: MeasuredSystem, client: kvstore.AsyncClient) -> None:
        super().__init__(client, (), workload.keys)
        self._workload = workload
        self._system = system
        self._new_keys = map(key_of, itertools.count(workload.keys))
        self._http_workload = scripts.BenchWorkload(workload.keys, len(VALUE), PREFIX)

    async def set_up(self) -> None:
        if self._workload.call is None:
            await self._http_rate(scripts.fill(self._http_workload, False, 4), None)
        else:
            await self.load()
        if self._workload.are_keys_deleted:
            await self.delete()
        if self._workload.has_node_down:
            self._system.kill_leader()

    async def rate(self, seconds: float) -> float:
        """Run one round, and return its calls per second."""
        callers = self._workload.callers
        if self._workload.call is None:
            return await self._http_rate([scripts.get(self._http_workload, seed) for seed in range(callers)], seconds)
        return await call_rate(partial(self._workload.call, self), callers, seconds)

    async def _http_rate(self, clients: list[scripts.Script], seconds: float | None) -> float:
        stats = await asyncio.to_thread(run_closed_loop, self._system.addresses, clients, seconds)
        require(not stats.failed, "a request failed")
        return max(stats.goodput, 1 / stats.seconds)  # A very short round may end before the first response.

    async def put_new(self, caller: int) -> None:
        await self._client.put(next(self._new_keys), VALUE)

    async def create(self, caller: int) -> None:
        await self._client.put(next(self._new_keys), VALUE, create=True)

    async def put_with_idempotency_key(self, caller: int) -> None:
        await self._client.put(key_of(0), VALUE, idempotency_key=uuid.uuid4().hex)

    async def increment(self, caller: int) -> None:
        await self._client.incr(f"counter/{caller}")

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
_PUTS = Workload("puts", Runner.put)
_NEW_PUTS = Workload("puts of new keys", Runner.put_new, keys=0)
_NEW_BATCHES = Workload("batches of new keys", Runner.batch_new, callers=8, keys=50_000)

WORKLOADS = {
    "control": [_PUTS],
    "header-cache": [Workload("gets over plain HTTP", None)],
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
}
"""The workloads of each optimisation in patches.PATCHES."""
