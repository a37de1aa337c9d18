"""Uses every feature under names that never repeat, and leaves the same amount of live data after each round."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

import kvstore
from kvstore.api import paths
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.tools.backup.snapshot_client import SnapshotDownload

LEVELS = ("strong", "weak", "eventual")
VALUE = b"v" * 500
TTL_S = 600
TIMEOUT_S = 60
"""A busy machine must not make a call fail or a lease end."""
LEADER_LEASE_S = 3_600
QUOTA_BYTES = 50_000
"""A soak writes more than this under the quota, so it fails if expired values still count."""
LEADER = "leader"


@dataclass
class Use:
    """One use of a feature."""

    client: kvstore.AsyncClient
    name: str
    leader: kvstore.Fence
    connect: Callable[[str], kvstore.AsyncClient]


Feature = Callable[[Use], Awaitable[None]]
FEATURES: list[Feature] = []


def feature(function: Feature) -> Feature:
    FEATURES.append(function)
    return function


@feature
async def keys(use: Use) -> None:
    for level in LEVELS:
        key = f"{use.name}/{level}"
        await use.client.put(key, VALUE, consistency=level)
        await use.client.get(key, consistency=level)
        await use.client.delete(key, consistency=level)
        await use.client.put(f"{key}/expiring", VALUE, ttl=TTL_S, consistency=level)
        await use.client.get(f"{key}/absent", consistency=level)
        await use.client.put(f"live/{level}", use.name, consistency=level)


@feature
async def conditions(use: Use) -> None:
    written = await use.client.put(use.name, "1", create=True)
    await use.client.compare_and_set(use.name, "1", "2")
    for key in (use.name, f"{use.name}/absent"):
        with pytest.raises(kvstore.ConditionFailed):
            await use.client.put(key, "3", if_match=written)
    await use.client.getset(use.name, VALUE)
    await use.client.touch(use.name, TTL_S)


@feature
async def counters(use: Use) -> None:
    for level in ("strong", "weak"):
        await use.client.incr(f"{use.name}/{level}/count", ttl=TTL_S, consistency=level)
        await use.client.append(f"{use.name}/{level}/log", "line", ttl=TTL_S, consistency=level)
        await use.client.incr("live/count", consistency=level)


async def _write_fenced(use: Use, fence: Any) -> None:
    await use.client.put(f"{use.name}/expiring", VALUE, ttl=TTL_S, fence=fence)
    await use.client.put(use.name, VALUE, fence=fence)
    await use.client.delete(use.name, fence=fence)
    await use.client.get(f"{use.name}/absent", fence=fence)


@feature
async def locks(use: Use) -> None:
    async with use.client.lock(use.name, ttl=TIMEOUT_S) as lock:
        await _write_fenced(use, lock)
        await lock.renew()
        await use.client.locks(use.name)
    await use.client.lock_info(f"{use.name}/absent")


@feature
async def abandoned_locks(use: Use) -> None:
    await _call(use.client, "POST", paths.LOCKS + use.name, owner=use.name, ttl="1s")


@feature
async def semaphores(use: Use) -> None:
    async def hold(number: int) -> None:
        async with use.client.lock(use.name, ttl=TIMEOUT_S, permits=2) as permit:
            await use.client.put(f"{use.name}/{number}", VALUE, ttl=TTL_S, fence=permit)

    await asyncio.gather(*map(hold, range(3)))


@feature
async def elections(use: Use) -> None:
    async with use.client.election(use.name, candidate=use.name, ttl=TIMEOUT_S) as election:
        await election.leader()


@feature
async def lasting_leader(use: Use) -> None:
    await _write_fenced(use, use.leader)
    await use.client.put("live/fenced", use.name, fence=use.leader)


@feature
async def votes(use: Use) -> None:
    await use.client.vote(use.name, "candidate", ttl=TTL_S)
    await use.client.vote_result(use.name)


@feature
async def transactions(use: Use) -> None:
    first, second, absent = (f"{use.name}/{number}" for number in range(3))
    puts = [kvstore.Put(first, VALUE), kvstore.Put(second, VALUE, ttl=TTL_S)]
    await use.client.txn(puts, [kvstore.Compare(absent, exists=False)])
    with pytest.raises(kvstore.ConditionFailed):
        await use.client.txn(puts, [kvstore.Compare(absent, exists=True)])
    await use.client.txn([kvstore.Delete(first), kvstore.Get(second)])


@feature
async def idempotency_keys(use: Use) -> None:
    for _ in range(2):
        await use.client.incr(use.name, ttl=TTL_S, idempotency_key=f"{use.name}/incr")
        await use.client.batch([kvstore.Put(f"{use.name}/1", VALUE, ttl=TTL_S)], idempotency_key=f"{use.name}/batch")


@feature
async def history(use: Use) -> None:
    first = await use.client.put(use.name, 2 * VALUE)
    await use.client.delete(use.name)
    await use.client.rollback(use.name, first.version)
    await use.client.touch(use.name, TTL_S)
    assert [entry async for entry in use.client.history(use.name)]
    await use.client.put("history/live", use.name.encode() + VALUE)


@feature
async def policies(use: Use) -> None:
    await use.client.set_policy(use.name, keep_versions=2, keep_for=TTL_S, keys_max=100)
    await use.client.put(f"{use.name}/1", VALUE, ttl=TTL_S)
    await use.client.remove_policy(use.name)
    await use.client.erase_prefix_history(use.name)


@feature
async def quotas(use: Use) -> None:
    for level in LEVELS:
        await use.client.put(f"{use.name}/{level}", VALUE, ttl=TTL_S, consistency=level)
    with pytest.raises(kvstore.QuotaExceeded):
        await use.client.put(use.name, bytes(QUOTA_BYTES + 1))


@feature
async def watches(use: Use) -> None:
    async with use.client.watch(use.name, values=True) as watch:
        await use.client.put(use.name, VALUE, ttl=TTL_S)
        assert await watch.next(TIMEOUT_S)


@feature
async def mirrors(use: Use) -> None:
    async with use.client.mirror(use.name, on_change=lambda *_: None) as mirror:
        await mirror.sync(await use.client.put(use.name, VALUE, ttl=TTL_S))
        await mirror.sync(await use.client.put(use.name, "text", ttl=TTL_S))
        mirror.setting(use.name, "")


@feature
async def listings(use: Use) -> None:
    await use.client.put_many({f"{use.name}/{number}": VALUE for number in range(3)})
    for snapshot in (False, True):
        assert [entry async for entry in use.client.list(use.name, snapshot=snapshot)]
    await use.client.count(use.name)
    await use.client.delete_prefix(use.name)


@feature
async def access_tokens(use: Use) -> None:
    name = use.name.replace("/", "-")
    created = await _call(use.client, "POST", paths.TOKENS, name=name, allow=[f"write:{use.name}"], expires="1h")
    async with use.connect(created["token"]) as client:
        await client.put(use.name, VALUE, ttl=TTL_S)


class Workload:
    """Sends nearly all requests to one node. Each round has a new client, but a leader and a watch last throughout."""

    def __init__(self, endpoint: str, token: str, uses: int, bulk_keys: int) -> None:
        """Each round uses each feature `uses` times, and then loads `bulk_keys` keys that expire."""
        self._endpoint = endpoint
        self._token = token
        self._uses = uses
        self._bulk_keys = bulk_keys
        self._lease: dict[str, Any] = {}

    def connect(self, token: str | None = None) -> kvstore.AsyncClient:
        return kvstore.connect_async(
            self._endpoint, token=token or self._token, timeout=TIMEOUT_S, routing=False, follow_members=False
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async def follow(watch: kvstore.AsyncWatch) -> None:
            async for _ in watch:
                pass

        async with self.connect() as client, client.watch("keys/") as watch, asyncio.TaskGroup() as tasks:
            await client.set_policy("history/", keep_versions=3, keep_for=TTL_S)
            await client.set_policy("quotas/", bytes_max=QUOTA_BYTES)
            for number in range(self._bulk_keys // 3):  # The outbox has a row for each partition that it has used.
                await client.incr(f"counters/{number}", ttl=TTL_S, consistency="weak")
            self._lease = await _call(client, "POST", paths.LOCKS + LEADER, owner=LEADER, ttl=f"{LEADER_LEASE_S}s")
            follower = tasks.create_task(follow(watch))
            yield
            follower.cancel()

    async def run_round(self, number: int, *, is_outage: bool) -> list[float]:
        """Return the seconds that each use of a feature took."""
        leader = kvstore.Fence(LEADER, self._lease["fence"])
        features = [each for each in FEATURES if not (is_outage and each is policies)]  # A policy needs every member.
        durations_s = []
        async with self.connect() as client:
            await _call(client, "PUT", paths.LOCKS + LEADER, token=self._lease["token"])
            for repeat in range(self._uses):
                for function in features:
                    began_s = time.monotonic()
                    await function(Use(client, f"{function.__name__}/{number:05}-{repeat:02}", leader, self.connect))
                    durations_s.append(time.monotonic() - began_s)
            async with SnapshotDownload(_nodes(client)) as backup:
                assert [block async for block in backup.blocks(lambda _: None)]
            await client.put_many({f"bulk/{number:05}/{each}": VALUE for each in range(self._bulk_keys)}, ttl=TTL_S)
        return durations_s

    async def use_outbox_of(self, endpoint: str) -> None:
        """Make the current process of another node leave outbox markers behind."""
        async with kvstore.connect_async(
            endpoint, token=self._token, timeout=TIMEOUT_S, routing=False, follow_members=False
        ) as client:
            for number in range(3):
                await client.incr(f"live/count/{number}", consistency="weak")


def _nodes(client: kvstore.AsyncClient) -> Nodes:
    return client._store._nodes


async def _call(client: kvstore.AsyncClient, method: str, path: str, **body: object) -> Any:
    """Send a request for which the client has no method."""
    request = Request(method, path, {}, {"Content-Type": "application/json"}, json.dumps(body).encode(), is_timed=False)
    return json.loads((await _nodes(client).send(request, TIMEOUT_S)).body)
