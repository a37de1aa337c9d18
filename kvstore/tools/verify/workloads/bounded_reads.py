"""The bounded workload, which changes a few keys and reads them with `max_staleness` through several nodes.

The keys are read often, so that the nodes answer from their memory. Some are absent, deleted or expired.
"""

import asyncio
from functools import cache, partial
from typing import Any

from kvstore.errors import KvstoreError
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import KEYS_AT_ONCE, RegisterWorkload, delete, put, read_fields, write_fields
from kvstore.tools.verify.workloads.worker import WorkloadClient
from kvstore.values import Get, Value

BOUNDS_S = (0.2, 1.0, 2.0)
"""The bounds are shorter than most faults. They differ, so that a node must not reuse a proof for a tighter bound."""
NODES_PER_STEP = 3
WRITE_SHARE = 0.4
DELETE_SHARE = 0.2
TTL_SHARE = 0.25
TTL_S = 0.3
"""Short enough that a value often expires while a node can still prove the bound for it."""
ENGINE_TTL_S = 5.0
"""etcd refuses a TTL below its minimum lease."""
BATCH_SHARE = 0.4


class BoundedReadWorkload(RegisterWorkload):
    name = "bounded"
    calls_per_key = 20  # A delete with an unknown outcome excuses every later absence of its key.
    share = 0.5
    group_size = 3
    picks_node = True

    async def step(self, worker: WorkloadClient) -> None:
        """Read through several nodes at once, and sometimes change a key meanwhile."""
        rng = worker.rng
        keys = [self._key_after(self._calls, index) for index in rng.sample(range(KEYS_AT_ONCE), KEYS_AT_ONCE)]
        self._calls += 1
        ttl_s = ENGINE_TTL_S if self._members.nodes is None else TTL_S
        writes = [_write(_as_writer(worker), rng.choice(keys), ttl_s)] if rng.random() < WRITE_SHARE else []
        read_keys = keys if rng.random() < BATCH_SHARE else keys[:1]
        await asyncio.gather(*writes, self._read_through_nodes(worker, read_keys, rng.choice(BOUNDS_S)))

    async def finish(self, worker: WorkloadClient) -> bool:
        """Write once more, and read that key after the shortest bound, so that even a short run tests a bound."""
        key, bound_s = self._key_after(self._calls, 0), min(BOUNDS_S)
        if not (await put(_as_writer(worker), key, worker.new_value())).is_ok:
            return False
        await asyncio.sleep(1.1 * bound_s)
        return await _read(worker, [key], bound_s)

    async def _read_through_nodes(self, worker: WorkloadClient, keys: list[str], bound_s: float) -> None:
        members = list(self._members.clients.items())
        readers = []
        for node, client in worker.rng.sample(members, min(NODES_PER_STEP, len(members))):
            readers.append(reader := worker.fork())
            reader.node, reader.client = self._members.name_of(node), client
        await asyncio.gather(*(_read(reader, keys, bound_s) for reader in readers))


def _as_writer(worker: WorkloadClient) -> WorkloadClient:
    """Leave out `clocks_agree`. On a write, it would start the write-order check, which needs strong reads."""
    writer = worker.fork()
    writer.clocks_agree = False
    return writer


async def _write(worker: WorkloadClient, key: str, ttl_s: float) -> None:
    draw = worker.rng.random()
    if draw < DELETE_SHARE:
        await delete(worker, key, "strong")
    elif draw < DELETE_SHARE + TTL_SHARE:
        value = worker.new_value()
        request = partial(worker.client.put, key, value, ttl=ttl_s, consistency="strong")
        await worker.call(OperationKind.PUT, key, request, write_fields, value=value, ttl=ttl_s)
    else:
        await put(worker, key, worker.new_value())


async def _read(worker: WorkloadClient, keys: list[str], bound_s: float) -> bool:
    """Read one key with a get, or several with a batch, which is recorded as one concurrent read of each key."""

    @cache
    def batch() -> asyncio.Task[list[Any]]:
        """The first read creates the task, which therefore starts only after all reads are recorded."""
        return asyncio.ensure_future(worker.client.batch([Get(key) for key in keys], max_staleness=bound_s))

    async def result_of(index: int) -> Value | None:
        if len(keys) == 1:
            return await worker.client.get(keys[0], max_staleness=bound_s)
        result: Value | KvstoreError | None = (await batch())[index]
        if isinstance(result, KvstoreError):
            raise result
        return result

    async def record(index: int) -> bool:
        fields = {"max_staleness": bound_s, "via": "get" if len(keys) == 1 else "batch"}
        read = partial(result_of, index)
        return (await worker.fork().call(OperationKind.BOUNDED_READ, keys[index], read, _result_fields, **fields)).is_ok

    return all(await asyncio.gather(*map(record, range(len(keys)))))


def _result_fields(value: Value | None) -> dict[str, Any]:
    age_s = value.receipt.age if value and value.receipt else None
    return {**read_fields(value), **({} if age_s is None else {"age": age_s})}
