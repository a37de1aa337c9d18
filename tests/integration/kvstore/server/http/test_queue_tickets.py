"""Tests of queue tickets (KV-Turn), with which a client that lost a compare-and-set keeps its place for the retry.

See cluster/coordination/writing/cas_queue.py for how the primary uses the tickets.
"""

import asyncio

import pytest

import kvstore
from kvstore.cluster.model.requests import Conflict
from tests.integration.kvstore.server.http.in_process_node import HttpNode

STALE = "0000000000000001"
CONFLICT = Conflict(7, 2, ("n1", "n2"), queue_ticket=1234)
PATH = "/v1/kv/k"


async def test_retry_on_the_same_connection_uses_the_ticket_from_the_conflict(node: HttpNode) -> None:
    node.operations.next_outcome = CONFLICT
    rejection = await node.request("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"'})
    assert (rejection.status, rejection.json["turn"]) == (412, 1234)
    node.operations.every_outcome = Conflict(7, 1, ("n1",))  # A real conflict would issue a new ticket.
    for expected in (1234, 0):
        await node.request("PUT", "/v1/kv/other", data="a", headers={"If-Match": f'"{STALE}"'})
        assert node.operations.requests[-1].queue_ticket == 0, "a queue ticket applies to only one key"
        await node.request("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"'})
        assert node.operations.requests[-1].queue_ticket == expected


async def test_ticket_in_the_request_header_overrides_the_remembered_ticket(node: HttpNode) -> None:
    """Several clients may share one connection."""
    node.operations.next_outcome = CONFLICT
    await node.request("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"'})
    for text in ("0", "99"):
        await node.request("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"', "KV-Turn": text})
        assert node.operations.requests[-1].queue_ticket == int(text)
    rejection = await node.request("PUT", PATH, data="a", headers={"If-Match": f'"{STALE}"', "KV-Turn": "first"})
    assert (rejection.status, rejection.json["outcome"]) == (400, "not-applied")


async def test_client_keeps_a_separate_ticket_for_each_task_and_thread(node: HttpNode) -> None:
    tickets = iter(range(5, 8))

    def inject_conflict() -> int:
        ticket = next(tickets)
        node.operations.next_outcome = Conflict(7, 2, ("n1",), queue_ticket=ticket)
        return ticket

    async def try_twice(client: kvstore.AsyncClient, rejected: asyncio.Event, others: asyncio.Event) -> None:
        ticket = inject_conflict()
        with pytest.raises(kvstore.VersionMismatch):
            await client.put("k", "", if_match=STALE)
        rejected.set()
        await others.wait()
        with pytest.raises(kvstore.VersionMismatch):
            await client.put("k", str(ticket), if_match=STALE)

    def try_twice_blocking(client: kvstore.Client) -> None:
        ticket = inject_conflict()
        for value in ("", str(ticket)):
            with pytest.raises(kvstore.VersionMismatch):
                client.put("k", value, if_match=STALE)

    async with kvstore.connect_async(f"127.0.0.1:{node.port}") as client:
        first_rejected = asyncio.Event()
        second_rejected = asyncio.Event()
        first = asyncio.create_task(try_twice(client, first_rejected, second_rejected))
        await first_rejected.wait()
        await asyncio.gather(first, try_twice(client, second_rejected, second_rejected))
    with kvstore.connect(f"127.0.0.1:{node.port}") as blocking:
        await asyncio.to_thread(try_twice_blocking, blocking)
    assert {request.value: request.queue_ticket for request in node.operations.requests} == {
        b"": 0,
        b"5": 5,
        b"6": 6,
        b"7": 7,
    }
