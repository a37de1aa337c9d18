"""Tests of when the client's router fetches, refreshes and distrusts its routing table."""

import asyncio
from random import Random

import msgspec
import pytest

from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.router import (
    LEARN_AFTER,
    REFRESH_INTERVAL_S,
    REFRESH_JITTER,
    REFRESH_RETRY_S,
    SPREAD_S,
    Router,
)
from kvstore.cluster.membership.topology import initial_topology
from tests.unit.kvstore.backends.cluster.routing.overviews import overview

NAMES = ("n1", "n2", "n3")
THREE_NODES = initial_topology("c", {name: (name, 1) for name in NAMES}, {}, 3, 64)
FOUR_NODES = initial_topology("c", {name: (name, 1) for name in (*NAMES, "n4")}, {}, 3, 64)
REFRESH_DELAY_MAX_S = REFRESH_RETRY_S * (1 + REFRESH_JITTER) + 0.01


class FakeCluster:
    """Fake nodes that serve their cluster overview to a router and record its queries."""

    def __init__(self, names: tuple[str, ...] = NAMES) -> None:
        self.topology = FOUR_NODES if "n4" in names else THREE_NODES
        self.down: set[str] = set()
        self.queried: list[str] = []
        self.overrides: dict[str, bytes] = {}
        """Responses that replace the correct overview, by node name."""
        self.delays_s: dict[str, list[float]] = {}
        """The durations of each node's next responses. The last one repeats."""
        self.without_overview: set[str] = set()
        self.pinged: list[str] = []
        self.router = Router([f"http://{name}" for name in names], self._fetch_overview, self._ping, Random(1))
        self.router.open(asyncio.get_running_loop())

    async def _fetch_overview(self, endpoint: str, timeout_s: float) -> bytes | None:
        name = endpoint.removeprefix("http://")
        self.queried.append(name)
        if not await self._responds(name, timeout_s) or name in self.without_overview:
            return None
        healthy = frozenset(member.node_id for member in self.topology.members if member.name not in self.down)
        return self.overrides.get(name, msgspec.json.encode(overview(self.topology, name, healthy)))

    async def _ping(self, endpoint: str, timeout_s: float) -> bool:
        self.pinged.append(name := endpoint.removeprefix("http://"))
        return await self._responds(name, timeout_s)

    async def _responds(self, name: str, timeout_s: float) -> bool:
        if name in self.down:
            await asyncio.sleep(timeout_s)
        elif delays_s := self.delays_s.get(name):
            await asyncio.sleep(delays_s.pop(0) if len(delays_s) > 1 else delays_s[0])
        return name not in self.down

    def route(self, key: bytes, to_primary: bool = True) -> str | None:
        """Return the name of the node that the router tries first, or None if the router has no preference."""
        found = self.router.first_endpoint(Destination(key, to_primary))
        return found and found.removeprefix("http://")

    async def route_after_refresh(self, key: bytes, to_primary: bool = True) -> str | None:
        """Return the node that the router tries first after a pending refresh has finished."""
        await asyncio.sleep(REFRESH_DELAY_MAX_S)
        self.route(key, to_primary)
        await asyncio.sleep(0.001)
        return self.route(key, to_primary)

    async def warm_up(self) -> FakeCluster:
        """Send enough requests for the router to fetch its routing table."""
        for _ in range(LEARN_AFTER):
            assert self.route(b"k") is None
        await asyncio.sleep(0.001)
        return self

    def keys_of(self, name: str) -> list[bytes]:
        """Return keys whose primary is the given node while all nodes are healthy."""
        keys = (b"%d" % number for number in range(200))
        return [key for key in keys if self.topology.by_node_id[self.topology.replicas_of(key)[0]].name == name]


def receipt(name: str, epoch: int = 1, more: str = "") -> dict[str, str]:
    return {"KV-Receipt": f'consistency=strong, n=3, replicas="n1 n2", coordinator="{name}", epoch={epoch}{more}'}


async def test_client_with_few_requests_fetches_no_routing_table() -> None:
    cluster = FakeCluster()
    for _ in range(LEARN_AFTER - 1):
        assert cluster.route(b"k") is None
    await asyncio.sleep(REFRESH_INTERVAL_S)

    assert cluster.queried == []


async def test_router_queries_each_endpoint_once_and_then_routes_to_primaries() -> None:
    cluster = await FakeCluster().warm_up()

    assert sorted(cluster.queried) == list(NAMES)
    for name in NAMES:
        assert {cluster.route(key) for key in cluster.keys_of(name)} == {name}


@pytest.mark.parametrize("responds_again", [False, True])
async def test_writes_are_spread_only_while_the_primary_reports_that_it_is_busy(responds_again: bool) -> None:
    cluster = FakeCluster()
    for name in NAMES:
        shared = overview(THREE_NODES, name, frozenset(range(3)), shared_orders=[[0, 1, 2]])
        cluster.overrides[name] = msgspec.json.encode(shared)
    await cluster.warm_up()
    route = Destination(cluster.keys_of("n3")[0], to_primary=True, may_spread=True)

    assert cluster.router.first_endpoint(route) == "http://n1"
    cluster.router.note_response("http://n1", {"KV-Busy": "1"})
    cluster.router.note_response("http://n2", {})
    assert {cluster.router.first_endpoint(route) for _ in range(100)} == {"http://n1", "http://n2", "http://n3"}
    if responds_again:
        cluster.router.note_response("http://n1", {})
    else:
        await asyncio.sleep(SPREAD_S + 0.01)
    assert {cluster.router.first_endpoint(route) for _ in range(100)} == {"http://n1"}


async def test_reads_are_not_routed_and_cause_no_refresh_if_every_node_is_a_replica() -> None:
    cluster = await FakeCluster().warm_up()
    await asyncio.sleep(10 * REFRESH_INTERVAL_S)

    assert cluster.route(b"k", to_primary=False) is None
    await asyncio.sleep(0.01)
    assert len(cluster.queried) == len(NAMES)


async def test_reads_of_one_key_always_go_to_the_same_replica() -> None:
    cluster = await FakeCluster((*NAMES, "n4")).warm_up()
    for number in range(50):
        key = b"%d" % number
        replica = cluster.route(key, to_primary=False)
        assert replica in {cluster.topology.by_node_id[node_id].name for node_id in cluster.topology.replicas_of(key)}
        assert {cluster.route(key, to_primary=False) for _ in range(9)} == {replica}


async def test_table_is_refreshed_periodically_only_while_it_is_used() -> None:
    cluster = await FakeCluster().warm_up()
    await asyncio.sleep(REFRESH_INTERVAL_S * (1 + REFRESH_JITTER))
    assert len(cluster.queried) == 3, "an unused table must not be refreshed"
    cluster.route(b"k")
    await asyncio.sleep(0.001)

    assert len(cluster.queried) == 6


async def test_failed_endpoint_is_dropped_immediately_and_restored_by_a_successful_refresh() -> None:
    cluster = await FakeCluster().warm_up()
    key = cluster.keys_of("n1")[0]
    cluster.down.add("n1")
    cluster.router.note_failure("http://n1")
    second = cluster.route(key)
    assert second == cluster.topology.by_node_id[cluster.topology.replicas_of(key)[1]].name
    await asyncio.sleep(REFRESH_DELAY_MAX_S)
    cluster.route(key)
    await asyncio.sleep(REFRESH_DELAY_MAX_S)
    assert len(cluster.queried) == 6
    assert cluster.route(key) == second

    cluster.down.clear()
    await asyncio.sleep(2 * REFRESH_DELAY_MAX_S)
    cluster.route(key)
    await asyncio.sleep(0.001)
    assert cluster.route(key) == "n1"


async def test_refreshes_back_off_while_an_endpoint_stays_down() -> None:
    cluster = await FakeCluster().warm_up()
    cluster.down.add("n1")
    cluster.router.note_failure("http://n1")
    for _ in range(1000):
        cluster.route(b"k")
        await asyncio.sleep(0.3)

    assert 8 < cluster.queried.count("n1") < 18


async def test_burst_of_failures_causes_one_refresh() -> None:
    cluster = await FakeCluster().warm_up()
    for _ in range(100):
        for name in NAMES:
            cluster.router.note_failure(f"http://{name}")
        assert cluster.route(b"k") is None
    await asyncio.sleep(REFRESH_DELAY_MAX_S)
    cluster.route(b"k")
    await asyncio.sleep(0.001)

    assert len(cluster.queried) == 6


async def test_expected_responses_cause_no_refresh() -> None:
    cluster = await FakeCluster().warm_up()
    for name in NAMES:
        for headers in (receipt(name), receipt(name, more=", age=0.012"), {}, {"Connection": "keep-alive"}):
            cluster.router.note_response(f"http://{name}", headers)
    await asyncio.sleep(REFRESH_DELAY_MAX_S)

    assert {cluster.route(key) for key in cluster.keys_of("n1")} == {"n1"}
    await asyncio.sleep(0.01)
    assert len(cluster.queried) == 3


async def test_rapid_epoch_changes_keep_the_old_routes_and_cause_one_refresh() -> None:
    cluster = await FakeCluster().warm_up()
    key = cluster.keys_of("n1")[0]
    for epoch in range(2, 7):
        cluster.router.note_response("http://n1", receipt("n1", epoch))
        assert cluster.route(key) == "n1"
    cluster.topology = msgspec.structs.replace(THREE_NODES, epoch=6, placement=((2, 1, 0),) * 64)

    assert await cluster.route_after_refresh(key) == "n3"
    assert len(cluster.queried) == 6


async def test_read_only_client_learns_that_not_every_node_is_a_replica_any_more() -> None:
    cluster = await FakeCluster().warm_up()
    cluster.topology = msgspec.structs.replace(THREE_NODES, epoch=6, placement=((1,),) * 64)
    cluster.router.note_response("http://n1", receipt("n1", 6))

    assert await cluster.route_after_refresh(b"k", to_primary=False) == "n2"


async def test_node_with_an_old_epoch_is_queried_again_soon() -> None:
    cluster = FakeCluster()
    cluster.topology = msgspec.structs.replace(THREE_NODES, epoch=2)
    cluster.overrides["n1"] = msgspec.json.encode(overview(THREE_NODES, "n1", frozenset({0, 1, 2})))
    await cluster.warm_up()
    cluster.overrides.clear()

    assert await cluster.route_after_refresh(cluster.keys_of("n1")[0]) == "n1"


async def test_replacement_node_at_the_same_address_is_not_mistaken_for_a_load_balancer() -> None:
    cluster = await FakeCluster().warm_up()
    cluster.topology = msgspec.structs.replace(
        FOUR_NODES, epoch=6, members=FOUR_NODES.members[1:], placement=((3, 1, 2),) * 64
    )
    cluster.overrides["n1"] = msgspec.json.encode(overview(cluster.topology, "n4", frozenset({1, 2, 3})))
    cluster.router.note_response("http://n1", receipt("n4", 6))

    assert await cluster.route_after_refresh(b"k") == "n1"


async def test_load_balancer_endpoint_is_excluded_from_routing() -> None:
    cluster = await FakeCluster().warm_up()
    cluster.router.note_response("http://n1", receipt("n2"))
    for _ in range(5):
        assert cluster.route(cluster.keys_of("n1")[0]) != "n1"
        await asyncio.sleep(REFRESH_INTERVAL_S * 2)

    assert cluster.queried.count("n1") == 1, "a load balancer must not be queried again"


async def test_node_that_is_shutting_down_is_avoided() -> None:
    cluster = await FakeCluster().warm_up()
    cluster.router.note_response("http://n1", {"Connection": "close"})

    assert cluster.route(cluster.keys_of("n1")[0]) not in (None, "n1")


async def test_invalid_overviews_disable_routing_and_back_off() -> None:
    cluster = FakeCluster()
    cluster.overrides = dict.fromkeys(NAMES, b"<html>It works!</html>")
    await cluster.warm_up()
    for _ in range(100):
        assert cluster.route(b"k") is None
        await asyncio.sleep(1)

    assert len(cluster.queried) < 30


async def test_wrong_overviews_only_route_to_configured_endpoints() -> None:
    cluster = FakeCluster()
    swapped = {"n1": "n2", "n2": "n1", "n3": "n9"}
    healthy = frozenset({0, 1, 2})
    cluster.overrides = {
        name: msgspec.json.encode(overview(THREE_NODES, claimed_name, healthy))
        for name, claimed_name in swapped.items()
    }
    await cluster.warm_up()

    assert {cluster.route(b"%d" % number) for number in range(200)} == {"n1", "n2"}


async def test_closed_router_sends_no_more_queries() -> None:
    cluster = FakeCluster()
    cluster.down.add("n1")
    await cluster.warm_up()
    await cluster.router.close()
    assert len(asyncio.all_tasks()) == 1
    await asyncio.sleep(REFRESH_INTERVAL_S)
    cluster.route(b"k")
    await asyncio.sleep(0.001)

    assert len(cluster.queried) == 3
