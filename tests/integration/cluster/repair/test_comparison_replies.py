"""Tests how a replica handles its peers' hash tree comparisons."""

import asyncio

import pytest

from kvstore.cluster.protocol.messages.repair import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
    EntriesCompared,
    LeavesCompared,
    RepairPartition,
    RootsCompared,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    PeerRequest,
    Unhealthy,
)
from kvstore.cluster.repair.anti_entropy import comparison
from kvstore.cluster.replica.hash_trees import LEAVES, pack
from kvstore.storage.ballot import NONE
from tests.integration.cluster.repair.anti_entropy_helpers import accept_on, form_with_anti_entropy, new_record
from tests.support.in_process_cluster import MANY_KEYS, form_cluster, until


async def test_comparison_replies_wait_for_uncommitted_writes() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[1]
    leaf = node.trees.leaf_of(b"key")
    partition = node.trees.partition_of(b"key")
    empty = pack([0] * LEAVES)
    node.disk_ready.clear()
    asyncio.get_running_loop().create_task(
        cluster.send(1, Accept(b"key", new_record(cluster), NONE))
    ).add_done_callback(lambda _: None)
    await asyncio.sleep(0.1)
    requests = [CompareRoots(0, [(partition, 0)], []), CompareLeaves(partition, empty), CompareEntries(leaf, 1, b"")]
    replies = [asyncio.ensure_future(cluster.send(1, request)) for request in requests]
    await asyncio.sleep(1)
    assert not any(reply.done() for reply in replies)
    node.disk_ready.set()
    roots, leaves, entries = await asyncio.gather(*replies)
    assert isinstance(roots, RootsCompared)
    assert isinstance(leaves, LeavesCompared)
    assert isinstance(entries, EntriesCompared)
    assert (roots.differing, leaves.leaves, [row.key for row in entries.rows]) == ([partition], [leaf], [b"key"])


async def test_entries_reply_is_limited_in_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "ROWS_MAX", 3)
    cluster = await form_cluster(partitions=1)
    by_leaf: dict[int, list[bytes]] = {}
    for key in MANY_KEYS:
        by_leaf.setdefault(cluster.nodes[0].trees.leaf_of(key), []).append(key)
    leaf, keys = max(by_leaf.items(), key=lambda entry: len(entry[1]))
    assert len(keys) > 3
    for key in keys:
        await accept_on(cluster, key, new_record(cluster), [0])
    reply = await cluster.send(0, CompareEntries(leaf, 1, pack([7])))
    assert isinstance(reply, EntriesCompared)
    assert (len(reply.rows), reply.missing) == (3, pack([7]))


@pytest.mark.parametrize(
    "request_",
    [
        CompareRoots(0, [(8, 1)], []),
        CompareRoots(0, [(-1, 1)], []),
        CompareLeaves(8, pack([0] * LEAVES)),
        CompareLeaves(0, pack([0] * (LEAVES - 1))),
        CompareLeaves(0, b"1234567"),
        CompareLeaves(0, pack([0] * LEAVES), short=True),
        CompareEntries(0, 0, b""),
        CompareEntries(0, 1, b"1234567"),
        CompareEntries(0, LEAVES + 1, b""),
        CompareEntries(LEAVES - 1, 2, b""),
        CompareEntries(-1, 1, b""),
        CompareEntries(8 * LEAVES, 1, b""),
        RepairPartition(8, 1000),
        RepairPartition(-1, 1000),
    ],
    ids=str,
)
async def test_invalid_repair_request_is_rejected(request_: PeerRequest) -> None:
    cluster = await form_cluster()
    assert isinstance(await cluster.send(0, request_), Unhealthy)


async def test_wrong_leaf_sum_is_recomputed() -> None:
    """A wrong sum would cause endless comparisons that find nothing, and could hide real differences."""
    cluster = await form_with_anti_entropy()
    await cluster.put(0, b"key", b"value", needed=3)
    leaf = cluster.nodes[0].trees.leaf_of(b"key")
    right = cluster.nodes[0].trees.sum_of(leaf)
    cluster.nodes[0].commits.repair_leaf(*cluster.nodes[0].trees.set_sum(leaf, 12345))
    await until(lambda: all(node.trees.sum_of(leaf) == right for node in cluster.nodes), 20)
    await asyncio.sleep(0.1)
    assert all(node.engine.directory.leaves[leaf] == right for node in cluster.nodes)
