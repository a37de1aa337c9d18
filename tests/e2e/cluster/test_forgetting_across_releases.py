"""Tests that an upgrade frees the locks and tokens of release 0.3, and that a rollback admits no stale holder."""

import sqlite3
from contextlib import closing

import pytest

import kvstore
from kvstore.cluster.model.locks.forgetting import RETENTION_MS
from kvstore.cluster.model.locks.state import RECENT_MAX
from tests.e2e.cluster.mixed_cluster import MixedCluster, unpack_release
from tests.support.cluster_harness import wait_until
from tests.support.http_client import JSON, Client


def order_rows(cluster):
    count = 0
    for name in cluster.names:
        with closing(sqlite3.connect(f"file:{cluster.data(name) / 'kvstore.db'}?mode=ro", uri=True)) as database:
            count += sum(b"orders/" in key for (key,) in database.execute("SELECT key FROM records"))
    return count


def use_lock(cluster, name, times):
    """Acquire a lock repeatedly, and delete its key under each token. Return the tokens."""
    fences = []
    with kvstore.connect(cluster.endpoints, timeout=30) as client:
        for _ in range(times):
            with client.lock(name, ttl=60) as lock:
                client.delete(f"orders/of-{name}", fence=lock)
                fences.append(lock.fence)
    return fences


def call(cluster, *request):
    with closing(Client(cluster.http_address("n1"))) as client:
        return client.call(*request)


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_rollback_after_forgetting_admits_no_stale_holder(tmp_path):
    cluster = MixedCluster(tmp_path, unpack_release("f5cd2a7", tmp_path), "kvstore")
    clock = tmp_path / "clock"
    cluster.node_environment = {name: {"KVSTORE_TEST_CLOCK": str(clock)} for name in cluster.names}
    offset_ms = 2 * RETENTION_MS

    def is_forgotten_a_minute_later():
        nonlocal offset_ms
        offset_ms += 60_000
        (tmp_path / "new").write_text(str(offset_ms))
        (tmp_path / "new").rename(clock)
        return not order_rows(cluster)

    def put(lock, fence):
        header = {"KV-Fence": f"{lock.replace('/', '%2F')}={fence}"}
        return call(cluster, "PUT", f"/v1/kv/orders/of-{lock}?timeout=30s", b"v", header)

    with cluster:
        used = {name: use_lock(cluster, name, 3) for name in ("orders/1", "busy", "leader")}
        leader = call(cluster, "POST", "/v1/locks/leader", b'{"owner": "a", "ttl": "3600s"}', JSON).json()
        assert call(cluster, "PUT", "/v1/kv/kept", b"v").status == 200
        for name in cluster.names:
            cluster.switch_release(name)
        assert order_rows(cluster) == 4 * 3
        wait_until(is_forgotten_a_minute_later, "the old rows to be purged", 150, interval_s=5)
        for name in cluster.names:
            cluster.switch_release(name)

        with kvstore.connect(cluster.endpoints, timeout=30) as client:
            for _ in range(RECENT_MAX + 1):  # The lock then passes all older tokens on to the key.
                with client.lock("busy", ttl=60) as lock:
                    assert lock.fence > used["busy"][-1]
            assert client.get("kept").value == b"v"
        for name, fences in used.items():
            assert put(name, fences[-2]).json()["code"] == "fenced"
        assert put("leader", leader["fence"]).status == 200
