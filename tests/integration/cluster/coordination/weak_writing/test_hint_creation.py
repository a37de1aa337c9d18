"""Tests when a weak or eventual write stores a hint for a replica that misses the write."""

import asyncio

import pytest

from kvstore.cluster.coordination.weak_writing.hints import REPLY_TIMEOUT_S
from kvstore.cluster.coordination.weak_writing.weak_writes import HINT_AFTER_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import (
    Accept,
)
from kvstore.storage.record import Record
from tests.integration.cluster.coordination.weak_writing.hint_helpers import (
    DELIVERY_WAIT_S,
    KEY,
    ONE_HOUR,
    assert_hinted,
    bring_all_back,
    hints_on_disk,
    non_replica_of,
    promise_far_ahead,
    record_on_disk,
    take_down,
    with_all_replicas_down,
    with_nodes_down,
)
from tests.integration.cluster.request_helpers import reject_as_overloaded
from tests.support.in_process_cluster import DEADLINE_SLACK_S, Delivery, form_cluster

# -- When a hint is stored ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", [Level.WEAK, Level.EVENTUAL])
async def test_replica_that_was_down_receives_the_missed_write_when_it_returns(level: Level) -> None:
    cluster = await with_nodes_down(2)
    written = assert_hinted(await cluster.put(0, KEY, b"value", level=level, needed=2))
    assert (written.acks, written.replicas) == (2, ("n0", "n1"))
    assert hints_on_disk(cluster.nodes[0]) == [(KEY, b"value", (2,), False)]
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(cluster.nodes[2]) is None
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert {record_on_disk(node) for node in cluster.nodes} == {
        Record(written.version, written.version, True, b"value")
    }
    assert hints_on_disk(cluster.nodes[0]) == []
    assert cluster.nodes[0].hints.size_bytes == 0


async def test_deletion_stores_a_hint() -> None:
    cluster = await form_cluster()
    await cluster.put(0, KEY, b"value", level=Level.WEAK, needed=3)
    take_down(cluster, 2)
    assert_hinted(await cluster.put(0, KEY, None, level=Level.WEAK))
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    record = record_on_disk(cluster.nodes[2])
    assert record is not None
    assert record.value is None


@pytest.mark.parametrize("delivery", [Delivery.DELIVERED, Delivery.SILENT])
async def test_no_hint_is_stored_for_a_healthy_or_slow_replica(delivery: Delivery) -> None:
    """The accept is in flight, and anti-entropy covers the case that it is lost."""
    cluster = await form_cluster()
    cluster.network.add_rule(delivery, Accept, target=2)
    for level in (Level.WEAK, Level.EVENTUAL, Level.STRONG):
        written = await cluster.put(0, KEY, b"value", level=level)
        assert isinstance(written, WriteOk)
        assert not written.hinted
    assert hints_on_disk(cluster.nodes[0]) == []


@pytest.mark.parametrize("delivery", [Delivery.LOST, Delivery.UNSENT])
async def test_hint_is_stored_for_a_live_replica_with_a_broken_link(delivery: Delivery) -> None:
    cluster = await form_cluster()
    cluster.network.add_rule(delivery, Accept, target=2)
    assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    assert hints_on_disk(cluster.nodes[0]) == [(KEY, b"value", (2,), False)]


async def test_hint_is_stored_for_a_live_replica_with_a_full_disk() -> None:
    cluster = await form_cluster()
    cluster.nodes[2].engine.directory.bytes_free = 0
    await asyncio.sleep(2)
    assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    assert hints_on_disk(cluster.nodes[0]) == [(KEY, b"value", (2,), False)]
    cluster.nodes[2].engine.directory.bytes_free = 1 << 40
    await asyncio.sleep(2 + DELIVERY_WAIT_S)
    assert cluster.values_on_disk(KEY) == [b"value"] * 3


async def test_hint_is_on_disk_before_the_write_is_acknowledged() -> None:
    cluster = await form_cluster()
    non_replica = cluster.nodes[0]
    await cluster.put(0, b"another", b"x", level=Level.WEAK)  # This stores the clock ceiling.
    take_down(cluster, 2)
    non_replica.disk_ready.clear()
    writing = asyncio.create_task(cluster.put(0, KEY, b"value", level=Level.WEAK))
    await asyncio.sleep(1)
    assert record_on_disk(cluster.nodes[1]) is not None, "enough replicas have the write"
    assert not writing.done()
    non_replica.disk_ready.set()
    assert_hinted(await writing)
    assert hints_on_disk(non_replica) == [(KEY, b"value", (2,), False)]


async def test_write_with_enough_acks_succeeds_unhinted_if_the_hint_misses_the_deadline() -> None:
    cluster = await form_cluster()
    await cluster.put(0, b"another", b"x", level=Level.WEAK)
    take_down(cluster, 2)
    cluster.nodes[0].disk_ready.clear()
    written = await cluster.put(0, KEY, b"value", level=Level.WEAK, timeout_s=1)
    assert isinstance(written, WriteOk)
    assert (written.replicas, written.hinted) == (("n1",), False)
    cluster.nodes[0].disk_ready.set()


@pytest.mark.parametrize("level", [Level.WEAK, Level.EVENTUAL])
async def test_write_that_is_not_applied_stores_no_hint(level: Level) -> None:
    cluster = await with_nodes_down(1, 2)
    refused = await cluster.put(0, KEY, b"value", level=level, needed=2)
    assert isinstance(refused, ReplicasUnavailable)
    bring_all_back(cluster)
    cluster.network.add_rule(Delivery.UNSENT, Accept)
    refused = await cluster.put(0, KEY, b"value", level=level, needed=3, timeout_s=1)
    assert isinstance(refused, ReplicasUnavailable | Unknown)
    assert [hints_on_disk(node) for node in cluster.nodes] == [[], [], []]


async def test_weak_write_with_too_few_acks_stores_no_hint() -> None:
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.LOST, Accept, target=2)
    unknown = await cluster.put(0, KEY, b"value", level=Level.WEAK, needed=3, timeout_s=1)
    assert isinstance(unknown, Unknown)
    assert hints_on_disk(cluster.nodes[0]) == []


# -- Only-copy hints ---------------------------------------------------------------------------------------------------


async def test_eventual_write_succeeds_with_all_replicas_down() -> None:
    cluster, key, non_replica = await with_all_replicas_down()
    replica_ids = cluster.topology.replicas_of(key)
    written = assert_hinted(await cluster.put(non_replica.node_id, key, b"value", level=Level.EVENTUAL))
    assert (written.acks, written.replicas) == (1, (f"n{non_replica.node_id}",))
    assert hints_on_disk(non_replica) == [(key, b"value", replica_ids, True)]
    assert non_replica.hints.only_copy_count == 1
    directory = await cluster.kill(non_replica.node_id)
    non_replica = await cluster.start_node(non_replica.node_id, directory)
    assert hints_on_disk(non_replica) == [(key, b"value", replica_ids, True)]
    assert non_replica.hints.only_copy_count == 1
    bring_all_back(cluster)
    await asyncio.sleep(2 * DELIVERY_WAIT_S)
    assert [record_on_disk(cluster.nodes[node_id], key) for node_id in replica_ids] == [
        Record(written.version, written.version, True, b"value")
    ] * 3
    read = await cluster.get(replica_ids[0], key)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert (read.record.value, read.record.version) == (b"value", written.version)
    assert hints_on_disk(non_replica) == []


@pytest.mark.parametrize(("level", "needed"), [(Level.WEAK, 1), (Level.EVENTUAL, 2)])
async def test_weak_write_or_eventual_write_with_two_acks_fails_with_all_replicas_down(
    level: Level, needed: int
) -> None:
    cluster, key, non_replica = await with_all_replicas_down()
    refused = await cluster.put(non_replica.node_id, key, b"value", level=level, needed=needed)
    assert isinstance(refused, ReplicasUnavailable)
    assert hints_on_disk(non_replica) == []


@pytest.mark.parametrize("timeout_s", [5.0, 0.5])
async def test_eventual_write_stores_a_hint_soon_when_all_replicas_are_silent(timeout_s: float) -> None:
    cluster = await form_cluster(5)
    await asyncio.sleep(1)
    non_replica = cluster.nodes[non_replica_of(cluster, KEY)]
    cluster.network.add_rule(Delivery.SILENT, Accept)
    began_s = asyncio.get_running_loop().time()
    assert_hinted(await cluster.put(non_replica.node_id, KEY, b"value", level=Level.EVENTUAL, timeout_s=timeout_s))
    assert asyncio.get_running_loop().time() - began_s < min(HINT_AFTER_S, timeout_s / 2) + 2 * DEADLINE_SLACK_S
    assert hints_on_disk(non_replica) == [(KEY, b"value", cluster.topology.replicas_of(KEY), True)]
    bring_all_back(cluster)
    await asyncio.sleep(REPLY_TIMEOUT_S + DELIVERY_WAIT_S)
    assert [record_on_disk(node) is not None for node in cluster.nodes].count(True) == 3


async def test_late_accept_and_its_hint_are_the_same_write() -> None:
    """The replicas accept the write, and later receive its hint with the same ballot and version."""
    cluster = await form_cluster(5)
    await asyncio.sleep(1)
    replica_ids = cluster.topology.replicas_of(KEY)
    non_replica = cluster.nodes[non_replica_of(cluster, KEY)]
    cluster.network.add_rule(Delivery.REPLY_LOST, Accept, reply_delay_s=2 * HINT_AFTER_S)
    written = assert_hinted(await cluster.put(non_replica.node_id, KEY, b"value", level=Level.EVENTUAL))
    assert {record_on_disk(cluster.nodes[node_id]) for node_id in replica_ids} == {
        Record(written.version, written.version, True, b"value")
    }
    bring_all_back(cluster)
    await asyncio.sleep(2 * DELIVERY_WAIT_S)
    assert {record_on_disk(cluster.nodes[node_id]) for node_id in replica_ids} == {
        Record(written.version, written.version, True, b"value")
    }
    assert hints_on_disk(non_replica) == []


@pytest.mark.parametrize("flag", [HealthFlag.RECOVERING, HealthFlag.UNVERIFIED])
async def test_node_that_cannot_vote_stores_an_eventual_write_as_a_hint(flag: HealthFlag) -> None:
    """The node's own replica is one of the hint's targets."""
    cluster = await form_cluster()
    await asyncio.sleep(1)
    node = cluster.nodes[0]
    take_down(cluster, 1, 2)
    node.health.set_flag(flag, "for a test")
    node.health.recovering.update(range(cluster.topology.partitions))
    assert_hinted(await cluster.put(0, KEY, b"value", level=Level.EVENTUAL))
    assert record_on_disk(node) is None
    node.health.clear_flag(flag)
    node.health.recovering.clear()
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(node) is not None
    assert node.hints.only_copy_count == 0
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert cluster.values_on_disk(KEY) == [b"value"] * 3


async def test_only_copy_hint_on_a_stalled_disk_is_unknown_at_the_deadline() -> None:
    cluster, key, non_replica = await with_all_replicas_down()
    assert_hinted(
        await cluster.put(non_replica.node_id, key, b"before", level=Level.EVENTUAL)
    )  # This stores the clock ceiling.
    non_replica.disk_ready.clear()
    unknown = await cluster.put(non_replica.node_id, key, b"value", level=Level.EVENTUAL, timeout_s=0.5)
    non_replica.disk_ready.set()
    assert isinstance(unknown, Unknown)
    assert unknown.version is not None
    await asyncio.sleep(1)
    assert [value for _, value, *_ in hints_on_disk(non_replica)] == [b"before", b"value"]


async def test_only_copy_hint_is_not_stored_before_the_clock_ceiling_is_on_disk() -> None:
    """A ballot above the ceiling on disk could be issued again after a crash."""
    cluster, key, non_replica = await with_all_replicas_down()
    await asyncio.sleep(10)  # The clock passes the ceiling on disk.
    non_replica.disk_ready.clear()
    refused = await cluster.put(non_replica.node_id, key, b"ghost", level=Level.EVENTUAL, timeout_s=0.5)
    non_replica.disk_ready.set()
    assert isinstance(refused, ReplicasUnavailable)
    await asyncio.sleep(1)
    assert hints_on_disk(non_replica) == []


async def test_rejected_write_that_cannot_be_merged_is_stored_as_displaced_and_succeeds() -> None:
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    non_replica = cluster.nodes[3]
    await promise_far_ahead(cluster, key)
    submit = non_replica.context.submit
    non_replica.context.submit = reject_as_overloaded
    assert_hinted(await cluster.put(3, key, b"weak", level=Level.WEAK, timeout_s=1))
    await promise_far_ahead(cluster, key)
    written = assert_hinted(await cluster.put(3, key, b"eventual", level=Level.EVENTUAL))
    assert (written.acks, written.deferred, written.unreplicated) == (1, True, False)
    assert {record.value for record in non_replica.engine.directory.displaced_writes.values()} == {b"eventual"}
    assert hints_on_disk(non_replica) == []
    non_replica.context.submit = submit
    await asyncio.sleep(DELIVERY_WAIT_S)
    read = await cluster.get(0, key)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert (read.record.value, read.record.version) == (b"eventual", written.version)
    assert non_replica.engine.directory.displaced_writes == {}


async def test_eventual_write_that_may_be_hidden_by_a_future_record_is_unknown() -> None:
    """One replica may hold the write, so it cannot be retried under a higher ballot. Under its own ballot, no read
    would ever return it.
    """
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    first, *others = cluster.topology.replicas_of(key)
    ballot = cluster.nodes[first].ballots.next_ballot() + ONE_HOUR
    for node_id in others:
        await cluster.send(node_id, Accept(key, Record(ballot, ballot, True, b"afar"), 0))
    cluster.network.add_rule(Delivery.LOST, Accept, source=3, target=first)
    outcome = await cluster.put(3, key, b"value", level=Level.EVENTUAL)
    assert isinstance(outcome, Unknown)
    assert hints_on_disk(cluster.nodes[3]) == []
