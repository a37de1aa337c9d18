"""Tests of retries with an idempotency key: which responses are replayed, and how idempotency records are stored."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec import msgpack
from msgspec.structs import replace

import kvstore
from kvstore.api.idempotency import request_ids
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListRequest, TimedOut
from kvstore.storage.ballot import version_text
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import wait_until
from tests.integration.kvstore.server.http.raw_http import connect, put, send
from tests.support.write_requests import WriteRequest


async def test_default_client_write_is_replayed_when_its_response_is_lost(node: HttpNode) -> None:
    async with kvstore.connect_async(f"127.0.0.1:{node.port}") as client:
        await client.get("k")  # The client needs the cluster's time from a response before it can create request ids.
        node.operations.calls.clear()
        node.operations.hold_outcomes()
        write = asyncio.create_task(client.put("k", "first"))
        await wait_until(lambda: len(node.operations.held_outcomes) == 1)
        first_version = version_text(node.records[b"k"].version)

        # Another client overwrites the key, and then the response to the first write is lost.
        await node.operations.real.write(WriteRequest(b"k", b"second", "", Level.STRONG, 1, 5.0))
        for connection in list(node.server._listener.open):
            connection.transport.abort()
        node.resume()
        result = await write

    attempt, retry = node.operations.requests
    assert attempt.request_id is not None
    assert retry.request_id == attempt.request_id
    assert result.version == first_version
    assert node.records[b"k"].value == b"second"


async def test_retry_of_a_large_getset_is_answered_without_a_transaction(node: HttpNode) -> None:
    created_ms = int((await node.request("GET", "/livez")).headers[request_ids.CLUSTER_TIME]) - 1_000
    headers = {"Idempotency-Key": request_ids.to_idempotency_key(1, 0, created_ms, 0)}
    await node.store(b"k", b"old")
    first = await node.request("POST", "/v1/getset/k", data=b"new" * 100, headers=headers)
    with patch.object(node.operations, "transact", side_effect=AssertionError("the retry would lock the key")):
        retry = await node.request("POST", "/v1/getset/k", data=b"new" * 100, headers=headers)
        other = await node.request("POST", "/v1/getset/k", data=b"other" * 100, headers=headers)
    assert (first.json["old"]["value"], retry.json, other.status) == ("old", first.json, 422)


async def test_idempotency_record_has_a_stable_key_and_fingerprint(node: HttpNode) -> None:
    """Nodes of different releases read each other's idempotency records."""
    batch = {"operations": [{"op": "delete", "key": "k"}]}
    await node.request("POST", "/v1/batch", json=batch, headers={"Idempotency-Key": "once"})
    *_, record = (request for request in node.operations.requests if request.key.startswith(b"\0"))
    copy, _, status, _, _, fingerprint = msgpack.decode(record.value)
    assert copy == fingerprint
    assert (record.key, fingerprint.hex(), status) == (
        b"\x00answer/81599b28ccfb9014816d8875274ed135",
        "015dc511307292e1d141f0f1c18dadbc53",
        200,
    )


async def test_prefix_delete_whose_listing_timed_out_runs_again_on_retry(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/p/1")
    with patch.object(node.operations, "list", return_value=TimedOut(2, 1, ())):
        first = await node.request("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    again = await node.request("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    assert (first.json["code"], again.json) == ("timeout", {"deleted": 1})


async def test_partial_prefix_delete_is_replayed_and_asks_for_a_new_idempotency_key(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/p/1")
    page = await node.operations.list(ListRequest(b"p/", None, 1, False, Level.STRONG, 1, 5.0))
    with patch.object(node.operations, "list", side_effect=[replace(page, next_after=b"p/1"), TimedOut(2, 1, ())]):
        first = await node.request("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    again = await node.request("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    assert (again.json, first.json["deleted"]) == (first.json, 1)
    assert first.json["detail"].endswith("use a new key.")


@pytest.mark.parametrize(("query", "sent_first"), [("?idempotency=auto", 1), ("", 0)])
async def test_only_a_bulk_load_responds_before_the_response_is_stored(
    node: HttpNode, query: str, sent_first: int
) -> None:
    """Of two concurrent batches with generated keys, the first to end does not wait for its record."""

    async def post(name: str):
        batch = {"operations": [{"op": "put", "key": name, "value": "v"}]}
        return await node.request("POST", "/v1/batch" + query, json=batch, headers={"Idempotency-Key": name})

    operations = node.operations
    operations.hold_outcomes()
    posts = [asyncio.create_task(post(name)) for name in "ab"]
    for _ in ("create the records", "write the keys"):
        await wait_until(lambda: len(operations.held_outcomes) == 2)
        operations.release_outcomes()
        operations.hold_outcomes()
    await wait_until(lambda: len(operations.held_outcomes) == 2 and sum(task.done() for task in posts) >= sent_first)
    assert sum(task.done() for task in posts) == sent_first
    operations.release_outcomes()

    for name, first in zip("ab", await asyncio.gather(*posts), strict=True):
        assert (await post(name)).json == first.json


async def test_only_a_generated_key_is_recorded_without_asking_the_primary(
    node: HttpNode,
) -> None:
    async def sole_writers(query: str, name: str) -> list[bool]:
        node.operations.calls.clear()
        batch = {"operations": [{"op": "put", "key": "k", "value": "v"}]}
        await node.request("POST", "/v1/batch" + query, json=batch, headers={"Idempotency-Key": name})
        writes = [request for request in node.operations.requests if isinstance(request, WriteRequest)]
        return [write.is_sole_writer for write in writes if write.key.startswith(b"\0")]

    assert await sole_writers("?idempotency=auto", "generated") == [True, True]
    assert await sole_writers("", "chosen") == [False, False]


@pytest.mark.parametrize("option", ["", "&keep-ttl=true"])
async def test_rejected_retry_of_a_put_on_the_fast_path_gets_its_first_response(node, option):
    stream, header = await connect(node), b"Idempotency-Key: once\r\n"
    assert (await send(stream, put(b"%zz", b"", header))).status == 400  # The node now has these headers in its cache.
    first = await send(stream, put(f"k?idempotency=auto{option}".encode(), b"value", header))

    retry = await send(stream, put(f"k?idempotency=auto&consistency=weak{option}".encode(), b"value", header))

    assert (retry.status, retry.body) == (200, first.body)
