"""Tests that displaced weak writes are re-proposed (merged), and that merges do not block other requests."""

import asyncio

import pytest

from kvstore.cluster.coordination.driver import OnOutcome
from kvstore.cluster.coordination.weak_writing.displaced_writes import (
    CONCURRENT_MERGES_MAX,
    FAILURES_MAX,
    INTERVAL_S,
    MERGE_TIMEOUT_S,
    stored_size,
)
from kvstore.cluster.model.changes import FORCED_READ_BACK
from kvstore.cluster.model.requests import ReadOk, TimedOut, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, Change, Prepare, ReadRecord
from kvstore.storage.record import Record
from tests.integration.cluster.request_helpers import SubmitCounter
from tests.support.in_process_cluster import MANY_KEYS, Cluster, Delivery, form_cluster

LONGER_THAN_A_MERGE_S = MERGE_TIMEOUT_S + 4


async def store_displaced_write(cluster: Cluster, node_id: int, key: bytes, value: bytes) -> Record:
    """Store a displaced weak write on a node, as if the replica had rejected the write."""
    node = cluster.nodes[node_id]
    ballot = node.ballots.next_ballot()
    record = Record(ballot, ballot, True, value)
    stored = asyncio.Event()
    node.replica.states.store_displaced(key, record, stored.set)
    await stored.wait()
    return record


async def test_displaced_write_is_merged_under_its_original_version_and_then_deleted() -> None:
    cluster = await form_cluster()
    record = await store_displaced_write(cluster, 1, b"key", b"kept")
    await asyncio.sleep(2 * INTERVAL_S)
    read = await cluster.get(0, b"key")
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert (read.record.value, read.record.version) == (b"kept", record.version)
    await asyncio.sleep(INTERVAL_S)
    assert cluster.nodes[1].engine.directory.displaced_writes == {}
    assert len(cluster.nodes[1].displaced_writes) == 0


async def test_merge_that_times_out_in_the_queue_breaks_neither_its_key_nor_other_deadlines() -> None:
    """The merge waits behind a longer write, so its outcome arrives after the merge has given up."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    cluster.network.add_rule(Delivery.SILENT, Prepare, Accept, ReadRecord, source=0)
    writing = asyncio.create_task(cluster.put(0, key, b"slow", timeout_s=LONGER_THAN_A_MERGE_S))
    await asyncio.sleep(0.01)
    await store_displaced_write(cluster, 0, key, b"kept")
    assert not isinstance(await writing, WriteOk)
    cluster.network.heal()
    assert isinstance(await cluster.put(0, key, b"after", timeout_s=2), WriteOk)
    cluster.network.add_rule(Delivery.SILENT)
    assert isinstance(await cluster.get(0, b"other", timeout_s=1), TimedOut)


async def test_silent_primary_delays_only_the_merges_of_its_own_keys() -> None:
    cluster = await form_cluster(4)
    paused = 3
    keys = (b"%d" % number for number in range(8 * CONCURRENT_MERGES_MAX))
    blocked = [key for key in keys if cluster.topology.replicas_of(key)[0] == paused][: 2 * CONCURRENT_MERGES_MAX]
    unaffected = [key for key in MANY_KEYS if paused not in cluster.topology.replicas_of(key)][:5]
    cluster.network.add_rule(Delivery.SILENT, target=paused)
    for key in blocked + unaffected:
        await store_displaced_write(cluster, 0, key, b"kept")
    await asyncio.sleep(2 * MERGE_TIMEOUT_S + 4 * INTERVAL_S)
    for key in unaffected:
        read = await cluster.get(0, key)
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"kept"


async def test_merge_with_an_unknown_outcome_is_retried() -> None:
    """A merge is idempotent, so retrying is safe."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    cluster.network.add_rule(Delivery.SILENT)
    await store_displaced_write(cluster, 1, key, b"kept")
    await asyncio.sleep(MERGE_TIMEOUT_S + INTERVAL_S)
    assert len(cluster.nodes[1].displaced_writes) == 1
    cluster.network.heal()
    await asyncio.sleep(2 * MERGE_TIMEOUT_S)
    assert len(cluster.nodes[1].displaced_writes) == 0
    assert set(cluster.values_on_disk(key)) == {b"kept"}


async def test_merge_whose_submit_raises_is_retried() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[1]
    submit = node.context.submit
    node.context.submit = _failing_submit
    await store_displaced_write(cluster, 1, b"key", b"kept")
    await asyncio.sleep(2 * INTERVAL_S)
    assert len(node.displaced_writes) == 1
    node.context.submit = submit
    await asyncio.sleep(2 * INTERVAL_S)
    assert len(node.displaced_writes) == 0
    assert set(cluster.values_on_disk(b"key")) == {b"kept"}


@pytest.mark.extended
async def test_merges_run_back_to_back_at_the_concurrency_limit() -> None:
    cluster = await form_cluster()
    keys = [b"%d" % number for number in range(4 * CONCURRENT_MERGES_MAX)]
    merges = SubmitCounter(cluster.nodes[1].context)
    await asyncio.gather(*(store_displaced_write(cluster, 1, key, b"kept") for key in keys))
    await asyncio.sleep(3 * INTERVAL_S)
    assert len(cluster.nodes[1].displaced_writes) == 0
    assert all(set(cluster.values_on_disk(key)) == {b"kept"} for key in keys)
    assert merges.max_in_flight == CONCURRENT_MERGES_MAX


async def test_merges_pause_between_attempts_without_a_quorum() -> None:
    cluster = await form_cluster()
    cluster.network.cut_off(0)
    cluster.network.cut_off(2)
    merges = SubmitCounter(cluster.nodes[1].context)
    for key in MANY_KEYS[: 20 * FAILURES_MAX]:
        await store_displaced_write(cluster, 1, key, b"kept")
    merges.started = 0
    await asyncio.sleep(4 * INTERVAL_S)
    assert FAILURES_MAX < merges.started <= 5 * FAILURES_MAX
    assert len(cluster.nodes[1].displaced_writes) == 20 * FAILURES_MAX


async def test_merge_reaches_the_rejecting_replica_even_if_a_majority_has_the_write() -> None:
    """Otherwise the promise that blocked the write would stay on that replica forever."""
    cluster = await form_cluster()
    ballot = cluster.nodes[1].ballots.next_ballot()
    record = Record(ballot, ballot, True, b"value")
    for node_id in (0, 1):
        await cluster.send(node_id, Accept(b"key", record, 0))
    await cluster.send(2, Prepare(b"key", cluster.nodes[2].ballots.next_ballot()))
    stored = asyncio.Event()
    cluster.nodes[1].replica.states.store_displaced(b"key", record, stored.set)
    await stored.wait()
    await asyncio.sleep(2 * INTERVAL_S)
    assert cluster.values_on_disk(b"key") == [b"value"] * 3
    assert cluster.nodes[1].engine.directory.displaced_writes == {}


async def test_write_that_all_replicas_have_displaced_is_repaired_only_by_its_coordinator() -> None:
    cluster = await form_cluster()
    ballot = cluster.nodes[1].ballots.next_ballot()
    record = Record(ballot, ballot, True, b"value")
    nodes = [cluster.nodes[node_id] for node_id in range(3)]
    repairs = [SubmitCounter(node.context, only=FORCED_READ_BACK) for node in nodes]
    for node_id, node in enumerate(nodes):
        await cluster.send(node_id, Accept(b"key", record, 0))
        node.replica.states.store_displaced(b"key", record, lambda: None)
    await asyncio.sleep(3 * INTERVAL_S)
    assert [counter.started for counter in repairs] == [0, 1, 0]
    assert [node.engine.directory.displaced_writes for node in nodes] == [{}] * 3


async def test_oldest_displaced_write_is_tracked_per_partition() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[1]
    added: list[tuple[int, int]] = []
    node.displaced_writes.on_added = lambda *arguments: added.append(arguments)
    partition = node.trees.partition_of(b"key")
    node.context.submit = _failing_submit
    older = await store_displaced_write(cluster, 1, b"key", b"1")
    newer = await store_displaced_write(cluster, 1, b"key", b"2")
    assert node.displaced_writes.oldest_version(partition) == older.version
    assert node.displaced_writes.oldest_version(partition + 1) is None
    assert added == [(partition, older.version), (partition, newer.version)]
    assert (len(node.displaced_writes), node.displaced_writes.size_bytes) == (2, 2 * stored_size(b"key", older))
    node.context.submit = node.coordinator.submit_one
    await asyncio.sleep(2 * INTERVAL_S)
    assert node.displaced_writes.oldest_version(partition) is None
    assert (len(node.displaced_writes), node.displaced_writes.size_bytes) == (0, 0)


def _failing_submit(key: bytes, change: Change, needed: int, deadline_s: float, on_outcome: OnOutcome) -> None:
    raise RuntimeError("broken for a test")
