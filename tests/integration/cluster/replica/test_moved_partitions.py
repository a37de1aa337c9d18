"""Tests the pace at which a replica deletes a partition that has moved away. Time is virtual."""

import asyncio

import pytest

from kvstore.cluster.rebalancing.partition_source import SNAPSHOT_PAUSE_SHARE
from tests.support.in_process_cluster import form_cluster, until

COMMIT_S = 0.1


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_deletion_slows_down_but_finishes_while_a_snapshot_is_open(has_snapshot):
    cluster = await form_cluster()
    node = cluster.nodes[1]
    await cluster.put(0, b"key", b"value")
    await until(lambda: cluster.values_on_disk(b"key")[1])
    if has_snapshot:
        node.hooks.on_change.append(lambda _: None)
    loop = asyncio.get_running_loop()
    node.disk_ready.clear()
    loop.call_later(COMMIT_S, node.disk_ready.set)
    began_s = loop.time()
    await node.rebalancer.source._drop(node.trees.partition_of(b"key"))
    assert (loop.time() - began_s >= SNAPSHOT_PAUSE_SHARE * COMMIT_S) is has_snapshot
