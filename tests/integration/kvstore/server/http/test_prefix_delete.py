"""Tests of DELETE /v1/kv, which deletes the keys under a prefix page by page."""

import pytest

from kvstore.cluster.commands import prefix_deletes
from kvstore.cluster.model.requests import NodeOverloaded, TimedOut, Unknown
from tests.integration.kvstore.server.http.batch_requests import post_batch
from tests.integration.kvstore.server.http.in_process_node import HttpNode

KEYS = [f"p/{number:02}" for number in range(25)]


@pytest.fixture(autouse=True)
async def small_pages(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Store the keys, and make a prefix delete work on ten of them at a time, in blocks of three."""
    await post_batch(node, *({"op": "put", "key": key, "value": "v"} for key in [*KEYS, "q"]))
    monkeypatch.setattr(prefix_deletes, "DELETED_BYTES_MAX", 10)
    monkeypatch.setattr(prefix_deletes, "DELETES_PER_BLOCK_MIN", 3)


async def remaining_keys(node: HttpNode) -> list[str]:
    return [item["key"] for item in (await node.request("GET", "/v1/kv")).json["keys"]]


@pytest.mark.parametrize("level", ["strong", "weak"])
async def test_all_pages_are_deleted(node: HttpNode, level: str) -> None:
    assert (await node.request("DELETE", f"/v1/kv?prefix=p/&consistency={level}")).json == {"deleted": 25}
    assert await remaining_keys(node) == ["q"]


async def test_request_that_runs_out_of_time_says_where_to_continue(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_deletes, "TIMEOUT_FRACTION", -1)
    assert (await node.request("DELETE", "/v1/kv?prefix=p/")).json == {"deleted": 10, "next": KEYS[9]}
    assert await remaining_keys(node) == [*KEYS[10:], "q"]


async def test_failed_delete_ends_the_request_after_its_page(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node.operations.next_outcome = Unknown(1, 0, (), None)
    monkeypatch.setattr(node.operations, "list", node.operations.real.list)  # The listing must not use up that outcome.
    problem = (await node.request("DELETE", "/v1/kv?prefix=p/")).json
    assert (problem["code"], problem["deleted"]) == ("outcome-unknown", 9)
    assert await remaining_keys(node) == [KEYS[0], *KEYS[10:], "q"]


async def test_delete_rejected_for_overload_is_retried(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node.operations.next_outcome = NodeOverloaded(1.0)
    monkeypatch.setattr(node.operations, "list", node.operations.real.list)
    assert (await node.request("DELETE", "/v1/kv?prefix=p/&timeout=1m")).json == {"deleted": 25}
    assert await remaining_keys(node) == ["q"]


async def test_failed_listing_reports_that_nothing_was_deleted(node: HttpNode, node_without_quorum: HttpNode) -> None:
    node.operations.next_outcome = TimedOut(1, 0, ())
    for failing, code in ((node_without_quorum, "quorum-unavailable"), (node, "timeout")):
        problem = (await failing.request("DELETE", "/v1/kv?prefix=p/")).json
        assert problem["code"] == code
        assert "Nothing was deleted." in problem["detail"]


async def test_pages_grow_up_to_their_limit_while_they_are_quick(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"PAGE_KEYS_MIN": 2, "PAGE_KEYS_MAX": 8, "PAGE_S": 1e6, "PAGE_TIMEOUT_FRACTION": 1e6}.items():
        monkeypatch.setattr(prefix_deletes, name, value)
    assert (await node.request("DELETE", "/v1/kv?prefix=p/&timeout=30s")).json == {"deleted": 25}
    assert [call[1].limit for call in node.operations.calls if call[0] == "list"] == [2, 8, 8, 8]
