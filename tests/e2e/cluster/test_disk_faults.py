"""Tests of the hung and slow disks that tests and `kvstore verify --local` inject."""

import time
from concurrent.futures import ThreadPoolExecutor

import kvstore
from tests.support.cluster_harness import ClusterHarness, wait_until


def test_injected_fault_delays_writes_but_not_the_event_loop(tmp_path):
    cluster = ClusterHarness(tmp_path, 1, replicas=1, disk_faults=True)
    with ThreadPoolExecutor() as pool, cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        disk = cluster.disks["n1"]
        disk.slow(0.1)
        started_s = time.monotonic()
        client.put("k", "slow")
        assert time.monotonic() - started_s >= 0.1
        assert disk.slow_syncs

        disk.hang()
        put = pool.submit(client.put, "k", "hung")
        wait_until(lambda: disk.hung_syncs, "a sync to hang")
        assert "no response" not in str(cluster.unready_reason("n1"))
        assert not put.done()

        disk.heal()
        put.result()
        assert client.get("k").text == "hung"
