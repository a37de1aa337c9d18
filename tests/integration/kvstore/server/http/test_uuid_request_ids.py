"""Tests that a write with a version 7 UUID and `idempotency=logged` is applied once, whatever its client's clock is."""

import asyncio
from collections import Counter

import pytest

from kvstore.api.idempotency import request_ids
from kvstore.cluster.protocol.writes import retries
from kvstore.storage.ballot import parse_version, unix_ms_of
from tests.integration.kvstore.server.http.probes import wait_until
from tests.support.tokens import ROOT_TOKEN
from tests.support.uuids import logged, uuid7

LARGE = b"large" * 200
WRITES = [
    ("PUT /v1/kv/k", b"2", {}),
    ("PUT /v1/kv/k?ttl=1h", b"2", {}),
    ("PUT /v1/kv/k?keep-ttl=true", b"2", {}),
    ("PUT /v1/kv/k", b"2", {"If-Match": "*"}),
    ("PUT /v1/kv/k", b"2", {"If-None-Match": '"0000000000000001", "0000000000000002"'}),
    ("PUT /v1/kv/k", b"2", {"KV-Fence": "job=3"}),
    ("DELETE /v1/kv/k", None, {}),
    ("POST /v1/incr/k", None, {}),
    ("POST /v1/append/k", b"2", {}),
    ("POST /v1/touch/k?ttl=1h", None, {}),
    ("POST /v1/getset/k", b"2", {}),
    ("POST /v1/getset/k", LARGE, {}),
]


async def send(node, line, uuid, body=None, headers=None):
    method, path = line.split()
    return await node.request(method, logged(path), data=body, headers={"Idempotency-Key": uuid, **(headers or {})})


def bearer(secret):
    return {"Authorization": f"Bearer {secret}"}


@pytest.mark.parametrize("policy", [{}, {"keep_versions": 3}, {"keys_max": 1}], ids=str)
async def test_retry_of_any_write_gets_its_first_result_with_any_token_and_spelling(start_node, tmp_path, policy):
    (tmp_path / "root").write_text(ROOT_TOKEN)
    node, root = await start_node(root_token_file=tmp_path / "root"), bearer(ROOT_TOKEN)
    created = await node.request(
        "POST", "/v1/tokens", json={"name": "app", "allow": ["read", "write", "lock"]}, headers=root
    )
    other = bearer(created.json["token"])
    await node.grant_fences({"job": 3})
    if policy:
        assert (await node.request("PUT", "/v1/policies?prefix=k", json=policy, headers=root)).status == 200
    for line, body, headers in WRITES:
        await node.request("PUT", "/v1/kv/k", data=b"1", headers=root)
        first = await send(node, line, uuid := uuid7(), body, root | headers)
        assert first.status == 200, (line, first.body)
        later = await node.request("PUT", "/v1/kv/k", data=b"7", headers=root)
        for spelling, token in ((uuid, root), (f'"{uuid.upper()}"', other)):
            retry = await send(node, line, spelling, body, token | headers)
            assert (retry.status, retry.json.get("version")) == (200, first.json["version"]), (line, retry.body)
            assert retry.json.get("value") == first.json.get("value")
        assert (await node.request("GET", "/v1/kv/k", headers=root)).headers["ETag"] == later.headers["ETag"], line


async def test_put_writes_no_idempotency_record_and_other_keys_keep_theirs(node):
    def records():
        return sum(key.startswith(b"\0decision/") for key in node.engine.directory.states)

    assert (await send(node, "PUT /v1/kv/k", uuid7(), b"v")).status == 200
    assert records() == 0
    version4 = "0b6f1c52-7d3e-4a89-b1c4-52e9a7d0f316"
    transaction = {"operations": [{"op": "incr", "key": "n"}]}
    for path, key, body in (
        ("/v1/incr/n", uuid7(ahead_ms=-3_600_000), None),
        (logged("/v1/incr/n"), version4, None),
        (logged("/v1/txn"), uuid7(), transaction),
    ):
        for replayed in (None, "true"):
            response = await node.request("POST", path, json=body, headers={"Idempotency-Key": key})
            assert (response.status, response.headers.get("Idempotent-Replayed")) == (200, replayed)


async def test_uuid_of_another_request_is_refused(node):
    uuid = uuid7()
    assert (await send(node, "PUT /v1/kv/k", uuid, b"1")).status == 200
    for line, body, headers in (
        ("PUT /v1/kv/k", b"2", {}),
        ("PUT /v1/kv/k?ttl=1h", b"1", {}),
        ("PUT /v1/kv/k", b"1", {"If-Match": "*"}),
        ("PUT /v1/kv/k", b"1", {"Content-Type": "text/plain"}),
        ("DELETE /v1/kv/k", None, {}),
        ("POST /v1/incr/k", None, {}),
    ):
        assert (await send(node, line, uuid, body, headers)).json["code"] == "idempotency-key-reused", line
    assert (await send(node, "PUT /v1/kv/k?consistency=weak", uuid7(), b"2")).json["parameter"] == "idempotency"
    assert node.records[b"k"].value == b"1"


@pytest.mark.parametrize("policy", [{}, {"keep_versions": 3}], ids=str)
async def test_uuids_that_differ_in_one_bit_are_different_writes(node, policy):
    """A generator may use a counter that starts again in each millisecond, in any of the random bits."""
    if policy:
        assert (await node.request("PUT", "/v1/policies?prefix=n", json=policy)).status == 200
    now_ms = node.view.cluster_time_ms()
    uuids = [uuid7(unix_ms=now_ms, random_bits=1 << bit) for bit in range(74)]
    uuids += [uuid7(unix_ms=now_ms - age_ms, random_bits=0) for age_ms in range(3)]
    for _ in range(2):
        values = [(await send(node, "POST /v1/incr/n", uuid)).json["value"] for uuid in uuids]
        assert values == list(range(1, 78))


@pytest.mark.parametrize("line", ["PUT /v1/kv/k", "POST /v1/append/k", "POST /v1/getset/k"])
async def test_wrong_clock_gets_an_error_that_names_it(node, line):
    for ahead_ms in (6_000, 10**10, 2**47):
        refused = await send(node, line, uuid7(ahead_ms), LARGE)
        assert (refused.status, refused.json["outcome"]) == (400, "not-applied")
        assert "correct the client's clock" in refused.json["detail"]
    hurried = await send(node, f"{line}?timeout=1s", uuid7(4_000), LARGE)
    assert (hurried.status, "correct the client's clock" in hurried.json["detail"]) == (503, True)
    for uuid in (uuid7(-601_000), uuid7(unix_ms=0)):
        refused = await send(node, line, uuid, LARGE)
        assert (refused.status, refused.json["outcome"], refused.json["forgotten"]) == (504, "unknown", True)
        assert "correct the client's clock" in refused.json["detail"]
    assert not node.records
    assert (await send(node, line, uuid7(-60_000), LARGE)).status == 200


@pytest.mark.parametrize("policy", [{"keep_versions": 3}, {"keys_max": 1}], ids=str)
@pytest.mark.parametrize("line", ["PUT /v1/kv/k2", "POST /v1/incr/k2"])
async def test_old_request_id_of_the_python_client_is_reported_as_forgotten_under_a_policy(node, policy, line):
    assert (await node.request("PUT", "/v1/policies?prefix=k", json=policy)).status == 200
    assert (await node.request("PUT", "/v1/kv/k1", data=b"1")).status == 200
    old = request_ids.to_idempotency_key(1, 0, node.view.cluster_time_ms() - retries.RETENTION_MS - 1, 0)
    refused = await send(node, line, old)
    assert (refused.status, refused.json.get("forgotten")) == (504, True), refused.body
    assert b"k2" not in node.records


async def test_clock_that_is_ahead_delays_its_own_write_and_moves_no_version_ahead(node):
    ahead = await send(node, "PUT /v1/kv/k", uuid7(700), b"1")
    other = await node.request("PUT", "/v1/kv/other", data=b"1")
    for response in (ahead, other):
        assert unix_ms_of(parse_version(response.json["version"])) <= node.view.cluster_time_ms()


@pytest.mark.extended
async def test_writes_that_wait_for_their_time_do_not_crowd_out_others(node):
    waiting = [asyncio.create_task(send(node, "POST /v1/incr/n?timeout=30s", uuid7(4_000))) for _ in range(90)]
    await wait_until(lambda: node.server._dispatcher.in_flight == len(waiting))
    assert (await send(node, "POST /v1/incr/n", uuid7())).json["value"] == 1
    assert sorted([(await each).json["value"] for each in waiting]) == list(range(2, 92))


async def test_retry_that_a_busy_key_has_forgotten_is_not_applied_again(node):
    early = uuid7(-30_000)
    assert (await send(node, "POST /v1/incr/n", early)).json["value"] == 1
    for _ in range(retries.LONG_LOG):
        await send(node, "POST /v1/incr/n", uuid7())
    retry = await send(node, "POST /v1/incr/n", early)
    assert (retry.status, retry.json["forgotten"]) == (504, True)
    assert int(node.records[b"n"].value) == 1 + retries.LONG_LOG


@pytest.mark.extended
@pytest.mark.alone
async def test_hot_key_fails_no_first_attempt_and_has_a_bounded_log(node):
    """On a busy machine, admission control would reject some of the writes as `overloaded`."""

    async def count():
        responses = [await send(node, "POST /v1/incr/n?timeout=30s", uuid7()) for _ in range(100)]
        return [response.json.get("code", response.status) for response in responses]

    first = uuid7()
    assert (await send(node, "POST /v1/incr/n", first)).status == 200
    statuses = Counter(status for some in await asyncio.gather(*(count() for _ in range(32))) for status in some)
    assert statuses == {200: 3_200}
    assert (await send(node, "POST /v1/incr/n", first)).json["forgotten"]
    assert int(node.records[b"n"].value) == 3_201
    assert len(node.records[b"n"].requests.entries) <= retries.ENTRIES_MAX
