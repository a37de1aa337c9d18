"""Tests that an idempotency key belongs to an access token, whichever of its secrets an attempt has."""

from hashlib import blake2b

import pytest
from msgspec import msgpack

from kvstore.api.idempotency.request_ids import to_idempotency_key
from kvstore.api.idempotency.secret_checksums import with_checksum
from kvstore.cluster.commands.retries import records
from kvstore.cluster.commands.retries.records import pointer_key
from tests.support.tokens import ROOT_TOKEN

REQUESTS = [
    ("POST", "/v1/incr/n", None),
    ("PUT", "/v1/kv/k", "value"),
    ("POST", "/v1/txn", {"operations": [{"op": "incr", "key": "a"}, {"op": "incr", "key": "b"}]}),
    ("POST", "/v1/batch", {"operations": [{"op": "put", "key": "p/k", "value": "v"}]}),
    ("DELETE", "/v1/kv?prefix=p/", None),
    ("POST", "/v1/locks/job", {"owner": "worker"}),
]


@pytest.fixture
async def node(start_node, tmp_path):
    (tmp_path / "root").write_text(ROOT_TOKEN)
    return await start_node(root_token_file=tmp_path / "root")


async def call(node, secret, method, path, body=None, key=None):
    headers = {"Authorization": f"Bearer {secret}"} | ({"Idempotency-Key": key} if key else {})
    return await node.request(method, path, headers=headers, **({"json": body} if body else {}))


async def create(node, name="shop"):
    body = {"name": name, "allow": ["read", "write", "lock"]}
    return (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", body)).json["token"]


async def rotate(node, grace="1h"):
    return (await call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", {"grace": grace})).json["token"]


def stored(node, key):
    return node.engine.directory.states[key].record


async def test_retry_with_a_new_secret_gets_the_first_response(node):
    secret = await create(node)
    for request in REQUESTS:
        first = await call(node, secret, *request, key=request[1])
        secret = await rotate(node, grace="0s")
        retry = await call(node, secret, *request, key=request[1])
        assert first.status in (200, 201), first.body
        assert (retry.body, retry.headers.get("Idempotent-Replayed")) == (first.body, "true"), request


async def test_request_id_that_needs_a_record_is_recognised_with_a_new_secret(node):
    old = await create(node)
    written = await call(node, old, "PUT", "/v1/kv/k", "before")
    key = to_idempotency_key(1, 1, int(written.headers["KV-Time"]), 0)

    async def put(secret):
        etags = f'{written.headers["ETag"]}, "0000000000000001"'
        headers = {"Authorization": f"Bearer {secret}", "Idempotency-Key": key, "If-Match": etags}
        return await node.request("PUT", "/v1/kv/k", headers=headers, data=b"after")

    first, retry = await put(old), await put(await rotate(node))
    assert first.status == 200, first.body
    assert (retry.body, retry.headers.get("Idempotent-Replayed")) == (first.body, "true")


async def test_generated_key_that_is_copied_into_a_plain_request_needs_its_own_secret(node):
    old = await create(node)
    new = await rotate(node)
    for number, (method, path, body) in enumerate(REQUESTS[2:5]):
        key = with_checksum(f"kv-auto-{number:x<32}", old)
        first = await call(node, old, method, f"{path}{'&' if '?' in path else '?'}idempotency=auto", body, key)
        refused, replayed = [await call(node, secret, method, path, body, key) for secret in (new, old)]
        assert (first.status, refused.json["code"]) == (200, "outcome-unknown")
        assert (replayed.body, replayed.headers.get("Idempotent-Replayed")) == (first.body, "true")


async def test_retry_with_the_old_secret_is_replayed_and_another_token_has_its_own_keys(node):
    old, other = await create(node), await create(node, "till")
    values = [
        (await call(node, secret, "POST", "/v1/incr/n", key="once")).json["value"]
        for secret in (await rotate(node), old, other)
    ]
    assert values == [1, 1, 2]


@pytest.mark.parametrize("request_", [REQUESTS[1], REQUESTS[3]])
async def test_retry_that_the_node_would_reject_finds_the_record_of_the_old_secret(node, request_):
    method, path, body = request_
    first = await call(node, await create(node), method, path, body, "once")
    retry = await call(node, await rotate(node), method, f"{path}?w=9", body, "once")
    assert (retry.status, retry.body) == (first.status, first.body)


async def test_record_has_the_key_that_older_releases_compute_and_its_pointer_is_pinned(node):
    secret = await create(node)
    await call(node, secret, "POST", "/v1/incr/n", key="once")
    record_id = blake2b(msgpack.encode(("once", secret)), digest_size=16).hexdigest().encode()
    assert b"\0decision/" + record_id in node.engine.directory.states
    assert stored(node, b"\0record-pointer/f32446d86553ed93326f5405dbb2a4fc").value == record_id


async def test_retry_extends_a_pointer_that_could_expire_before_the_record(node, monkeypatch):
    secret = await create(node)
    await call(node, secret, "POST", "/v1/incr/n", key="once")
    before = stored(node, pointer_key("shop", "once"))
    secret = await rotate(node)
    monkeypatch.setattr(records, "REMAINING_MS_MIN", records.POINTER_TTL_MS + 1)
    assert await node.server.service.access.keyring.request_refresh()
    assert (await call(node, secret, "POST", "/v1/incr/n", key="once")).json["value"] == 1
    after = stored(node, pointer_key("shop", "once"))
    assert (after.value, after.expires_at_ms > before.expires_at_ms) == (before.value, True)
