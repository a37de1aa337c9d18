"""Tests that a write with a version 7 UUID is applied once through crashes, purges and an upgrade."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S
from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, MixedCluster, unpack_release
from tests.e2e.cluster.skewed_cluster import SkewedCluster
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, HttpResponse, NoResponse
from tests.support.uuids import logged, uuid7

pytestmark = pytest.mark.extended


def send(cluster: ClusterHarness, line: str, uuid: str, node: str) -> HttpResponse:
    method, path = line.split()
    with closing(Client(cluster.http_address(node))) as client:
        return client.call(method, logged(f"/v1/{path}"), b"v" if method == "PUT" else None, {"Idempotency-Key": uuid})


def read(cluster: ClusterHarness, key: str) -> HttpResponse:
    with closing(Client(cluster.http_address("n3"))) as client:
        return client.get(key)


def send_to_all_at_once(cluster: ClusterHarness, line: str) -> list[HttpResponse]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(partial(send, cluster, line, uuid7()), cluster.names))


def test_same_uuid_at_three_nodes_at_once_is_one_write(cluster3: ClusterHarness) -> None:
    for number in range(20):
        for line in ("POST incr/at-once", "PUT kv/at-once-hot", f"PUT kv/at-once-{number}"):
            (version,) = {response.json()["version"] for response in send_to_all_at_once(cluster3, line)}
            assert read(cluster3, line.partition("/")[2]).version.strip('"') == version
    assert read(cluster3, "at-once").body == b"20"


def test_each_increment_counts_once_while_nodes_are_killed(tmp_path: Path) -> None:
    values: list[int] = []
    is_done = False

    def count(node: int) -> None:
        while not is_done:
            uuid, response = uuid7(), None
            while response is None or response.status != 200:
                assert response is None or (response.status >= 500 and "forgotten" not in response.json()), response
                node = (node + 1) % 3
                with suppress(NoResponse):
                    response = send(cluster, "POST incr/n", uuid, cluster.names[node])
            values.append(response.json()["value"])

    def wait_for_progress() -> None:
        goal = len(values) + 30
        wait_until(lambda: len(values) > goal, "more increments")

    with ClusterHarness(tmp_path) as cluster, ThreadPoolExecutor() as pool:
        counters = [pool.submit(count, node) for node in range(4)]
        try:
            for name in cluster.names:
                wait_for_progress()
                cluster.kill(name)
                wait_for_progress()
                cluster.restart(name)
        finally:
            is_done = True
        for counter in counters:
            counter.result()
        assert sorted(values) == list(range(1, int(read(cluster, "n").body) + 1))


def test_retry_does_not_bring_back_a_deleted_or_purged_key(tmp_path: Path) -> None:
    with SkewedCluster(tmp_path) as cluster:
        first = send(cluster, "PUT kv/k", uuid := uuid7(), "n1")
        assert send(cluster, "DELETE kv/k", uuid7(), "n2").status == 200
        assert send(cluster, "PUT kv/k", uuid, "n3").json()["version"] == first.json()["version"]
        for name in cluster.names:
            cluster.set_clock_offset(name, int(1000 * PURGE_AFTER_S) + 10_000)
        wait_until(lambda: "kv-deleted" not in read(cluster, "k").headers, "the tombstone to be purged")
        for node in cluster.names:
            retry = send(cluster, "PUT kv/k", uuid, node).json()
            assert retry.get("forgotten") or retry["version"] == first.json()["version"]
        assert read(cluster, "k").status == 404


def test_retry_at_a_node_of_the_other_release_is_not_applied_again(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, unpack_release(PREVIOUS_RELEASE, tmp_path), "kvstore") as cluster:
        first_results: list[tuple[str, str, str]] = []

        def write_at(node: str) -> None:
            for line in ("POST incr/n", "PUT kv/k"):
                first = send(cluster, line, uuid := uuid7(), node)
                assert first.status == 200, first
                first_results.append((line, uuid, first.json()["version"]))

        def retry_everywhere() -> None:
            for line, uuid, version in first_results:
                for node in cluster.names:
                    retry = send(cluster, line, uuid, node).json()
                    assert retry.get("version") == version, (node, retry)
            assert int(read(cluster, "n").body) == len(first_results) // 2

        write_at("n1")
        for round_number, upgraded in enumerate(cluster.names, 1):
            cluster.switch_release(upgraded)
            for node in cluster.names:
                write_at(node)
            retry_everywhere()
            for _ in range(5):
                assert len({each.json()["version"] for each in send_to_all_at_once(cluster, "POST incr/raced")}) == 1
            assert int(read(cluster, "raced").body) == 5 * round_number
        cluster.switch_release("n1")
        write_at("n1")
        write_at("n2")
        retry_everywhere()
