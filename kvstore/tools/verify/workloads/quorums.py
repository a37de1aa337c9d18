"""The quorums workload, which tests that a read reflects every acknowledged write if R + W > N.

Each step changes a key, and at once reads it through random nodes, because a write usually reaches all replicas within
milliseconds. Every request has a random level and a random `r` or `w`, except that one read of each step has the
smallest `r` that must show the change. Some steps repeat their write with `w=all`, as a replay or as a prefix delete.
In a cluster with sites, other steps write with `w=local`, and read with `r=local` at the same site.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from types import MappingProxyType
from typing import Any, NamedTuple

from kvstore.client.async_client import AsyncClient
from kvstore.cluster.model.consistency import Level, majority, quorum_size
from kvstore.errors import KvstoreError
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import KEYS_AT_ONCE, LEVELS
from kvstore.tools.verify.workloads.worker import Completion, RotatingKeyWorkload, WorkloadClient
from kvstore.values import BatchStep, Consistency, Count, Delete, Entry, Get, Put, Receipt, Value, Written

ATOMIC_SHARE = 0.4
"""The fraction of atomic operations among the changes of a group's first key.

The other keys get none, because such operations blur the order of weak writes.
"""
DELETE_SHARE = 0.25
"""The fraction of writes that delete. A count can be wrong only about a key that has just appeared or disappeared."""
EARLIER_GROUP_SHARE = 0.2
"""The fraction of steps that also read older keys, whose writes must outlast restarts and membership changes."""
PREFIX_DELETE_SHARE = 0.2
"""The fraction of steps that end with a prefix delete, in every second group of keys.

The other groups get none, because a prefix delete has no version and so excuses the absence of later weak puts.
"""
LOCAL_SHARE = 0.4
"""The fraction of steps that use local quorums, in a cluster with sites."""
REPLAY_SHARE = 0.2
"""The fraction of writes that are replayed with `w=all`. It is low, because they wait in vain while a node is down."""
SITE_PROBES = 5
TTL_SHARE = 0.1
"""The fraction of puts that have a TTL. It is low, because such a put excuses an absent key."""
TTL_S = 0.3
"""Short enough that a value often expires before the key's next write."""

Found = Mapping[str, Value | Entry | None]


class _Quorum(NamedTuple):
    """The level of a request, its `r` or `w` as it is sent, and the number of replicas."""

    level: Consistency
    requested: Count | None
    n: int
    site: str = ""
    """The site of a local quorum."""

    def fields(self, name: str, n: int = 0) -> dict[str, Any]:
        """Return the fields for the history. If a receipt has another `n`, assume the lower quorum and the higher N."""
        lower, higher = sorted((self.n, n or self.n))
        if self.site:
            return {"level": self.level, name: 1, "n": higher, "site": self.site}
        return {"level": self.level, name: quorum_size(Level(self.level), lower, self.requested), "n": higher}

    def smallest_overlap(self, level: Consistency) -> _Quorum:
        """Return the smallest quorum at `level` that overlaps this one."""
        size = self.n + 1 - quorum_size(Level(self.level), self.n, self.requested)
        return _Quorum(level, max(size, quorum_size(Level(level), self.n, None)), self.n)


class QuorumWorkload(RotatingKeyWorkload):
    """Changes a group of keys in every way, and reads them with gets, batches, listings and counts."""

    name = "quorums"
    share = 0.5
    steps_per_key = 40  # A delete with an unknown outcome excuses every later absence of its key.
    picks_node = True
    _n = 1
    """The number of replicas in the latest receipt."""
    _sites: Mapping[str, str] = MappingProxyType({})
    """The site of each address that has local quorums."""

    async def set_up(self, worker: WorkloadClient) -> str | None:
        """Learn N from a first write, and the sites from local ones. An address may be that of a load balancer."""
        await self._write(worker, _keys_of(self.next_key())[0], _Quorum("strong", None, self._n))
        sites = {}
        for address, client in self._members.clients.items():
            with suppress(KvstoreError):
                put = partial(client.put, f"{self._prefix}{self.name}/site", "", consistency="weak", w="local")
                receipts = [(await put()).receipt or Receipt() for _ in range(SITE_PROBES)]
                if receipts[0].site and len({receipt.coordinator for receipt in receipts}) == 1:
                    sites[address] = receipts[0].site
        self._sites = sites
        return None

    async def _local_step(self, worker: WorkloadClient) -> None:
        rng, group = worker.rng, self.next_key()
        site, key = rng.choice([*self._sites.values()]), rng.choice(_keys_of(group))
        here = [address for address in self._sites if self._sites[address] == site]
        write, *reads = (_Quorum(rng.choice(("weak", "eventual")), "local", self._n, site) for _ in range(3))
        await self._write(self._at_random_node(worker, here), key, write)
        await asyncio.gather(*(self._read(self._at_random_node(worker, here), group, key, each) for each in reads))

    async def step(self, worker: WorkloadClient) -> None:
        rng = worker.rng
        if self._sites and rng.random() < LOCAL_SHARE:
            await self._local_step(worker)
            return
        allows_prefix_delete = self._steps // self.steps_per_key % 2 == 1
        group = self.next_key()
        key = rng.choice(_keys_of(group))
        is_atomic = key == _keys_of(group)[0] and rng.random() < ATOMIC_SHARE
        quorum = self._draw_quorum(worker, ["strong"] if is_atomic else LEVELS)
        write = rng.choice((self._touch, self._replace)) if is_atomic else self._write
        quorum = await write(worker if quorum.level == "strong" else self._at_random_node(worker), key, quorum)
        if allows_prefix_delete and rng.random() < PREFIX_DELETE_SHARE:
            quorum = await self._delete_prefix(self._at_random_node(worker), rng.choice((f"{group}/", key)))
        reads = self._draw_quorum(worker), quorum.smallest_overlap(rng.choice(LEVELS))
        await asyncio.gather(*(self._read(self._at_random_node(worker), group, key, each) for each in reads))
        if rng.random() < EARLIER_GROUP_SHARE:
            group = self._key(rng.randrange(self._steps) // self.steps_per_key)
            await self._read(
                self._at_random_node(worker), group, rng.choice(_keys_of(group)), self._draw_quorum(worker)
            )

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Read the group of keys named `key` at the strong level."""
        quorum = _Quorum("strong", None, self._n)
        return await _record_reads(worker, _keys_of(key), quorum, "listing", partial(_list, worker.client, key, quorum))

    def _at_random_node(self, worker: WorkloadClient, addresses: Sequence[str] = ()) -> WorkloadClient:
        """Return a worker for one of the permanent nodes. A replaced node may serve old data when it comes back."""
        pinned = worker.fork()
        address = worker.rng.choice(addresses or list(self._members.clients))
        pinned.client, pinned.node = self._members.clients[address], self._members.name_of(address)
        return pinned

    def _draw_quorum(self, worker: WorkloadClient, levels: Sequence[Consistency] = LEVELS) -> _Quorum:
        level = worker.rng.choice(levels)
        number = worker.rng.randint(majority(self._n) if level == "strong" else 1, self._n)
        choices: tuple[Count | None, ...] = (None, None, None, "quorum", "all", number)
        return _Quorum(level, worker.rng.choice(choices), self._n)

    async def _write(self, worker: WorkloadClient, key: str, quorum: _Quorum) -> _Quorum:
        """Put or delete a key, alone, in a batch or in a transaction. Return the quorum of the last attempt."""
        rng, client = worker.rng, worker.client
        value = None if rng.random() < DELETE_SHARE else worker.new_value()
        ttl = TTL_S if value is not None and rng.random() < TTL_SHARE else None
        step = Delete(key) if value is None else Put(key, value, ttl=ttl)
        via = rng.choice(("key", "key", "batch", "txn" if quorum.level == "strong" else "key"))
        # An idempotency key would raise a single weak write to the strong level.
        may_replay = (via == "batch" or quorum.level == "strong") and quorum.fields("w")["w"] < quorum.n
        idempotency_key = str(uuid.uuid4()) if may_replay and not quorum.site and rng.random() < REPLAY_SHARE else None

        async def write(w: Count | None) -> Any:
            options: dict[str, Any] = {"w": w, "idempotency_key": idempotency_key}
            if via == "txn":  # With a second key, the transaction writes intents.
                return (await client.txn([step, Delete(f"{self._prefix}{self.name}/other")], **options))[0]
            if via == "batch":
                return (await _batch(client, [step], consistency=quorum.level, **options))[0]
            if value is None:
                return await client.delete(key, consistency=quorum.level, **options)
            return await client.put(key, value, ttl=ttl, consistency=quorum.level, **options)

        fields: dict[str, Any] = {"value": value, "via": via, **({"ttl": ttl} if ttl else {})}
        first = await self._record_write(worker, key, quorum, partial(write, quorum.requested), **fields)
        if idempotency_key and first.is_ok:
            quorum = quorum._replace(requested="all")
            await self._record_write(worker, key, quorum, partial(write, "all"), replay=True, **fields)
        return quorum

    async def _delete_prefix(self, worker: WorkloadClient, prefix: str) -> _Quorum:
        """Delete a prefix, and in half of the cases again with `w=all`. Return the quorum of the last delete."""
        first = self._draw_quorum(worker)
        for quorum in (first, first._replace(requested="all"))[: worker.rng.randint(1, 2)]:
            delete = partial(worker.client.delete_prefix, prefix, consistency=quorum.level, w=quorum.requested)
            fields = quorum.fields("r") | quorum.fields("w")  # It lists the keys with its `w`.
            await worker.call(OperationKind.QUORUM_PREFIX_DELETE, prefix, delete, **fields)
        return quorum

    async def _replace(self, worker: WorkloadClient, key: str, quorum: _Quorum) -> _Quorum:
        """Write a key on the condition that it exists."""
        value = worker.new_value()
        put = partial(worker.client.put, key, value, if_match="*", consistency="strong", w=quorum.requested)
        await self._record_write(worker, key, quorum, put, value=value, atomic=True)
        return quorum

    async def _touch(self, worker: WorkloadClient, key: str, quorum: _Quorum) -> _Quorum:
        await worker.call(OperationKind.TOUCH, key, partial(worker.client.touch, key, None, w=quorum.requested))
        return quorum

    async def _record_write(
        self, worker: WorkloadClient, key: str, quorum: _Quorum, write: Callable[[], Awaitable[Written]], **fields: Any
    ) -> Completion[Written]:
        def result_fields(written: Written) -> dict[str, Any]:
            self._n = written.replicas or self._n
            flags = _delivery_flags(written.receipt or Receipt())
            return {"version": written.version, **quorum.fields("w", written.replicas), **flags}

        return await worker.call(OperationKind.QUORUM_WRITE, key, write, result_fields, **quorum.fields("w"), **fields)

    async def _read(self, worker: WorkloadClient, group: str, key: str, quorum: _Quorum) -> None:
        rng, client = worker.rng, worker.client
        snapshot = quorum.level == "strong" and rng.random() < 0.5
        listing = "snapshot" if snapshot else "listing"
        options: dict[str, Any] = {"consistency": quorum.level, "r": quorum.requested}
        keys = _keys_of(group)

        async def get() -> Found:
            return {key: await client.get(key, **options)}

        async def batch() -> Found:
            return dict(zip(keys, await _batch(client, list(map(Get, keys)), **options), strict=True))

        match rng.choice(("get", "batch", "list", "count")):
            case "get":
                await _record_reads(worker, [key], quorum, "get", get)
            case "batch":
                await _record_reads(worker, keys, quorum, "batch", batch)
            case "list":
                await _record_reads(worker, keys, quorum, listing, partial(_list, client, group, quorum, snapshot))
            case _:
                prefix = rng.choice((f"{group}/", key))  # In the count of a group, two errors can cancel each other.
                count = partial(client.count, prefix, snapshot=snapshot, **options)
                fields = {**quorum.fields("r"), "via": listing}
                await worker.call(OperationKind.QUORUM_COUNT, prefix, count, lambda found: {"value": found}, **fields)


def _keys_of(group: str) -> list[str]:
    return [f"{group}/{number}" for number in range(KEYS_AT_ONCE)]


def _delivery_flags(receipt: Receipt) -> dict[str, bool]:
    """Return how a write was stored."""
    if receipt.deferred:
        return {"deferred": True}
    return {"unreplicated": True} if receipt.unreplicated else {}


async def _batch(client: AsyncClient, steps: list[BatchStep], **options: Any) -> list[Any]:
    """Return the results of a batch, or raise the first error among them."""
    results: list[Any] = await client.batch(steps, **options)
    for result in results:
        if isinstance(result, KvstoreError):
            raise result
    return results


async def _list(client: AsyncClient, group: str, quorum: _Quorum, snapshot: bool = False) -> Found:
    entries = client.list(f"{group}/", values=True, snapshot=snapshot, consistency=quorum.level, r=quorum.requested)
    return {entry.key: entry async for entry in entries}


async def _record_reads(
    worker: WorkloadClient, keys: list[str], quorum: _Quorum, via: str, read: Callable[[], Awaitable[Found]]
) -> Completion[Found]:
    """Send one request, and record it as a read of each key. Its task starts after all invocations are recorded."""
    request = cache(lambda: asyncio.ensure_future(read()))

    def result_fields(key: str, found: Found) -> dict[str, Any]:
        value = found.get(key)
        return {"value": None} if value is None else {"value": value.text, "version": value.version}

    fields = {**quorum.fields("r"), "via": via}
    calls = (
        worker.fork().call(OperationKind.QUORUM_READ, key, request, partial(result_fields, key), **fields)
        for key in keys
    )
    return (await asyncio.gather(*calls))[0]
