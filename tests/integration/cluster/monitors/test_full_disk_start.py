"""Tests a node that starts with no disk space for a single commit. The node cannot vote, but it serves reads."""

import asyncio

import pytest

from kvstore.cluster.membership.directory_state import UNVERIFIED_FROM
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOk, NoDiskSpace, ReadOk, ReplicasUnavailable, WriteOk
from kvstore.cluster.protocol.messages.replication import Prepare, ReadRecord, RecordReply, Unhealthy
from tests.support.in_process_cluster import Cluster, Node, form_cluster, until
from tests.support.memory_engine import MemoryDirectory

KEY = b"key"
WAIT_S = 3.0


async def start_with_full_disk() -> tuple[Cluster, Node, MemoryDirectory]:
    """Restart node 2 on its data directory with no free disk space."""
    cluster = await form_cluster()
    assert isinstance(await cluster.put(0, KEY, b"value", needed=3), WriteOk)
    directory = await cluster.kill(2)
    directory.bytes_free = -1
    node = await cluster.start_node(2, directory)
    await asyncio.sleep(WAIT_S)
    assert node.commits.blocked_by is not None
    return cluster, node, directory


@pytest.mark.parametrize("level", list(Level))
async def test_node_started_with_a_full_disk_serves_reads_and_rejects_writes(level: Level) -> None:
    cluster, _, _ = await start_with_full_disk()
    read = await cluster.get(2, KEY, level=level)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"value"
    listed = await cluster.page(2, KEY, level=level)
    assert isinstance(listed, ListOk)
    assert [entry.key for entry in listed.entries] == [KEY]
    assert isinstance(await cluster.put(2, KEY, b"more"), NoDiskSpace)


async def test_node_started_with_a_full_disk_counts_for_read_quorums_only() -> None:
    cluster, node, directory = await start_with_full_disk()
    assert node.health.flags == HealthFlag.READ_ONLY | HealthFlag.STUCK
    cluster.network.cut_off(0)
    for via in (1, 2):
        read = await cluster.get(via, KEY)
        assert isinstance(read, ReadOk)
        assert read.replicas == ("n1", "n2")
    assert isinstance(await cluster.send(2, Prepare(KEY, cluster.nodes[1].ballots.next_ballot())), Unhealthy)
    assert isinstance(await cluster.put(1, KEY, b"more"), ReplicasUnavailable)
    cluster.network.rejoin(0)
    sequence = directory.commit_sequence
    directory.bytes_free = 1 << 40
    await until(lambda: not node.health.flags)
    assert directory.commit_sequence > sequence
    assert directory.metadata[UNVERIFIED_FROM] == b""
    await asyncio.sleep(WAIT_S)
    assert isinstance(await cluster.put(2, KEY, b"more", needed=3), WriteOk)
    await cluster.kill(2)
    again = await cluster.start_node(2, directory)
    await until(lambda: not again.health.flags)
    assert not again.state_loss.recovery.progress.partitions_done, "the node must not need recovery"


async def test_node_started_with_a_full_disk_serves_nothing_until_its_startup_check_passes() -> None:
    cluster = await form_cluster()
    assert isinstance(await cluster.put(0, KEY, b"value", needed=3), WriteOk)
    directory = await cluster.kill(2)
    directory.bytes_free = -1
    for node_id in (0, 1):
        cluster.network.cut_off(node_id)
    node = await cluster.start_node(2, directory)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags & HealthFlag.UNVERIFIED
    assert isinstance(await cluster.send(2, ReadRecord(KEY, value=True)), Unhealthy)
    cluster.network.rejoin(0)
    await until(lambda: not node.health.flags & HealthFlag.UNVERIFIED)
    assert isinstance(await cluster.send(2, ReadRecord(KEY, value=True)), RecordReply)
