"""Tests the cost of a listing at a node whose outbox has weak changes."""

import asyncio

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, OperationResult
from kvstore.cluster.model.requests import ListOk, ListRequest
from loadtests.bench.work.counters import Work, count_bytecodes
from tests.support.in_process_cluster import Node, form_cluster
from tests.support.write_requests import ChangeRequest, writes_of


async def leave_waiting(node: Node, *keys: bytes) -> None:
    for key in keys:
        accepted = asyncio.get_running_loop().create_future()
        node.outbox.begin_change(writes_of(ChangeRequest(key, AddAction(), 0, Level.WEAK, 5)), accepted.set_result)
        assert isinstance(await accepted, OperationResult)


async def bytecodes_of_page(node: Node, request: ListRequest) -> float:
    """Return the lowest count of three runs, because the nodes' background work can add to a run."""
    counts = []
    for _ in range(3):
        with count_bytecodes(work := Work()):
            page = await node.listings.page(request)
        assert isinstance(page, ListOk)
        assert page.count == 1
        counts.append(work.totals["bytecodes"])
    return min(counts)


@pytest.mark.parametrize(
    ("limit", "reverse"), [(100, False), (100, True), (0, False)], ids=["list", "reverse", "count"]
)
async def test_work_of_a_listing_does_not_grow_with_outbox_keys_outside_its_range(limit: int, reverse: bool) -> None:
    cluster = await form_cluster()
    cluster.network.cut_off(0)
    node, request = cluster.nodes[0], ListRequest(b"m/", None, limit, True, Level.WEAK, 1, 5, reverse=reverse)
    await leave_waiting(node, b"a/", b"m/key", b"z/")
    before = await bytecodes_of_page(node, request)
    others = [b"%s/%d" % (prefix, number) for prefix in (b"a", b"z") for number in range(250)]
    await leave_waiting(node, *others)

    assert await bytecodes_of_page(node, request) - before < len(others)
    assert len(node.outbox.store.by_key) == 3 + len(others)
