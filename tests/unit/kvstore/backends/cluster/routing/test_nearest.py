"""Tests of how the router measures round-trip times and prefers near nodes, on a simulated clock."""

import asyncio

from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.router import LEARN_AFTER, REFRESH_INTERVAL_S, REFRESH_TIMEOUT_S
from tests.unit.kvstore.backends.cluster.routing.test_router import NAMES, FakeCluster

NEAR = [0.001]
FAR = [0.06]
KEYS = [b"%d" % number for number in range(50)]


def fake_cluster(**delays_s: list[float]) -> FakeCluster:
    cluster = FakeCluster(tuple(delays_s))
    cluster.delays_s = delays_s
    return cluster


async def refreshed(cluster: FakeCluster) -> FakeCluster:
    """Let the router's next refresh become due, and run it with reads alone."""
    await asyncio.sleep(2 * REFRESH_INTERVAL_S)
    for _ in range(LEARN_AFTER):
        cluster.route(b"k", to_primary=False)
    await asyncio.sleep(4 * REFRESH_TIMEOUT_S)
    return cluster


def choices(cluster: FakeCluster, *, is_weak: bool = False) -> set[str | None]:
    """Return the nodes that get the writes of many keys."""
    found = (cluster.router.first_endpoint(Destination(key, not is_weak), is_weak) for key in KEYS)
    return {endpoint and endpoint.removeprefix("http://") for endpoint in found}


async def test_all_requests_go_to_the_only_near_node() -> None:
    cluster = await refreshed(fake_cluster(n1=FAR, n2=NEAR, n3=FAR))

    assert choices(cluster) == choices(cluster, is_weak=True) == {"n2"}
    assert cluster.router.first_endpoint(None) == "http://n2"
    assert sorted(cluster.pinged) == ["n1", "n1", "n3", "n3"]


async def test_writes_go_to_their_primaries_if_all_nodes_are_about_equally_far() -> None:
    cluster = await refreshed(fake_cluster(n1=[0.03], n2=[0.05], n3=[0.069]))

    assert choices(cluster) == set(NAMES)
    assert cluster.router.first_endpoint(None) is None


async def test_near_primary_is_preferred_to_a_near_replica_and_that_to_the_nearest_node() -> None:
    cluster = await refreshed(fake_cluster(n1=NEAR, n2=[0.008], n3=FAR, n4=FAR))

    for key in KEYS:
        replicas = [cluster.topology.by_node_id[node_id].name for node_id in cluster.topology.replicas_of(key)]
        assert cluster.route(key) == next(name for name in replicas if name in ("n1", "n2"))
        assert cluster.route(key, to_primary=False) in {"n1", "n2"} & set(replicas)
    assert choices(await refreshed(fake_cluster(n1=FAR, n2=FAR, n3=FAR, n4=NEAR))) == {"n4"}


async def test_two_slow_samples_do_not_make_a_node_far() -> None:
    assert choices(await refreshed(fake_cluster(n1=NEAR, n2=[0.2, 0.05, 0.001], n3=NEAR))) == set(NAMES)


async def test_slow_first_sample_of_the_nearest_node_does_not_hide_the_far_ones() -> None:
    assert choices(await refreshed(fake_cluster(n1=[0.04, 0.001], n2=FAR, n3=FAR))) == {"n1"}


async def test_node_becomes_far_only_after_two_slow_refreshes() -> None:
    cluster = await refreshed(fake_cluster(n1=NEAR, n2=NEAR, n3=NEAR))
    cluster.delays_s["n3"] = FAR
    for expected in (set(NAMES), {"n1", "n2"}):
        await asyncio.sleep(2 * REFRESH_INTERVAL_S)
        cluster.route(b"k")
        await asyncio.sleep(REFRESH_TIMEOUT_S)
        assert choices(cluster) == expected


async def test_noise_does_not_move_weak_requests_between_near_nodes() -> None:
    cluster = await refreshed(fake_cluster(n1=[0.002], n2=[0.003], n3=FAR))
    cluster.delays_s["n2"] = NEAR

    assert choices(await refreshed(cluster), is_weak=True) == {"n1"}


async def test_unavailable_node_keeps_weak_requests_until_one_fails_and_another_node_is_near() -> None:
    cluster = await refreshed(fake_cluster(n1=NEAR, n2=[0.005], n3=FAR))
    cluster.router.note_unavailable("http://n1", is_alive=True)
    assert (choices(cluster), choices(cluster, is_weak=True)) == ({"n2"}, {"n1"})

    cluster.router.note_weak_failure("http://n1")
    assert choices(cluster, is_weak=True) == {"n2"}

    cluster.router.note_unavailable("http://n2", is_alive=True)
    cluster.router.note_weak_failure("http://n2")
    assert (choices(cluster), choices(cluster, is_weak=True)) == ({"n3"}, {"n1"})


async def test_silent_node_loses_all_requests_until_it_responds_to_a_refresh() -> None:
    cluster = await refreshed(fake_cluster(n1=NEAR, n2=FAR, n3=FAR))
    cluster.down.add("n1")
    cluster.router.note_failure("http://n1")
    assert (choices(cluster), choices(cluster, is_weak=True)) == ({"n2", "n3"}, {"n2"})
    assert "n1" not in choices(await refreshed(cluster), is_weak=True)

    cluster.down.clear()
    assert choices(await refreshed(cluster), is_weak=True) == {"n1"}


async def test_reading_client_finds_a_near_node_that_was_down_at_first() -> None:
    cluster = fake_cluster(n1=FAR, n2=FAR, n3=NEAR)
    cluster.down.add("n3")
    await refreshed(cluster)
    cluster.down.clear()

    assert choices(await refreshed(cluster), is_weak=True) == {"n3"}


async def test_cut_off_node_keeps_its_requests_even_if_it_serves_no_overview() -> None:
    """Without a quorum, a node may be unable to check the access token of GET /v1/cluster."""
    new = fake_cluster(n1=FAR, n2=NEAR, n3=FAR)
    for cluster in (new, await refreshed(fake_cluster(n1=FAR, n2=NEAR, n3=FAR))):
        cluster.down = {"n1", "n3"}
        for without_overview in ({"n2"}, set(), {"n2"}):
            cluster.without_overview = without_overview
            await refreshed(cluster)
            cluster.router.note_unavailable("http://n2", is_alive=True)
            assert choices(cluster) == choices(cluster, is_weak=True) == {"n2"}


async def test_unavailable_node_keeps_weak_requests_before_the_first_refresh() -> None:
    router = fake_cluster(n1=NEAR, n2=FAR, n3=FAR).router
    router.note_unavailable("http://n1", is_alive=True)
    assert (router.first_endpoint(None), router.first_endpoint(None, is_weak=True)) == (None, "http://n1")

    router.note_failure("http://n1")
    assert router.first_endpoint(None, is_weak=True) is None


async def test_near_server_that_is_not_a_member_gets_no_requests() -> None:
    cluster = fake_cluster(n1=NEAR, n2=FAR, n3=FAR)
    cluster.overrides["n1"] = b"<html>It works!</html>"

    assert choices(await refreshed(cluster)) == {"n2", "n3"}


async def test_removed_endpoint_is_no_longer_the_nearest() -> None:
    cluster = await refreshed(fake_cluster(n1=NEAR, n2=FAR, n3=FAR))
    cluster.router.use_endpoints(["http://n2", "http://n3"])

    assert choices(cluster) == choices(await refreshed(cluster)) == {"n2", "n3"}
