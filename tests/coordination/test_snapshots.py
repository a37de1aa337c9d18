"""The pause of a snapshot holds acknowledgements back, and never for long."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.cluster.protocol.snapshot_messages import Resume
from kvstore.cluster.requests import Written
from kvstore.cluster.snapshots.asking import TooFew
from kvstore.cluster.snapshots.cuts import PAUSE_S_MAX, UNREAD_S_MAX
from tests.coordination.three_nodes import TURN_S, Fate, form_cluster


async def test_members_that_are_not_told_to_resume_do_so_by_themselves() -> None:
    cluster, now_s = await form_cluster(), asyncio.get_running_loop().time
    cluster.network.treat(Fate.SILENT, Resume)
    began_s, taking = now_s(), asyncio.create_task(cluster.nodes[0].snapshots.take())
    await asyncio.sleep(TURN_S)

    assert isinstance(await cluster.put(0, b"key", b"value", timeout_s=5), Written)
    assert now_s() - began_s == pytest.approx(PAUSE_S_MAX, abs=0.2)
    with pytest.raises(TooFew):
        await taking


async def test_a_snapshot_that_nobody_reads_is_dropped() -> None:
    cluster = await form_cluster()
    await cluster.nodes[0].snapshots.take()
    assert all(node.replica.states.keepers for node in cluster.nodes)
    await asyncio.sleep(UNREAD_S_MAX + 2 * PAUSE_S_MAX)
    assert not any(node.replica.states.keepers for node in cluster.nodes)
