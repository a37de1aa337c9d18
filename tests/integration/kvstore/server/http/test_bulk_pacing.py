"""While a node serves many requests for single keys, its bulk requests do less at a time and take turns."""

import asyncio
from typing import Any

import pytest
from msgspec import msgpack

from kvstore.api.bodies.list_pages import PACKED_PAGE_TYPE
from kvstore.server.http.admission import bulk_pacing
from kvstore.server.http.admission.bulk_pacing import BUSY_PAGE_KEYS, BUSY_STEP_KEYS
from tests.integration.kvstore.server.http.batch_requests import post_batch
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import wait_until

KEY_COUNT = BUSY_PAGE_KEYS + 50
PUTS = [{"op": "put", "key": f"p/{number:04}", "value": "v"} for number in range(KEY_COUNT)]


async def make_busy(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make one request for a single key mark the node as busy for the rest of the test."""
    monkeypatch.setattr(bulk_pacing, "BUSY_REQUESTS_PER_S", 0)
    monkeypatch.setattr(bulk_pacing, "WINDOW_S", 0)
    await node.request("GET", "/v1/kv/single")
    monkeypatch.setattr(bulk_pacing, "WINDOW_S", 1e6)


async def page_sizes(node: HttpNode) -> tuple[int, int, int]:
    """Return the number of keys in the first page of a MessagePack listing, of a JSON listing and of a backup."""
    path = "/v1/kv?limit=1000"
    packed = await node.request("GET", path, headers={"Accept": f"{PACKED_PAGE_TYPE}, application/json"})
    plain = await node.request("GET", path)
    snapshot = f"/v1/snapshots/{(await node.request('POST', '/v1/snapshots')).json['name']}"
    backup = await node.request("POST", snapshot, json={})
    await node.request("DELETE", snapshot)
    return len(msgpack.decode(packed.body)["rows"]), len(plain.json["keys"]), len(backup.json["entries"])


async def test_busy_node_sends_smaller_pages(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await post_batch(node, *PUTS)
    assert await page_sizes(node) == (KEY_COUNT, KEY_COUNT, KEY_COUNT)
    await make_busy(node, monkeypatch)
    packed, plain, backup = await page_sizes(node)
    assert (packed, plain) == (BUSY_PAGE_KEYS, KEY_COUNT)
    assert 0 < backup <= BUSY_PAGE_KEYS


async def test_busy_node_deletes_a_prefix_in_small_steps(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await post_batch(node, *PUTS[: BUSY_STEP_KEYS + 1])
    await make_busy(node, monkeypatch)
    assert (await node.request("DELETE", "/v1/kv?prefix=p/&timeout=30s")).json == {"deleted": BUSY_STEP_KEYS + 1}
    assert [call[1].limit for call in node.operations.calls if call[0] == "list"] == [BUSY_STEP_KEYS] * 2


async def test_bulk_requests_wait_for_their_turn_and_small_ones_do_not(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await post_batch(node, *PUTS[:40])
    snapshot = (await node.request("POST", "/v1/snapshots")).json["name"]
    await make_busy(node, monkeypatch)
    monkeypatch.setattr(bulk_pacing, "WAIT_SHARE", 1e3)
    monkeypatch.setattr(bulk_pacing, "PAUSE_S_MAX", 0)
    turn: Any = node.server.service.overload.bulk._turn
    async with turn:
        bulk = asyncio.gather(
            post_batch(node, *PUTS[:40]),
            node.request("GET", "/v1/kv?limit=101"),
            node.request("GET", "/v1/count"),
            node.request("DELETE", "/v1/kv?prefix=p/"),
            node.request("POST", f"/v1/snapshots/{snapshot}", json={}),
        )
        await wait_until(lambda: len(turn._waiters or ()) == 5)
        small = [await post_batch(node, *PUTS[:3]), await node.request("GET", "/v1/kv")]
    assert {response.status for response in [*small, *await bulk]} == {200}


async def test_stalled_batch_does_not_keep_its_turn(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await make_busy(node, monkeypatch)
    monkeypatch.setattr(bulk_pacing, "WAIT_SHARE", 1e3)
    monkeypatch.setattr(bulk_pacing, "TURN_S_MAX", 0.01)
    node.operations.hold_outcomes()
    stalled = asyncio.create_task(post_batch(node, *PUTS[:40]))
    await wait_until(lambda: bool(node.operations.held_outcomes))
    async with asyncio.timeout(20):
        assert (await node.request("GET", "/v1/count")).status == 200
    assert not stalled.done()
    node.resume()
    assert (await stalled).status == 200
