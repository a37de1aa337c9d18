"""The notes of requests: which answers they keep, and their form, which nodes of different versions share."""

from __future__ import annotations

from unittest.mock import patch

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListRequest, TimedOut
from tests.integration.kvstore.server.http.conftest import Node


async def test_a_request_is_noted_as_it_always_was(node: Node) -> None:
    batch = {"operations": [{"op": "delete", "key": "k"}]}
    await node.ask("POST", "/v1/batch", json=batch, headers={"Idempotency-Key": "once"})
    *_, note = (one for one in node.backend.seen if one.key.startswith(b"\0"))
    fingerprint, _, status, *_ = msgpack.decode(note.value)
    assert (note.key, fingerprint.hex(), status) == (
        b"\x00answer/81599b28ccfb9014816d8875274ed135",
        "576e2d0c59dd05b165127b174f68e8df",
        200,
    )


async def test_a_deletion_whose_listing_timed_out_runs_when_it_comes_again(node: Node) -> None:
    await node.ask("PUT", "/v1/kv/p/1")
    with patch.object(node.backend, "list", return_value=TimedOut(2, 1, ())):
        first = await node.ask("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    again = await node.ask("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    assert (first.json["code"], again.json) == ("timeout", {"deleted": 1})


async def test_a_deletion_that_got_part_of_the_way_says_that_the_rest_needs_another_key(node: Node) -> None:
    await node.ask("PUT", "/v1/kv/p/1")
    page = await node.backend.list(ListRequest(b"p/", None, 1, False, Level.STRONG, 2, 1.0))
    with patch.object(node.backend, "list", side_effect=[replace(page, next_after=b"p/1"), TimedOut(2, 1, ())]):
        first = await node.ask("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    again = await node.ask("DELETE", "/v1/kv?prefix=p/", headers={"Idempotency-Key": "once"})
    assert (again.json, first.json["deleted"]) == (first.json, 1)
    assert first.json["detail"].endswith("use a new key.")
