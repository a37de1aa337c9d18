"""Tests which node a routing client tries first, and that routing does not change the rules for retries."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from typing import Any

import pytest

import kvstore
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.routing.router import LEARN_AFTER, Router
from kvstore.client.async_client import AsyncClient
from kvstore.cluster.model.locks.state import lock_key
from kvstore.cluster.model.placement import replica_set
from kvstore.storage.keyspace import partition_of
from tests.support.client_helpers import wait_for_routing_table
from tests.support.scripted_node import (
    GRANTED,
    UNAVAILABLE,
    UNKNOWN,
    VALUE,
    WRITTEN,
    Action,
    Disconnect,
    ReceivedRequest,
    Respond,
    ScriptedNode,
    StaySilent,
    case_id,
    problem,
    serve_nodes,
)
from tests.support.tiers import quick_first

SHORT_TIMEOUT_S = 0.6
PARTITIONS = 64
RELEASED = Respond(200, {"fence": 7})


class ScriptedMember(ScriptedNode):
    """A scripted node that serves GET /v1/cluster, and performs `action` for every other request."""

    def __init__(self, name: str, names: tuple[str, ...], n: int, action: Action) -> None:
        super().__init__(self._respond)
        self.name = name
        self._names = names
        self._n = n
        self.action = action

    def _respond(self, request: ReceivedRequest) -> Action:
        if request.path == "/v1/cluster":
            return Respond(200, self._overview())
        if isinstance(self.action, Respond) and request.path.startswith("/v1/kv/"):
            receipt = f'consistency=strong, n={self._n}, coordinator="{self.name}", epoch=1'
            return Respond(self.action.status, self.action.body, {**self.action.headers, "KV-Receipt": receipt})
        return self.action

    def _overview(self) -> dict[str, Any]:
        """Return the cluster overview. Its advertised addresses are unreachable, as with nodes in containers."""
        members = [
            {
                "name": name,
                "slot": node_id,
                "http": f"192.0.2.{node_id}:7001",
                "zone": "",
                "state": "alive",
                "unfit": [],
            }
            for node_id, name in enumerate(self._names)
        ]
        return {
            "cluster_id": "c",
            "node": self.name,
            "epoch": 1,
            "n": self._n,
            "partitions": PARTITIONS,
            "members": members,
        }

    @property
    def requested_paths(self) -> list[str]:
        """The paths of all requests except those for the cluster overview."""
        return [request.path for request in self.requests if request.path != "/v1/cluster"]


class ScriptedCluster:
    """Scripted members, and a client that has loaded its routing table from them."""

    def __init__(self, client: AsyncClient, members: Mapping[str, ScriptedMember], n: int) -> None:
        self.client = client
        self.members = members
        self._n = n

    def keys(self, replica: int, count: int = 9) -> dict[str, str]:
        """Map some keys to the node at position `replica` of their preference lists. Position 0 is the primary."""
        keys = [f"key-{number}" for number in range(count)]
        return {key: self.replicas(key.encode())[replica] for key in keys}

    def replicas(self, key: bytes) -> tuple[str, ...]:
        return replica_set(partition_of(key, PARTITIONS), dict.fromkeys(self.members, ""), self._n)

    def clear_requests(self) -> None:
        """Discard the requests that the members have recorded so far."""
        for member in self.members.values():
            member.requests.clear()

    def requested_paths(self) -> dict[str, list[str]]:
        return {name: member.requested_paths for name, member in self.members.items() if member.requested_paths}


@asynccontextmanager
async def scripted_cluster(
    count: int, n: int = 3, action: Action = WRITTEN, **options: Any
) -> AsyncIterator[ScriptedCluster]:
    names = tuple(f"n{number}" for number in range(1, count + 1))
    members = {name: ScriptedMember(name, names, n, action) for name in names}
    async with (
        serve_nodes(*members.values()) as urls,
        kvstore.connect(urls, timeout=SHORT_TIMEOUT_S, **options) as client,
    ):
        for number in range(LEARN_AFTER):
            await client.put(f"warm-{number}", "up")
        if options.get("routing", True):
            await wait_for_routing_table(client)
        cluster = ScriptedCluster(client, members, n)
        cluster.clear_requests()
        yield cluster


async def test_strong_write_goes_to_the_primary_regardless_of_advertised_addresses() -> None:
    async with scripted_cluster(3) as cluster:
        primaries = cluster.keys(0)
        for key in primaries:
            await cluster.client.put(key, "v")
            await cluster.client.delete(key)
        for name, member in cluster.members.items():
            own_paths = [f"/v1/kv/{key}" for key, primary in primaries.items() if primary == name]
            assert member.requested_paths == [path for path in own_paths for _ in range(2)]


async def test_weak_requests_follow_the_first_weak_append() -> None:
    async with scripted_cluster(6) as cluster:
        for key in cluster.keys(0, 20):
            await cluster.client.append(key, "v", consistency="weak")
            await cluster.client.put(key, "v", consistency="weak")
        assert len(cluster.requested_paths()) == 1


@pytest.mark.parametrize("routing", quick_first(1, [True, False]))
@pytest.mark.parametrize(
    ("rejection", "stays"),
    [
        (problem(503, "overloaded"), True),
        (problem(503, "quorum-unavailable", outbox_full=True), True),
        (problem(507, "disk-full"), False),
    ],
    ids=["overloaded", "outbox-full", "disk-full"],
)
async def test_weak_appends_leave_only_a_node_that_is_out_of_service(rejection, stays, routing) -> None:
    async with scripted_cluster(3, routing=routing) as cluster:

        def appended_at() -> set[str]:
            names = {name for name, paths in cluster.requested_paths().items() if "/v1/append/log" in paths}
            cluster.clear_requests()
            return names

        await cluster.client.append("log", "v", consistency="weak", timeout=30)
        (first,) = appended_at()
        cluster.members[first].action = rejection
        await cluster.client.put("other", "v", consistency="weak", timeout=30)
        with pytest.raises(kvstore.KvstoreError) if stays else nullcontext():
            await cluster.client.append("log", "v", consistency="weak", timeout=SHORT_TIMEOUT_S if stays else 30)
        assert len(appended_at() - {first}) == (not stays)
        cluster.members[first].action = WRITTEN
        await cluster.client.append("log", "v", consistency="weak", timeout=30)
        assert (appended_at() == {first}) == stays


async def test_reads_and_weak_writes_stay_on_one_node_if_every_node_is_a_replica() -> None:
    async with scripted_cluster(3, action=Respond(200, WRITTEN.body, {"ETag": '"1"', "KV-Receipt": "n=3"})) as cluster:
        for key in cluster.keys(0):
            await cluster.client.put(key, "v", consistency="weak")
            await cluster.client.get(key)
        assert list(cluster.requested_paths()) == ["n1"]


async def test_reads_and_weak_writes_go_to_a_replica_if_there_are_more_nodes_than_replicas() -> None:
    async with scripted_cluster(5, action=Respond(200, WRITTEN.body, {"ETag": '"1"', "KV-Receipt": "n=3"})) as cluster:
        for key in cluster.keys(0, 20):
            cluster.clear_requests()
            await cluster.client.get(key)
            await cluster.client.put(key, "v", consistency="weak")
            await cluster.client.get(key, consistency="weak")
            [(name, paths)] = cluster.requested_paths().items()
            assert name in cluster.replicas(key.encode())
            assert len(paths) == 3


async def test_lock_requests_go_to_the_primary_unless_they_wait() -> None:
    async with scripted_cluster(3) as cluster:
        for member in cluster.members.values():
            member.action = GRANTED
        name = next(name for name in map(str, range(99)) if cluster.replicas(lock_key(name))[0] == "n3")
        store = await cluster.client._open_store()
        lease = await store.acquire(name, owner="me", ttl_s=9, wait_s=0, permits=1, timeout_s=None)
        await store.renew(name, lease.token, timeout_s=None)
        assert cluster.requested_paths() == {"n3": [f"/v1/locks/{name}"] * 2}
        cluster.clear_requests()
        await store.acquire(name, owner="me", ttl_s=9, wait_s=5, permits=1, timeout_s=None)
        assert cluster.requested_paths() == {"n1": [f"/v1/locks/{name}"]}


async def test_batches_and_listings_are_not_routed() -> None:
    async with scripted_cluster(5) as cluster:
        for member in cluster.members.values():
            member.action = Respond(200, {"results": [], "keys": []})
        await cluster.client.batch([])
        assert [entry async for entry in cluster.client.list()] == []
        assert list(cluster.requested_paths()) == ["n1"]


@pytest.mark.parametrize("action", [Disconnect(), StaySilent(), UNKNOWN, Respond(500)], ids=case_id)
async def test_write_without_an_idempotency_key_is_not_retried_after_an_ambiguous_failure_of_the_primary(
    action: Action,
) -> None:
    async with scripted_cluster(3, idempotent=False) as cluster:
        key = next(key for key, primary in cluster.keys(0).items() if primary == "n2")
        cluster.members["n2"].action = action
        with pytest.raises(kvstore.OutcomeUnknown):
            await cluster.client.put(key, "v")
        assert cluster.requested_paths() == {"n2": [f"/v1/kv/{key}"]}


async def test_unavailable_primary_is_skipped_by_the_following_writes() -> None:
    async with scripted_cluster(3) as cluster:
        key = next(key for key, primary in cluster.keys(0).items() if primary == "n2")
        cluster.members["n2"].action = UNAVAILABLE
        for _ in range(3):
            await cluster.client.put(key, "v")
        assert len(cluster.members["n2"].requested_paths) == 1
        assert sum(map(len, cluster.requested_paths().values())) == 4


async def test_read_fails_over_when_its_replica_disconnects() -> None:
    async with scripted_cluster(5, action=Respond(200, WRITTEN.body, {"ETag": '"1"', "KV-Receipt": "n=3"})) as cluster:
        key = next(iter(cluster.keys(0)))
        await cluster.client.get(key)
        [first] = cluster.requested_paths()
        cluster.members[first].action = Disconnect()
        assert await cluster.client.get(key) is not None


async def test_client_without_routing_uses_one_node() -> None:
    async with scripted_cluster(3, routing=False) as cluster:
        for key in cluster.keys(0, 30):
            await cluster.client.put(key, "v")
        assert list(cluster.requested_paths()) == ["n1"]
        assert not any(
            request.path == "/v1/cluster" for member in cluster.members.values() for request in member.requests
        )


SINGLE_ENDPOINT_FORMS: list[Callable[[str], Any]] = [lambda url: [url], lambda url: [url, url], lambda url: url]


@pytest.mark.parametrize("endpoints_of", SINGLE_ENDPOINT_FORMS)
async def test_client_with_a_single_endpoint_loads_no_routing_table(endpoints_of: Callable[[str], Any]) -> None:
    node = ScriptedMember("n1", ("n1", "n2", "n3"), 3, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(endpoints_of(urls[0])) as client:
        for number in range(3 * LEARN_AFTER):
            await client.put(f"{number}", "v")
    assert len(node.requested_paths) == len(node.requests) == 3 * LEARN_AFTER


async def test_client_stays_on_one_node_if_the_nodes_serve_no_cluster_overview() -> None:
    first = ScriptedNode(WRITTEN)
    second = ScriptedNode(WRITTEN)
    async with serve_nodes(first, second) as urls, kvstore.connect(urls) as client:
        for number in range(3 * LEARN_AFTER):
            await client.put(f"{number}", "v")
    assert [request.path for request in second.requests] == ["/v1/cluster"]


def refresh_tasks() -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.all_tasks() if Router._refresh.__qualname__ in repr(task)]


async def test_close_during_a_routing_table_refresh_leaves_no_task() -> None:
    without_overview = [
        ScriptedNode(lambda request: StaySilent() if request.path == "/v1/cluster" else WRITTEN) for _ in "12"
    ]
    async with serve_nodes(*without_overview) as urls:
        client = kvstore.connect_async(urls)
        for number in range(LEARN_AFTER):
            await client.put(f"{number}", "v")
        assert refresh_tasks()
        await client.close()
        await client.close()
        assert not refresh_tasks()


async def test_routed_order_contains_every_endpoint_once() -> None:
    members = {name: ScriptedMember(name, ("n1", "n2", "n3"), 3, WRITTEN) for name in ("n1", "n2", "n3")}
    async with serve_nodes(*members.values()) as urls, Nodes(urls, routing=True) as client:
        for number in range(LEARN_AFTER):
            await client.send(Request("PUT", f"/v1/kv/{number}", body=b"v"), 5)
        await wait_for_routing_table(client)
        for number in range(30):
            order = list(client.endpoints_in_order(client.route_of(Request("PUT", f"/v1/kv/{number}"))))
            assert sorted(order) == sorted(urls)


async def test_low_level_client_routes_if_routing_is_enabled() -> None:
    members = {name: ScriptedMember(name, ("n1", "n2"), 2, VALUE) for name in ("n1", "n2")}
    async with serve_nodes(*members.values()) as urls, Nodes(urls, routing=True) as client:
        keys = [f"key-{number}" for number in range(60)]
        for key in keys:
            await client.send(Request("PUT", f"/v1/kv/{key}", body=b"v"), 5)
        zones = dict.fromkeys(members, "")
        other = [key for key in keys if replica_set(partition_of(key.encode(), PARTITIONS), zones, 2)[0] == "n2"]
        assert set(members["n2"].requested_paths) <= {f"/v1/kv/{key}" for key in other}
        assert members["n2"].requested_paths[-1] == f"/v1/kv/{other[-1]}"
