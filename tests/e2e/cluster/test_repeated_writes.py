"""A repeated write reaches its higher `w`, also with more nodes than replicas and in a mixed cluster."""

import json
from contextlib import closing
from itertools import permutations

import pytest

from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, MixedCluster, unpack_release
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import JSON, Client, until_ok, wait_all_alive

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

KEYS = 12
LAG_S = 0.15
"""The delay of the links to one node. A weak read that follows a write at once reaches that node before the write."""


class HalfUpgradedCluster(ProxiedCluster, MixedCluster):
    """The nodes n1 and n2 run this release, and n3 to n5 run the previous one. n2 takes values of only one KiB."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("repeats")
    mixed = HalfUpgradedCluster(directory, unpack_release(PREVIOUS_RELEASE, directory), "kvstore", nodes=5)
    mixed.old = {"n3", "n4", "n5"}
    mixed.node_flags = {"n2": ("--value-bytes-max=1KiB",)}
    with mixed:
        for name in mixed.names:
            with closing(Client(mixed.http_address(name))) as client:
                wait_all_alive({name: client})
                until_ok(lambda: client.put("warm", b"", {"Idempotency-Key": "warm"}))
        yield mixed


@pytest.fixture
def keys(cluster, request):
    """Return keys that have the value 1 on all replicas, and make n5 lag from then on."""
    keys = [f"{request.node.name.replace('[', '/').rstrip(']')}/{number}" for number in range(KEYS)]
    for key in keys:
        assert send(cluster, "n1", "PUT", f"/v1/kv/{key}?w=all", b"1").status == 200
    cluster.change([link for link in permutations(cluster.names, 2) if link[1] == "n5"], delay_s=LAG_S)
    yield keys
    cluster.heal()


def send(cluster, node, method, path, body=None, idempotency_key=None):
    headers = {**JSON, **({"Idempotency-Key": idempotency_key} if idempotency_key else {})}
    with closing(Client(cluster.http_address(node))) as client:
        return client.call(method, path, body, headers)


def weak_values(cluster, keys):
    """Read the keys with r=1 at the lagging node, and return their distinct values."""
    body = json.dumps({"operations": [{"op": "get", "key": key} for key in keys]}).encode()
    results = json.loads(send(cluster, "n5", "POST", "/v1/batch?consistency=weak", body).body)["results"]
    return {result.get("value") for result in results}


@pytest.mark.parametrize("level", ["strong", "weak"])
@pytest.mark.parametrize("is_replay", [False, True])
def test_prefix_delete_copies_the_tombstones_of_an_older_node(cluster, keys, level, is_replay):
    path = f"/v1/kv?prefix={keys[0].removesuffix('0')}&consistency={level}"
    name = keys[0] if is_replay else None
    assert send(cluster, "n3", "DELETE", path, None, name).status == 200
    repeated = until_ok(lambda: send(cluster, "n1", "DELETE", f"{path}&w=all", None, name))
    assert weak_values(cluster, keys) == {None}
    assert json.loads(repeated.body) == {"deleted": KEYS if is_replay else 0}


def test_replayed_prefix_delete_keeps_a_later_put(cluster, keys):
    path = f"/v1/kv?prefix={keys[0].removesuffix('0')}"
    assert send(cluster, "n3", "DELETE", path, None, keys[0]).status == 200
    assert send(cluster, "n1", "PUT", f"/v1/kv/{keys[0]}", b"2").status == 200
    assert send(cluster, "n1", "DELETE", f"{path}&w=all", None, keys[0]).status == 200
    assert (weak_values(cluster, keys[:1]), weak_values(cluster, keys[1:])) == ({"2"}, {None})


@pytest.mark.parametrize("level", ["strong", "weak"])
def test_replayed_increments_reach_all_replicas_once(cluster, keys, level):
    body = json.dumps({"operations": [{"op": "incr", "key": key} for key in keys]}).encode()
    assert send(cluster, "n3", "POST", f"/v1/batch?consistency={level}", body, keys[0]).status == 200
    replayed = send(cluster, "n1", "POST", "/v1/batch?w=all", body, keys[0])
    assert weak_values(cluster, keys) == {"2"}
    assert {(result["value"], result["acks"]) for result in json.loads(replayed.body)["results"]} == {(2, 3)}


def test_replay_at_a_node_that_would_reject_the_write_reaches_all_replicas(cluster, keys):
    large = "x" * 2_000
    body = json.dumps({"operations": [{"op": "put", "key": key, "value": large} for key in keys]}).encode()
    assert send(cluster, "n3", "POST", "/v1/txn", body, keys[0]).status == 200
    replayed = send(cluster, "n2", "POST", "/v1/txn?w=all", body, keys[0])
    assert weak_values(cluster, keys) == {large}
    assert "needed=3, acks=3" in replayed.headers["kv-receipt"]
