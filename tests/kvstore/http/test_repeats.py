"""Nodes of different versions share the notes of requests, so these must stay as they are."""

from __future__ import annotations

from msgspec import msgpack

from tests.kvstore.http.conftest import Node


async def test_a_request_is_noted_as_it_always_was(node: Node) -> None:
    batch = {"operations": [{"op": "delete", "key": "k"}]}
    await node.ask("POST", "/v1/batch", json=batch, headers={"Idempotency-Key": "once"})
    *_, note = (one for one in node.backend.seen if one.key.startswith(b"\0"))
    fingerprint, _, status, _, _ = msgpack.decode(note.value)
    assert (note.key, fingerprint.hex(), status) == (
        b"\x00answer/81599b28ccfb9014816d8875274ed135",
        "576e2d0c59dd05b165127b174f68e8df",
        200,
    )
