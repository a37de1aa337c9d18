"""Tests that a retry gets the first response at any node, whatever that node's settings or release."""

import json
from contextlib import closing
from itertools import permutations

import pytest

from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, MixedCluster, unpack_release
from tests.support.http_client import JSON, Client, until_ok, wait_all_alive

LARGE = b"x" * 100_000
LARGE_STRONG_FLAGS = ("--value-bytes-max=2MiB", "--consistency=strong")

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Start n1 on the previous release, n2 with the same settings, and n3 with other settings."""
    directory = tmp_path_factory.mktemp("settings")
    mixed = MixedCluster(directory, unpack_release(PREVIOUS_RELEASE, directory), "kvstore")
    mixed.old = {"n1"}
    mixed.node_flags = {
        "n1": LARGE_STRONG_FLAGS,
        "n2": LARGE_STRONG_FLAGS,
        "n3": ("--value-bytes-max=1KiB", "--consistency=weak"),
    }
    with mixed:
        for name in mixed.names:
            with closing(Client(mixed.http_address(name))) as client:
                wait_all_alive({name: client})
                until_ok(lambda: client.put("warm", b"", {"Idempotency-Key": "warm"}))
        yield mixed


def send(cluster, node, key, method, path, body=None, headers=()):
    with closing(Client(cluster.http_address(node))) as client:
        return client.call(method, path, body, {**dict(headers), "Idempotency-Key": key})


def operations(*listed):
    return json.dumps({"operations": listed}).encode()


def requests_for(key):
    return {
        "append": ("POST", f"/v1/append/{key}", b"x"),
        "large append": ("POST", f"/v1/append/{key}", LARGE),
        "large put": ("PUT", f"/v1/kv/{key}", LARGE),
        "put that arrives with its headers": ("PUT", f"/v1/kv/{key}", LARGE[:2_000]),
        "conditional put": ("PUT", f"/v1/kv/{key}", b"x", {"If-None-Match": "*"}),
        "automatic key": ("DELETE", f"/v1/kv/{key}?idempotency=auto"),
        "transaction": ("POST", "/v1/txn", operations({"op": "append", "key": key, "value": LARGE.decode()}), JSON),
        "batch": ("POST", "/v1/batch", operations({"op": "put", "key": key, "value": "x"}), JSON),
        "automatic batch": ("POST", "/v1/batch?idempotency=auto", operations({"op": "delete", "key": key}), JSON),
        "prefix delete": ("DELETE", f"/v1/kv?prefix={key}"),
        "lock": ("POST", f"/v1/locks/{key}", b'{"owner": "me"}', JSON),
    }


@pytest.mark.parametrize("kind", requests_for("k"))
def test_every_node_replays_the_first_response(cluster, kind):
    for first, *others in permutations(["n1", "n2"]):
        key = f"{kind.replace(' ', '-')}-{first}"
        request = requests_for(key)[kind]
        applied = send(cluster, first, key, *request)
        assert applied.status in (200, 201), applied
        for node in (*others, "n3"):
            again = send(cluster, node, key, *request)
            assert (again.status, again.json()) == (applied.status, applied.json()), node


def test_first_attempt_that_breaks_a_node_setting_is_rejected_and_keeps_its_idempotency_key_free(cluster):
    for kind, code in {"large put": "too-large", "conditional put": "needs-strong", "transaction": "too-large"}.items():
        key = f"refused-{kind.replace(' ', '-')}"
        rejected = send(cluster, "n3", key, *requests_for(key)[kind])
        assert (rejected.code, rejected.json()["outcome"]) == (code, "not-applied")
        assert send(cluster, "n3", key, "PUT", f"/v1/kv/{key}", b"small").status == 200


def test_different_request_with_the_same_idempotency_key_is_rejected(cluster):
    assert send(cluster, "n2", "reused", "PUT", "/v1/kv/reused", LARGE).status == 200
    for body in (b"y", LARGE + b"y"):
        rejected = send(cluster, "n3", "reused", "PUT", "/v1/kv/reused", body)
        assert (rejected.code, rejected.json()["outcome"]) == ("idempotency-key-reused", "not-applied")


@pytest.mark.parametrize(("first", "second"), [("n1", "n2"), ("n2", "n1")])
@pytest.mark.parametrize("kind", ["append", "transaction", "batch"])
def test_key_that_was_used_at_the_other_release_is_rejected_for_another_request(cluster, kind, first, second):
    key = f"other-{kind}-{first}"
    assert send(cluster, first, key, *requests_for(key)[kind]).status == 200
    rejected = send(cluster, second, key, *requests_for(f"{key}-2")[kind])
    assert (rejected.code, rejected.json()["outcome"]) == ("idempotency-key-reused", "not-applied")


def test_a_retry_is_replayed_when_its_replica_count_is_no_longer_valid(cluster):
    applied = send(cluster, "n3", "count", "PUT", "/v1/kv/count?w=1", b"x")
    again = send(cluster, "n2", "count", "PUT", "/v1/kv/count?w=1", b"x")
    assert (applied.status, again.json()) == (200, applied.json())


def test_retry_that_needs_a_stopped_replica_is_never_reported_as_not_applied(cluster):
    request = "POST", "/v1/incr/everywhere?w=all&timeout=2s"
    assert send(cluster, "n2", "everywhere", *request).status == 200
    cluster.kill("n1")
    for _ in range(3):
        again = send(cluster, "n2", "everywhere", *request)
        assert again.status == 200 or again.json()["outcome"] == "unknown", again
