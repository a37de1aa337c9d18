"""Tests that a write with a request id is applied once, however often it is retried and at whichever node."""

import asyncio
import secrets
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.api.idempotency import request_ids
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import CREATE, Client, HttpResponse


def send(
    cluster: ClusterHarness, node: str, line: str, key: str, body: bytes | None = None, **headers: str
) -> HttpResponse:
    method, path = line.split()
    with closing(Client(cluster.http_address(node))) as client:
        return client.call(method, f"/v1/{path}", body, {"Idempotency-Key": key, **headers})


def new_request_id(cluster: ClusterHarness, ahead_ms: int = 0) -> str:
    with closing(Client(cluster.http_address("n1"))) as client:
        wait_until(lambda: "kv-time" in client.call("GET", "/livez").headers, "the node to offer request ids")
        now_ms = int(client.call("GET", "/livez").headers["kv-time"])
    return request_ids.to_idempotency_key(secrets.randbits(60), 0, now_ms + ahead_ms, 0)


@pytest.mark.parametrize("line", ["PUT kv/a", "DELETE kv/b", "POST incr/c", "POST append/d", "POST touch/e?ttl=1h"])
def test_a_retry_at_any_node_gets_the_first_result_after_other_writes(cluster3: ClusterHarness, line: str) -> None:
    name = line.partition("/")[2][0]
    body = b"x" if line.startswith(("PUT", "POST append")) else None
    with kvstore.connect(cluster3.endpoints) as client:
        client.put(name, "1")
        key = new_request_id(cluster3)
        first = send(cluster3, "n1", line, key, body)
        assert first.status == 200
        later = client.put(name, "7")
        for node in cluster3.names:
            retry = send(cluster3, node, line, key, body).json()
            assert (retry["version"], retry.get("value")) == (first.json()["version"], first.json().get("value"))
        assert client.get(name).version == later.version


def test_transaction_refuses_the_request_id_of_a_single_write(cluster3: ClusterHarness) -> None:
    with kvstore.connect(cluster3.endpoints) as client:
        key = new_request_id(cluster3)
        client.incr("counted-once", idempotency_key=key)
        with pytest.raises(kvstore.BadRequest, match="single write"):
            client.txn([kvstore.Incr("counted-once")], idempotency_key=key)
        assert client.get("counted-once").text == "1"


def test_rejected_write_stays_rejected_when_its_condition_becomes_true(cluster3: ClusterHarness) -> None:
    with kvstore.connect(cluster3.endpoints) as client:
        client.put("taken", "first")
        key = new_request_id(cluster3)
        assert send(cluster3, "n1", "PUT kv/taken", key, b"late", **CREATE).status == 412
        client.delete("taken")
        assert send(cluster3, "n2", "PUT kv/taken", key, b"late", **CREATE).status == 412
        assert client.get("taken") is None


def test_request_id_from_the_future_or_reused_for_another_value_is_rejected(cluster3: ClusterHarness) -> None:
    key = new_request_id(cluster3)
    assert send(cluster3, "n1", "PUT kv/once", key, b"first").status == 200
    assert send(cluster3, "n1", "PUT kv/once", key, b"other").json()["code"] == "idempotency-key-reused"
    assert send(cluster3, "n1", "PUT kv/once", new_request_id(cluster3, ahead_ms=3_600_000), b"future").status == 503
    with kvstore.connect(cluster3.endpoints) as client:
        assert client.get("once").text == "first"


@pytest.mark.parametrize(
    ("old", "new"), [("small", "new"), ("large" * 1_000, "new"), ("small", "large" * 1_000)], ids=len
)
def test_a_getset_is_applied_once_and_its_retries_get_the_previous_value(
    cluster3: ClusterHarness, old: str, new: str
) -> None:
    with kvstore.connect(cluster3.endpoints) as client:
        client.put("swapped", old)
        key = new_request_id(cluster3)
        first = send(cluster3, "n1", "POST getset/swapped", key, new.encode())
        assert first.json()["old"]["value"] == old
        assert client.getset("swapped", "later").text == new
        for node in cluster3.names:
            retry = send(cluster3, node, "POST getset/swapped", key, new.encode())
            assert retry.json() == first.json()
            ran_as_transaction = "idempotent-replayed" in retry.headers
            assert ran_as_transaction == ((old, new) != ("small", "new"))
        assert client.get("swapped").text == "later"


@pytest.mark.extended
def test_retry_is_reported_as_not_applied_only_if_the_request_log_proves_it(tmp_path: Path) -> None:
    def status_and_outcome(line: str, key: str, body: bytes | None, **headers: str) -> tuple[int, str]:
        response = send(cluster, "n1", line, key, body, **headers)
        return response.status, response.json()["outcome"]

    with ClusterHarness(tmp_path) as cluster, kvstore.connect([cluster.url("n1")], timeout=0.5) as client:
        key = new_request_id(cluster)
        assert send(cluster, "n1", "PUT kv/k", key, b"text").status == 200
        assert status_and_outcome("PUT kv/k", new_request_id(cluster), b"v", **CREATE) == (412, "not-applied")
        assert status_and_outcome("POST incr/k", new_request_id(cluster), None)[1] == "not-applied"
        assert status_and_outcome("PUT kv/k?w=9", key, b"text") == (400, "unknown")
        cluster.kill("n2", "n3")
        wait_until(
            lambda: status_and_outcome("PUT kv/k?timeout=100ms", key, b"text") == (503, "unknown"),
            "n1 to reject the write",
        )
        # A client that sends `idempotency=logged` knows itself whether an earlier attempt may have been applied.
        assert status_and_outcome("PUT kv/k?timeout=100ms&idempotency=logged", key, b"text") == (503, "not-applied")
        for timeout in (0.5, 0.001):  # The second timeout is too short to send anything.
            with pytest.raises(kvstore.OutcomeUnknown) as raised:
                client.put("k", "text", idempotency_key=key, timeout=timeout)
            assert raised.value.idempotency_key == key


@pytest.mark.extended
def test_results_survive_a_crash_of_all_nodes(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        key = new_request_id(cluster)
        assert send(cluster, "n1", "POST incr/n", key).json()["value"] == 1
        cluster.kill(*cluster.names)
        for name in cluster.names:
            cluster.spawn(name)
        cluster.wait_ready()
        with kvstore.connect(cluster.endpoints, timeout=30) as client:
            assert (client.incr("n"), client.incr("n", idempotency_key=key), client.incr("n")) == (2, 1, 3)


@pytest.mark.extended
async def test_each_increment_of_a_hot_key_is_applied_once_when_its_primary_crashes(tmp_path: Path) -> None:
    async def count() -> None:
        while len(totals) < 1_500:
            totals.append(await client.incr("hot"))
            if len(totals) == 500:
                cluster.kill(primary)

    totals: list[int] = []
    with ClusterHarness(tmp_path) as cluster:
        with closing(Client(cluster.http_address("n1"))) as plain:
            primary = plain.replicas("hot")[0]
        async with kvstore.connect(cluster.endpoints, timeout=30) as client:
            await asyncio.gather(*(count() for _ in range(64)))
    assert sorted(totals) == list(range(1, len(totals) + 1))
