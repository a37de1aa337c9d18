"""Client guarantees across requests: a retried write is applied once, and a session never reads stale data."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.cluster.model.sessions import KEYS_MAX
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.relay import Relay
from tests.support.tiers import quick_first


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with ProxiedCluster(tmp_path_factory.mktemp("cluster")) as linked:
        yield linked


@pytest.mark.extended
def test_each_increment_is_applied_once_while_a_node_is_paused(cluster: ProxiedCluster) -> None:
    with kvstore.connect(cluster.endpoints, timeout=60, routing=False) as client, ThreadPoolExecutor(4) as threads:
        sums = threads.map(client.incr, ["hits"] * 60)
        wait_until(lambda: client.exists("hits"), "the first increment")
        cluster.pause("n1")
        try:
            assert sorted(sums) == [*range(1, 61)]
        finally:
            cluster.resume("n1")
        cluster.wait_ready()
        assert client.incr("hits") == 61


@pytest.fixture
def relay(cluster: ProxiedCluster) -> Iterator[Relay]:
    with Relay(cluster.url("n1")) as relay:
        yield relay


@pytest.mark.parametrize("key", quick_first(1, [None, "mine"]))
async def test_batch_whose_response_is_lost_is_applied_once(relay: Relay, key: str | None) -> None:
    relay.fail_after_write()
    async with kvstore.connect(relay.address, timeout=30) as client:
        (written,) = await client.batch([kvstore.Put(f"batch/{key}", "", if_match=None)], idempotency_key=key)
        assert written.version == (await client.get(f"batch/{key}")).version
    relay.fail_after_write()
    async with kvstore.connect(relay.address, timeout=30) as client:
        assert await client.delete_prefix(f"batch/{key}", idempotency_key=key and "my other") == 1


@pytest.mark.parametrize("wait", [0, 30])
async def test_lock_whose_grant_response_is_lost_is_acquired_without_waiting_for_its_lease(
    relay: Relay, wait: float
) -> None:
    relay.fail_after_write()
    async with (
        kvstore.connect(relay.address, timeout=30) as client,
        client.lock("lost", ttl=3600, wait=wait) as lock,
    ):
        assert (await client.lock_info("lost")).fence == lock.fence


@pytest.mark.extended
def test_node_that_cannot_reach_its_peers_does_not_block_the_keys_it_is_primary_for(cluster: ProxiedCluster) -> None:
    for other in cluster.others("n1"):
        cluster.cut_one_way("n1", other)
    wait_until(lambda: cluster.unready_reason("n1"), "n1 to notice that it cannot reach its peers")
    with kvstore.connect(cluster.url("n2"), timeout=10) as client:
        for number in range(12):  # n1 is the primary of these keys
            with client.lock(f"one-way/{number}", wait=0) as lock:
                client.put(f"one-way/{number}", "", fence=lock)
    cluster.heal()
    cluster.wait_ready()


@pytest.mark.extended
def test_session_never_reads_from_a_replica_that_is_behind_it(cluster: ProxiedCluster) -> None:
    keys = ["written", "deleted", "seen deleted", "seen deleted in a transaction", "beyond the session's key limit"]
    with kvstore.connect(cluster.url("n1"), timeout=30) as client:
        for key in [*keys, "unchanged"]:
            client.put(key, "old", w="all")
        cluster.cut(["n3"], ["n1", "n2"])
        client.txn([kvstore.Delete(key) for key in keys[2:4]])
        session = client.session(consistency="weak")
        session.get("unchanged")
        session.put(keys[0], "new")
        session.delete(keys[1])
        assert [session.get(keys[2]), *session.txn([kvstore.Get(keys[3])])] == [None, None]
        for number in range(KEYS_MAX):
            session.exists(str(number))
        assert session.put(keys[4], "new").level == "strong"
    with kvstore.connect(cluster.url("n3"), timeout=30, consistency="eventual") as client:
        later = client.session(session.header)
        assert later.exists("unchanged")
        for key in keys:
            assert client.exists(key)
            with pytest.raises((kvstore.Unavailable, kvstore.ReadFailed)):
                later.get(key, timeout=0.2)
    cluster.heal()
    cluster.wait_ready()
