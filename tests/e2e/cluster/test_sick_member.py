"""Tests that a member with a hung disk, a slow disk or a starved process steps aside, and that everyone is told."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import kvstore
from tests.e2e.cluster.node_status import metric, unready_reasons
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import clients_for, key_with_primary, until_ok

RETURN_TIMEOUT_S = 120.0
"""This is longer than the longest probation."""


@pytest.fixture
def cluster(tmp_path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path, disk_faults=True) as nodes:
        yield nodes
        for disk in nodes.disks.values():
            disk.heal()


def wait_until_sick(client, name: str, cause: str) -> None:
    series = f'kvstore_member_sick{{cause="{cause}",member="{name}"}}'
    wait_until(lambda: metric(client, series) == 1, f"{name} to be sick with {cause}")


@contextmanager
def starved(cluster: ClusterHarness, name: str) -> Iterator[None]:
    """Let the node run for a tenth of the time, as a CPU limit does."""
    is_over = threading.Event()

    def throttle() -> None:
        while not is_over.wait(0.1):
            cluster.pause(name)
            is_over.wait(0.9)
            cluster.resume(name)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.extended
def test_hung_disk_blocks_no_key_and_is_named_everywhere(cluster):
    with clients_for(cluster) as clients, kvstore.connect(cluster.endpoints, timeout=30, routing=False) as application:
        n1, n2 = clients["n1"], clients["n2"]
        key = key_with_primary(n2, "n1", "key")
        until_ok(lambda: n2.put(key, b"old", w="all"))

        cluster.disks["n1"].hang()  # The cluster is idle, so n1 has to notice this by itself.
        wait_until_sick(n2, "n1", "hung-disk")
        assert n2.placement(key)["primary"] != "n1"
        assert n2.put(key, b"new", timeout="30s").status == 200
        assert n1.get(key, consistency="weak", timeout="30s").body == b"new"

        assert "n1 is sick (hung disk" in unready_reasons(n1)
        assert n1.call("GET", "/readyz/weak").status == 503
        assert n1.call("GET", "/livez").headers["kv-sick"] == "hung-disk"
        assert "n1 is sick and has stepped aside as primary (hung disk" in Cli([cluster.url("n2")])("status").err

        application.put(key, "first")
        assert application.put(key, "second").receipt.coordinator != "n1"


@pytest.mark.extended
def test_timeout_names_the_disks_if_all_of_them_stall(cluster):
    with clients_for(cluster) as clients:
        n1 = clients["n1"]
        until_ok(lambda: n1.put("key", b"old", w="all"))
        for disk in cluster.disks.values():
            disk.hang()
        response = n1.put("key", b"new", timeout="3s")
        assert response.status >= 500
        assert b"stalled disk" in response.body
        assert b"too busy" not in response.body


@pytest.mark.extended
def test_slow_disk_steps_aside_and_returns_when_it_is_well(cluster):
    with clients_for(cluster) as clients, kvstore.connect(cluster.endpoints, timeout=30, routing=False) as application:
        n2 = clients["n2"]
        key = key_with_primary(n2, "n1", "key")
        with application.watch(prefix="key") as watch:
            cluster.disks["n1"].slow(1.0)
            wait_until_sick(n2, "n1", "slow-disk")
            assert n2.placement(key)["primary"] != "n1"
            wait_until(lambda: application.put(key, "v").receipt.coordinator != "n1", "the client to move on")
            assert next(watch).key == key

        cluster.disks["n1"].heal()
        wait_until(lambda: n2.placement(key)["primary"] == "n1", "n1 to be the primary again", RETURN_TIMEOUT_S)
        cluster.wait_ready()


@pytest.mark.extended
def test_starved_process_steps_aside_and_its_lock_stays_held(cluster):
    with clients_for(cluster) as clients, kvstore.connect(cluster.endpoints, timeout=30) as application:
        n2 = clients["n2"]
        key = key_with_primary(n2, "n1", "key")
        with application.lock("job", ttl=30) as lock, starved(cluster, "n1"):
            wait_until_sick(n2, "n1", "starved")
            assert n2.placement(key)["primary"] != "n1"
            application.put(key, "v", fence=lock)


@pytest.mark.extended
def test_sick_member_serves_when_it_is_needed_for_a_majority(cluster):
    with clients_for(cluster) as clients:
        n2 = clients["n2"]
        cluster.disks["n1"].slow(1.0)
        wait_until_sick(n2, "n1", "slow-disk")
        cluster.kill("n3")
        until_ok(lambda: n2.put("key", b"v", timeout="30s"))
        wait_until(lambda: not unready_reasons(clients["n1"]), "n1 to be ready")
