"""A node that starts with no room for a single commit: it can't vote, but it reads, and is read."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOk, NoDiskSpace, ReadOk, ReplicasUnavailable, WriteOk
from kvstore.cluster.protocol.messages import Prepare, ReadRecord, RecordReply, Unhealthy
from kvstore.cluster.recovery.startup_check import UNVERIFIED_FROM
from tests.support.in_process_cluster import Cluster, Node, form_cluster, until
from tests.support.memory_engine import MemoryDirectory

KEY = b"key"
A_WHILE_S = 3.0


async def started_without_room() -> tuple[Cluster, Node, MemoryDirectory]:
    """n2 has started on its own folder, and nothing that it writes finds room."""
    cluster = await form_cluster()
    assert isinstance(await cluster.put(0, KEY, b"value", needed=3), WriteOk)
    folder = await cluster.end(2)
    folder.bytes_free = -1
    node = await cluster.begin(2, folder)
    await asyncio.sleep(A_WHILE_S)
    assert node.commits.blocked_by is not None
    return cluster, node, folder


@pytest.mark.parametrize("level", list(Level))
async def test_it_is_read_through(level: Level) -> None:
    cluster, _, _ = await started_without_room()
    read = await cluster.get(2, KEY, level=level)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"value"
    listed = await cluster.page(2, KEY, level=level)
    assert isinstance(listed, ListOk)
    assert [entry.key for entry in listed.entries] == [KEY]
    assert isinstance(await cluster.put(2, KEY, b"more"), NoDiskSpace)


async def test_it_is_half_of_a_reading_majority_and_no_half_of_a_writing_one() -> None:
    cluster, node, folder = await started_without_room()
    assert node.health.flags == HealthFlag.READ_ONLY | HealthFlag.STUCK
    cluster.network.cut_off(0)
    for at in (1, 2):
        read = await cluster.get(at, KEY)
        assert isinstance(read, ReadOk)
        assert read.replicas == ("n1", "n2")
    assert isinstance(await cluster.ask(2, Prepare(KEY, cluster.nodes[1].ballots.next_ballot())), Unhealthy)
    assert isinstance(await cluster.put(1, KEY, b"more"), ReplicasUnavailable)
    cluster.network.rejoin(0)
    sequence = folder.commit_sequence
    folder.bytes_free = 1 << 40
    await until(lambda: not node.health.flags)
    assert folder.commit_sequence > sequence
    assert folder.metadata[UNVERIFIED_FROM] == b""
    await asyncio.sleep(A_WHILE_S)
    assert isinstance(await cluster.put(2, KEY, b"more", needed=3), WriteOk)
    await cluster.end(2)
    again = await cluster.begin(2, folder)
    await until(lambda: not again.health.flags)
    assert not again.state_loss.recovery.progress.partitions_done, "nothing was lost"


async def test_it_answers_nothing_before_its_memory_is_known_to_be_whole() -> None:
    cluster = await form_cluster()
    assert isinstance(await cluster.put(0, KEY, b"value", needed=3), WriteOk)
    folder = await cluster.end(2)
    folder.bytes_free = -1
    for node_id in (0, 1):
        cluster.network.cut_off(node_id)
    node = await cluster.begin(2, folder)
    await asyncio.sleep(A_WHILE_S)
    assert node.health.flags & HealthFlag.UNVERIFIED
    assert isinstance(await cluster.ask(2, ReadRecord(KEY, value=True)), Unhealthy)
    cluster.network.rejoin(0)
    await until(lambda: not node.health.flags & HealthFlag.UNVERIFIED)
    assert isinstance(await cluster.ask(2, ReadRecord(KEY, value=True)), RecordReply)
