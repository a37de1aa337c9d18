"""Who was refused because another wrote first is told his turn, and brings it along: see cas_queue.py."""

from __future__ import annotations

import asyncio

import pytest

import kvstore
from kvstore.cluster.model.requests import Conflict
from tests.integration.kvstore.server.http.conftest import Node

STALE = "0000000000000001"
REFUSED = Conflict(7, 2, ("n1", "n2"), queue_ticket=1234)
PATH = "/v1/kv/k"


async def test_the_next_try_on_a_connection_has_the_turn_that_the_last_was_told(node: Node) -> None:
    node.backend.next_outcome = REFUSED
    refusal = await node.ask("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"'})
    assert (refusal.status, refusal.json["turn"]) == (412, 1234)
    for expected in (1234, 0):
        await node.ask("PUT", "/v1/kv/other", data="a", headers={"If-Match": f'"{STALE}"'})
        assert node.backend.seen[-1].queue_ticket == 0, "a turn is for one key"
        await node.ask("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"'})
        assert node.backend.seen[-1].queue_ticket == expected


async def test_what_the_client_says_of_its_turn_counts(node: Node) -> None:
    """Several may share a connection."""
    node.backend.next_outcome = REFUSED
    await node.ask("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"'})
    for text in ("0", "99"):
        await node.ask("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"', "KV-Turn": text})
        assert node.backend.seen[-1].queue_ticket == int(text)
    refusal = await node.ask("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"', "KV-Turn": "first"})
    assert (refusal.status, refusal.json["outcome"]) == (400, "not-applied")


async def test_each_task_and_each_thread_of_a_client_has_its_own(node: Node) -> None:
    seen = node.backend.seen
    turns = iter(range(5, 8))

    def refuse() -> int:
        turn = next(turns)
        node.backend.next_outcome = Conflict(7, 2, ("n1",), queue_ticket=turn)
        return turn

    async def try_twice(client: kvstore.AsyncClient, refused: asyncio.Event, others: asyncio.Event) -> None:
        turn = refuse()
        with pytest.raises(kvstore.VersionMismatch):
            await client.put("k", "", if_match=STALE)
        refused.set()
        await others.wait()
        with pytest.raises(kvstore.VersionMismatch):
            await client.put("k", str(turn), if_match=STALE)

    def try_here(client: kvstore.Client) -> None:
        turn = refuse()
        for value in ("", str(turn)):
            with pytest.raises(kvstore.VersionMismatch):
                client.put("k", value, if_match=STALE)

    async with kvstore.connect_async(f"127.0.0.1:{node.port}", idempotent=False) as client:
        one = asyncio.Event()
        other = asyncio.Event()
        first = asyncio.create_task(try_twice(client, one, other))
        await one.wait()
        await asyncio.gather(first, try_twice(client, other, other))
    with kvstore.connect(f"127.0.0.1:{node.port}", idempotent=False) as blocking:
        await asyncio.to_thread(try_here, blocking)
    assert {request.value: request.queue_ticket for request in seen} == {b"": 0, b"5": 5, b"6": 6, b"7": 7}
