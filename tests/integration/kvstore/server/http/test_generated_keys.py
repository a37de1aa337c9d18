"""Tests that a node refuses a generated idempotency key whose record may have expired, and only such a key."""

import pytest

import kvstore
from kvstore.api.idempotency import generated_keys, request_ids
from kvstore.backends.cluster.retries import idempotency_keys
from tests.support.uuids import logged, uuid7

TXN = {"operations": [{"op": "incr", "key": "n"}]}
WRITES = {
    "put": ("PUT", "/v1/kv/n", {"data": b"1"}),
    "incr": ("POST", "/v1/incr/n", {}),
    "large-getset": ("POST", "/v1/getset/n", {"data": b"1" * 300}),
    "txn": ("POST", "/v1/txn", {"json": TXN}),
    "batch": ("POST", "/v1/batch", {"json": TXN}),
    "prefix-delete": ("DELETE", "/v1/kv?prefix=n", {}),
}
FORMS = {
    "dated": generated_keys.dated_key,
    "transaction": lambda ms: request_ids.with_creation_time(generated_keys.random_key(), ms),
}


async def send(node, name, key):
    method, path, body = WRITES[name]
    return await node.request(method, path, headers={"Idempotency-Key": key}, **body)


@pytest.mark.parametrize("name", WRITES)
async def test_key_whose_time_does_not_fit_the_clock_changes_nothing(node, name):
    version = (await node.request("PUT", "/v1/kv/n", data=b"5")).headers["ETag"]
    for form in FORMS.values():
        old = await send(node, name, form(node.view.cluster_time_ms() - 601_000))
        assert (old.status, old.json["outcome"], old.json["forgotten"]) == (504, "unknown", True)
        ahead = await send(node, name, form(node.view.cluster_time_ms() + 3_600_000))
        assert (ahead.status, ahead.json["outcome"]) == (503, "not-applied")
    assert (await node.request("GET", "/v1/kv/n")).headers["ETag"] == version
    assert (await send(node, name, generated_keys.dated_key(node.view.cluster_time_ms() - 500_000))).status == 200


@pytest.mark.parametrize("name", ["large-getset", "txn", "batch"])
async def test_old_request_id_is_refused_where_the_write_needs_a_record(node, name):
    refused = await send(node, name, request_ids.to_idempotency_key(1, 0, node.view.cluster_time_ms() - 601_000, 0))
    assert (refused.status, refused.json["forgotten"]) == (504, True)
    assert b"n" not in node.records


@pytest.mark.parametrize("name", WRITES)
async def test_uuid_whose_time_does_not_fit_the_clock_is_refused_on_every_route(node, name):
    method, path, body = WRITES[name]
    version = (await node.request("PUT", "/v1/kv/n", data=b"5")).headers["ETag"]
    refused = await node.request(method, logged(path), headers={"Idempotency-Key": uuid7(-601_000)}, **body)
    assert (refused.status, refused.json["forgotten"]) == (504, True)
    ahead = await node.request(method, logged(path), headers={"Idempotency-Key": uuid7(900_000)}, **body)
    assert ahead.json["outcome"] == "not-applied"
    assert (await node.request("GET", "/v1/kv/n")).headers["ETag"] == version
    assert (await node.request(method, logged(path), headers={"Idempotency-Key": uuid7()}, **body)).status == 200


@pytest.mark.parametrize("name", WRITES)
async def test_old_key_still_gets_a_result_that_is_stored(node, name, monkeypatch):
    first = await send(node, name, key := generated_keys.dated_key(node.view.cluster_time_ms()))
    now_ms = node.view.cluster_time_ms()
    monkeypatch.setattr(node.view, "cluster_time_ms", lambda: now_ms + 601_000)
    retry = await send(node, name, key)
    assert (retry.status, retry.json, retry.headers["Idempotent-Replayed"]) == (200, first.json, "true")


@pytest.mark.parametrize("error_ms", [-86_400_000, 86_400_000])
async def test_first_call_of_a_client_with_a_wrong_clock_is_applied_once(node, error_ms, monkeypatch):
    class WrongClock:
        def wall_ms(self):
            return node.view.cluster_time_ms() + error_ms

    monkeypatch.setattr(idempotency_keys, "SystemClock", WrongClock)
    for expected, method in enumerate(("txn", "batch"), 1):
        async with kvstore.connect(f"http://127.0.0.1:{node.port}", timeout=30) as client:
            assert await getattr(client, method)([kvstore.Incr("n")]) == [expected]
