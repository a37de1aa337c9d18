"""Tests the purge of several partitions together, and what runs beside it: anti-entropy, listings and reclaiming."""

import asyncio

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListRequest
from kvstore.cluster.monitors.disk import DELAYS_MAX, SPARE_SHARE
from kvstore.cluster.protocol.messages.repair import CompareEntries, CompareLeaves
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, ReadRecord
from kvstore.cluster.repair.anti_entropy.comparison import RECHECK_DELAY_S
from kvstore.cluster.repair.anti_entropy.peer_session import PeerSession
from kvstore.cluster.repair.anti_entropy.stats import ComparisonCounters
from kvstore.cluster.repair.tombstone_gc import collector
from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S
from kvstore.cluster.repair.tombstone_gc.participant import RECLAIM_DELAY_S
from kvstore.cluster.replica import purging
from kvstore.cluster.replica.hash_trees import digest
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageError
from kvstore.storage.record import Record
from tests.support.in_process_cluster import Delivery, form_cluster, until

pytestmark = pytest.mark.usefixtures("slow_background_checks")
KEYS = [b"key-%02d" % number for number in range(40)]


@pytest.fixture(autouse=True)
def only_manual_gc_passes(monkeypatch):
    monkeypatch.setattr(collector, "PASS_INTERVAL_S", 1e6)


async def accept(cluster, node_ids, keys, value):
    ballot = cluster.nodes[0].ballots.next_ballot()
    for node_id in node_ids:
        record = Record(ballot, ballot, False, value)
        await asyncio.gather(*(cluster.send(node_id, Accept(key, record, NONE)) for key in keys))
    return ballot


def keys_on_disk(node):
    return sorted(node.engine.directory.states)


def record_drops(node, monkeypatch):
    """Return a list that receives the deleted keys of each of the node's transactions that deletes any."""
    transactions = []
    write = node.engine.write

    async def recording(batch):
        if batch.drop:
            transactions.append(sorted(batch.drop))
        await write(batch)

    monkeypatch.setattr(node.engine, "write", recording)
    return transactions


async def test_partitions_of_one_pass_are_deleted_together_in_key_order(monkeypatch):
    monkeypatch.setattr(purging, "PURGE_KEYS", 16)
    cluster = await form_cluster(1, replicas=1, partitions=4)
    await accept(cluster, [0], KEYS, None)
    await asyncio.sleep(PURGE_AFTER_S + 1)
    transactions = record_drops(cluster.nodes[0], monkeypatch)
    await cluster.nodes[0].tombstone_gc.run_pass()
    assert transactions == [KEYS[:16], KEYS[16:32], KEYS[32:]]


async def test_key_that_is_read_while_its_row_is_deleted_does_not_return_to_the_cache(monkeypatch):
    cluster = await form_cluster(1, replicas=1, partitions=1)
    node = cluster.nodes[0]
    ballot = await accept(cluster, [0], KEYS, None)
    write = node.engine.write
    replies = []

    async def read_before_deleting(batch):
        if batch.drop:
            node.replica.handle(ReadRecord(KEYS[0], value=True), lambda _, reply: replies.append(reply.record), 0)
            await asyncio.sleep(0.1)
            replies.append("deleted")
        await write(batch)

    monkeypatch.setattr(node.engine, "write", read_before_deleting)
    await node.replica.partitions.purge(0, ballot, 0)
    assert replies == ["deleted", None]
    assert node.replica.peek(KEYS[0]).watermark == ballot


async def test_purge_leaves_a_row_that_a_recovery_is_reading(monkeypatch):
    cluster = await form_cluster(1, replicas=1, partitions=1)
    node = cluster.nodes[0]
    ballot = await accept(cluster, [0], KEYS, None)
    node.replica.states.cache.remove(KEYS[0])
    load = node.engine.load
    purge = asyncio.create_task(node.replica.partitions.purge(0, ballot, 0))

    async def load_until_purged(keys):
        found = await load(keys)
        await purge
        return found

    monkeypatch.setattr(node.engine, "load", load_until_purged)
    await asyncio.sleep(0)
    await node.commits.wait(await node.replica.restorer.restore({KEYS[0]: None}, node.ballots.next_ballot()))
    assert (keys_on_disk(node), node.trees.root(0)) == (KEYS[:1], digest(KEYS[0], ballot))


async def test_partition_whose_replicas_differ_does_not_block_the_rest_of_its_group():
    cluster = await form_cluster(partitions=12)
    leader = cluster.nodes[0]
    led = [key for key in KEYS if cluster.topology.replicas_of(key)[0] == 0]
    blocked = leader.trees.partition_of(led[0])
    await accept(cluster, range(3), led, None)
    await accept(cluster, [2], led[:1], b"on one replica")
    await asyncio.sleep(PURGE_AFTER_S + 1)
    await leader.tombstone_gc.run_pass()
    kept = [key for key in led if leader.trees.partition_of(key) == blocked]
    assert kept != led
    assert [keys_on_disk(node) for node in cluster.nodes] == [kept] * 3
    assert list(leader.tombstone_gc.blocked_by) == [blocked]


async def test_read_error_in_one_partition_does_not_fail_the_rest_of_its_group(monkeypatch):
    cluster = await form_cluster(1, replicas=1, partitions=2)
    node = cluster.nodes[0]
    ballot = await accept(cluster, [0], KEYS, None)
    purgeable = node.engine.purgeable

    async def failing_in_partition_0(hash_ranges, *arguments):
        if any(start == 0 for start, _ in hash_ranges):
            raise StorageError("Disk error")
        return await purgeable(hash_ranges, *arguments)

    monkeypatch.setattr(node.engine, "purgeable", failing_in_partition_0)
    purges = (node.replica.partitions.purge(partition, ballot, 0) for partition in range(2))
    failure, _ = await asyncio.gather(*purges, return_exceptions=True)
    assert isinstance(failure, StorageError)
    assert keys_on_disk(node) == [key for key in KEYS if node.trees.partition_of(key) == 0]
    assert node.watermarks.gc_watermarks == {1: ballot}


async def test_anti_entropy_lists_no_rows_because_one_replica_purges_more_slowly(monkeypatch):
    monkeypatch.setattr(purging, "PURGE_KEYS", 1)
    cluster = await form_cluster(2, replicas=2, partitions=1, anti_entropy_interval_s=0.5)
    ballot = await accept(cluster, range(2), KEYS, None)
    await asyncio.sleep(2)
    requests = []
    for request_type in (CompareLeaves, CompareEntries):
        cluster.network.add_rule(
            Delivery.DELIVERED, request_type, on_match=lambda kind=request_type: requests.append(kind)
        )
    write = cluster.nodes[1].engine.write

    async def slow_write(batch):
        await asyncio.sleep(0.05)
        await write(batch)

    monkeypatch.setattr(cluster.nodes[1].engine, "write", slow_write)
    await asyncio.gather(*(node.replica.partitions.purge(0, ballot, 0) for node in cluster.nodes))
    await asyncio.sleep(2)
    assert set(requests) == {CompareLeaves}


async def test_anti_entropy_lists_no_rows_if_a_long_purge_begins_between_two_checks(monkeypatch):
    monkeypatch.setattr(purging, "PURGE_KEYS", 1)
    cluster = await form_cluster(2, replicas=2, partitions=1)
    ballot = await accept(cluster, range(2), KEYS, None)
    await accept(cluster, [0], [b"in flight"], b"value")
    write = cluster.nodes[1].engine.write

    async def slow_write(batch):
        await asyncio.sleep(0.1)
        await write(batch)

    monkeypatch.setattr(cluster.nodes[1].engine, "write", slow_write)
    gc = cluster.nodes[0].tombstone_gc
    session = PeerSession(gc._services, 1, ComparisonCounters())
    comparing = asyncio.create_task(gc._comparer.find_differences(session, [0]))
    await asyncio.sleep(RECHECK_DELAY_S / 2)
    await cluster.nodes[1].replica.partitions.purge(0, ballot, 0)
    found = await comparing
    assert (found.differences, found.incomplete) == ([], {0})


async def test_weak_listing_sees_a_late_delete_below_the_gc_watermark():
    """Blocks leave out tombstones below the watermark, but this one is not on all replicas."""
    cluster = await form_cluster(partitions=1)
    await accept(cluster, range(3), [b"key"], b"value")
    late = cluster.nodes[0].ballots.next_ballot()
    watermark = cluster.nodes[0].ballots.next_ballot()
    for node in cluster.nodes:
        await node.replica.partitions.purge(0, watermark, 0)
    for node_id in (0, 1):
        assert isinstance(await cluster.send(node_id, Accept(b"key", Record(late, late, False, None), NONE)), Accepted)
    page = await cluster.nodes[2].lister.page(ListRequest(b"", None, 10, True, Level.WEAK, 2, 5.0))
    assert page.entries == []


async def test_strong_listing_sees_the_renewal_of_an_expired_value_below_the_gc_watermark():
    cluster = await form_cluster(partitions=1)
    ballots = cluster.nodes[0].ballots
    old, watermark, new = ballots.next_ballots(3)
    expiring = Record(old, old, False, b"old", "", ballots.now_ms() + 1_000)
    for node_id, node in enumerate(cluster.nodes):
        await asyncio.gather(*(cluster.send(node_id, Accept(key, expiring, NONE)) for key in KEYS))
        await node.replica.partitions.purge(0, watermark, 0)
    await cluster.send(2, Accept(KEYS[-1], Record(new, new, False, b"renewed"), NONE))
    await asyncio.sleep(2)
    page = await cluster.page(0, b"")
    cluster.network.cut_off(1)
    read = await cluster.get(2, KEYS[-1])
    assert [row.value for row in page.entries] == ([read.record.value] if read.record and read.record.value else [])


async def test_disk_space_is_returned_when_purges_pause_or_have_gone_on_for_long(monkeypatch):
    cluster = await form_cluster(1, replicas=1, partitions=1)
    node = cluster.nodes[0]
    node.tombstone_gc._purge_after_s = 1
    reclaims = []

    async def reclaim(_, spare_share):
        reclaims.append(spare_share)
        return 0

    async def purge_for(seconds):
        for _ in range(int(seconds / 10)):
            await accept(cluster, [0], [b"key"], None)
            await asyncio.sleep(10)
            await node.tombstone_gc.run_pass()

    monkeypatch.setattr(node.engine, "reclaim", reclaim)
    await purge_for((DELAYS_MAX - 1) * RECLAIM_DELAY_S)
    assert not reclaims
    await purge_for(2 * RECLAIM_DELAY_S)
    assert reclaims == [SPARE_SHARE]
    await until(lambda: reclaims == [SPARE_SHARE, 0], timeout_s=2 * RECLAIM_DELAY_S + 1)
