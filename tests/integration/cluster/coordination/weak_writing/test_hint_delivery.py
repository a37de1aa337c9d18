"""Tests how hints are delivered to a replica that returns, and how their total size is limited."""

import asyncio

import pytest

from kvstore.cluster.coordination.weak_writing import hints as hints_module
from kvstore.cluster.coordination.weak_writing.displaced_writes import stored_size
from kvstore.cluster.coordination.weak_writing.hints import EXPIRED_KEPT_MS, IN_FLIGHT, RATE_PER_S, REPLY_TIMEOUT_S
from kvstore.cluster.coordination.weak_writing.outages import POLL_S
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Prepare,
    Promised,
)
from kvstore.cluster.runtime.sweeps import PAUSE_S
from kvstore.storage.record import Record
from tests.integration.cluster.coordination.weak_writing.hint_helpers import (
    DELIVERY_WAIT_S,
    KEY,
    ONE_HOUR,
    AcceptRecorder,
    assert_hinted,
    bring_all_back,
    hints_on_disk,
    promise_far_ahead,
    record_on_disk,
    take_down,
    with_all_replicas_down,
    with_nodes_down,
)
from tests.integration.cluster.request_helpers import reject_as_overloaded
from tests.support.in_process_cluster import MANY_KEYS, Cluster, Delivery, Node, form_cluster, until

# -- Delivery ----------------------------------------------------------------------------------------------------------


async def test_hints_are_delivered_in_the_order_in_which_they_were_stored() -> None:
    cluster = await with_nodes_down(2)
    keys = [b"b", b"a", KEY, b"a", b"c", KEY]
    expected = [(key, b"%d" % number) for number, key in enumerate(keys)]
    for key, value in expected:
        assert_hinted(await cluster.put(0, key, value, level=Level.WEAK))
    accepts = AcceptRecorder(cluster.nodes[2])
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert accepts.seen == expected
    assert [record_on_disk(cluster.nodes[2], key).value for key in (b"a", b"b", b"c", KEY)] == [b"3", b"0", b"4", b"5"]  # type: ignore[union-attr]
    assert hints_on_disk(cluster.nodes[0]) == []


async def test_hints_and_their_numbering_survive_a_restart() -> None:
    cluster = await with_nodes_down(2)
    for number in range(3):
        assert_hinted(await cluster.put(0, KEY, b"%d" % number, level=Level.WEAK))
    before = set(cluster.nodes[0].engine.directory.hints)
    holder = await cluster.start_node(0, await cluster.kill(0))
    take_down(cluster, 2)
    await asyncio.sleep(2)
    assert (len(holder.hints), holder.hints.counts_by_target()) == (3, {2: 3})
    assert_hinted(await cluster.put(0, KEY, b"last", level=Level.WEAK))
    assert max(holder.engine.directory.hints) > max(before)
    accepts = AcceptRecorder(cluster.nodes[2])
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert [value for _, value in accepts.seen] == [b"0", b"1", b"2", b"last"]
    assert cluster.values_on_disk(KEY) == [b"last"] * 3
    assert hints_on_disk(holder) == []


@pytest.mark.extended
async def test_hint_delivery_is_throttled() -> None:
    """A node that returns after a long outage must not be flooded."""
    count = 3 * IN_FLIGHT
    cluster = await with_nodes_down(2)
    for number in range(count):
        assert_hinted(await cluster.put(0, b"many/%d" % number, b"x", level=Level.WEAK))
    accepts = AcceptRecorder(cluster.nodes[2])
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S + count / RATE_PER_S)
    assert len(accepts.seen) == count
    assert accepts.max_in_flight == IN_FLIGHT
    assert accepts.at_s[-1] - accepts.at_s[0] >= (count - IN_FLIGHT) / RATE_PER_S
    assert hints_on_disk(cluster.nodes[0]) == []


async def test_silent_target_does_not_delay_delivery_to_other_targets() -> None:
    cluster, key, non_replica = await with_all_replicas_down()
    silent, *others = cluster.topology.replicas_of(key)
    assert_hinted(await cluster.put(non_replica.node_id, key, b"value", level=Level.EVENTUAL))
    bring_all_back(cluster)
    cluster.network.add_rule(Delivery.SILENT, Accept, target=silent)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert [record_on_disk(cluster.nodes[node_id], key) is not None for node_id in (silent, *others)] == [
        False,
        True,
        True,
    ]
    assert non_replica.hints.only_copy_count == 0
    bring_all_back(cluster)
    await asyncio.sleep(REPLY_TIMEOUT_S + DELIVERY_WAIT_S)
    assert record_on_disk(cluster.nodes[silent], key) is not None
    assert hints_on_disk(non_replica) == []


async def test_delivery_from_before_an_outage_does_not_delay_the_next_one() -> None:
    cluster = await with_nodes_down(2)
    assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    bring_all_back(cluster)
    cluster.network.add_rule(Delivery.SILENT, Accept, target=2)
    await asyncio.sleep(1)
    take_down(cluster, 2)
    await asyncio.sleep(1)
    bring_all_back(cluster)
    await asyncio.sleep(1.5 * POLL_S)
    assert record_on_disk(cluster.nodes[2]) is not None


@pytest.mark.parametrize("delivery", [Delivery.LOST, Delivery.REPLY_LOST, Delivery.UNSENT])
async def test_hint_without_a_reply_is_retried(delivery: Delivery) -> None:
    cluster = await with_nodes_down(2)
    for value in (b"1", b"2"):
        assert_hinted(await cluster.put(0, KEY, value, level=Level.WEAK))
    bring_all_back(cluster)
    cluster.network.add_rule(delivery, Accept, target=2)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert len(hints_on_disk(cluster.nodes[0])) == 2
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert cluster.values_on_disk(KEY) == [b"2"] * 3
    assert hints_on_disk(cluster.nodes[0]) == []


async def test_hint_that_the_target_rejects_for_now_does_not_block_other_hints() -> None:
    cluster = await with_nodes_down(2)
    for key in (KEY, b"other"):
        assert_hinted(await cluster.put(0, key, b"value", level=Level.WEAK))
    target = cluster.nodes[2]
    accepts = AcceptRecorder(target, rejected_keys={KEY})
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert (record_on_disk(target), record_on_disk(target, b"other") is not None) == (None, True)
    assert [key for key, *_ in hints_on_disk(cluster.nodes[0])] == [KEY]
    accepts.rejected_keys.clear()
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(target) is not None
    assert hints_on_disk(cluster.nodes[0]) == []


@pytest.mark.parametrize("found", ["at the start", "while replaying"])
async def test_corrupt_hint_is_dropped_and_does_not_block_other_hints(found: str) -> None:
    cluster = await with_nodes_down(2)
    holder = cluster.nodes[0]
    for key in (b"1", b"2", b"3"):
        assert_hinted(await cluster.put(0, key, b"value", level=Level.WEAK))
    corrupt = sorted(holder.engine.directory.hints)[1]
    holder.engine.directory.corrupt_hints[corrupt] = "its checksum is wrong"
    if found == "at the start":
        holder = await cluster.start_node(0, await cluster.kill(0))
        assert len(holder.hints) == 2
    bring_all_back(cluster)
    await asyncio.sleep(2 * DELIVERY_WAIT_S)
    assert [record_on_disk(cluster.nodes[2], key) is not None for key in (b"1", b"2", b"3")] == [True, False, True]
    assert hints_on_disk(holder) == []
    assert (holder.hints.size_bytes, holder.hints.counts_by_target()) == (0, {})


async def test_hint_superseded_by_a_newer_weak_write_is_dropped() -> None:
    cluster = await with_nodes_down(2)
    assert_hinted(await cluster.put(0, KEY, b"older", level=Level.WEAK))
    bring_all_back(cluster)
    ballot = cluster.nodes[1].ballots.next_ballot()
    await cluster.send(2, Accept(KEY, Record(ballot, ballot, True, b"newer"), 0))
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert cluster.values_on_disk(KEY)[2] == b"newer"
    assert hints_on_disk(cluster.nodes[0]) == []
    assert cluster.nodes[0].engine.directory.displaced_writes == {}
    assert len(cluster.nodes[0].displaced_writes) == 0


async def test_hint_rejected_by_a_promise_is_merged() -> None:
    cluster = await with_nodes_down(2)
    await cluster.send(2, Prepare(KEY, cluster.nodes[2].ballots.next_ballot() + ONE_HOUR))
    written = assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    bring_all_back(cluster)
    await asyncio.sleep(2 * DELIVERY_WAIT_S)
    read = await cluster.get(2, KEY)
    assert isinstance(read, ReadOk)
    record = record_on_disk(cluster.nodes[2])
    assert record is not None
    assert (record.value, record.version) == (b"value", written.version)
    assert record.ballot > written.version + ONE_HOUR / 2, "the accept must not bypass the promise"
    assert hints_on_disk(cluster.nodes[0]) == []
    assert cluster.nodes[0].engine.directory.displaced_writes == {}


async def test_hint_yields_to_an_active_strong_proposer() -> None:
    """The hint's ballot is above the promise, but accepting it would make the outcome of the strong write unknown."""
    cluster = await with_nodes_down(2)
    holder = cluster.nodes[0]
    target = cluster.nodes[2]
    promised = holder.ballots.next_ballot()
    assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    assert isinstance(await cluster.send(2, Prepare(KEY, promised)), Promised)
    holder.context.submit = reject_as_overloaded
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(target) is None
    assert len(holder.engine.directory.displaced_writes) == 1


async def test_hint_reaches_a_target_that_returns_before_the_hint_is_committed() -> None:
    cluster = await form_cluster()
    holder = cluster.nodes[0]
    await cluster.put(0, b"another", b"x", level=Level.WEAK)  # This stores the clock ceiling.
    cluster.network.add_rule(Delivery.LOST, Accept, target=2)
    holder.disk_ready.clear()
    writing = asyncio.create_task(cluster.put(0, KEY, b"value", level=Level.WEAK))
    await asyncio.sleep(1)
    assert len(holder.hints) == 1
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    holder.disk_ready.set()
    assert_hinted(await writing)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(cluster.nodes[2]) is not None
    assert hints_on_disk(holder) == []


async def test_rejected_hint_is_deleted_only_after_it_is_stored_as_displaced() -> None:
    """Tombstone GC must see the write at all times, and a crash between the two steps must not lose it."""
    cluster = await with_nodes_down(2)
    holder = cluster.nodes[0]
    partition = holder.trees.partition_of(KEY)
    await cluster.send(2, Prepare(KEY, cluster.nodes[2].ballots.next_ballot() + ONE_HOUR))
    written = assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    holder.context.submit = reject_as_overloaded
    holder.disk_ready.clear()
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert (holder.hints.oldest_version(partition), holder.displaced_writes.oldest_version(partition)) == (
        written.version,
        None,
    )
    holder.disk_ready.set()
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert (holder.hints.oldest_version(partition), holder.displaced_writes.oldest_version(partition)) == (
        None,
        written.version,
    )
    assert list(holder.engine.directory.displaced_writes) == [(KEY, written.version)]


async def test_hint_below_the_gc_watermark_is_dropped() -> None:
    """The key was deleted and purged after the hinted write, and must not reappear."""
    cluster = await with_nodes_down(2)
    holder = cluster.nodes[0]
    target = cluster.nodes[2]
    assert_hinted(await cluster.put(0, KEY, b"value", level=Level.WEAK))
    watermark = target.ballots.next_ballot() + ONE_HOUR
    _, ticket = await target.replica.partitions.purge(target.trees.partition_of(KEY), watermark, 0)
    await target.commits.wait(ticket)
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(target) is None
    assert hints_on_disk(holder) == []
    assert len(holder.displaced_writes) == 0


async def test_hint_stops_being_the_only_copy_once_a_replica_has_it() -> None:
    cluster, key, non_replica = await with_all_replicas_down()
    first, *others = cluster.topology.replicas_of(key)
    assert_hinted(await cluster.put(non_replica.node_id, key, b"value", level=Level.EVENTUAL))
    cluster.network.heal()
    take_down(cluster, *others)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert record_on_disk(cluster.nodes[first], key) is not None
    assert non_replica.hints.only_copy_count == 0
    assert hints_on_disk(non_replica) == [(key, b"value", tuple(others), False)]
    restarted = await cluster.start_node(non_replica.node_id, await cluster.kill(non_replica.node_id))
    assert restarted.hints.only_copy_count == 0
    assert restarted.hints.counts_by_target() == dict.fromkeys(others, 1)


@pytest.mark.extended
async def test_hint_delivery_pauses_while_too_many_writes_are_displaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Displaced writes use memory, whereas hints use only disk space."""
    monkeypatch.setattr(hints_module, "MERGES_MAX", 3)
    cluster = await with_nodes_down(2)
    holder = cluster.nodes[0]
    for number in range(IN_FLIGHT + 10):
        key = b"promised/%d" % number
        assert_hinted(await cluster.put(0, key, b"x", level=Level.WEAK))
        await cluster.send(2, Prepare(key, cluster.nodes[2].ballots.next_ballot() + ONE_HOUR))
    submit = holder.context.submit
    holder.context.submit = reject_as_overloaded
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert len(holder.displaced_writes) == IN_FLIGHT
    assert len(holder.hints) == 10
    holder.context.submit = submit
    await asyncio.sleep(4 * DELIVERY_WAIT_S)
    assert (len(holder.displaced_writes), len(holder.hints)) == (0, 0)


# -- The size limit ----------------------------------------------------------------------------------------------------


def limit_hints_to(node: Node, count: int) -> None:
    """Limit the node's hint storage to exactly `count` hints of the size that these tests write."""
    node.hints.bytes_max = count * stored_size(b"bound/0", Record(1, 1, True, b"x"))


async def test_oldest_hints_are_dropped_at_the_size_limit() -> None:
    cluster = await with_nodes_down(2)
    holder = cluster.nodes[0]
    limit_hints_to(holder, 3)
    for number in range(5):
        assert_hinted(await cluster.put(0, b"bound/%d" % number, b"x", level=Level.WEAK))
    assert [key for key, *_ in hints_on_disk(holder)] == [b"bound/2", b"bound/3", b"bound/4"]
    assert (holder.hints.dropped, holder.hints.size_bytes) == (2, holder.hints.bytes_max)
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    arrived = [record_on_disk(cluster.nodes[2], b"bound/%d" % number) is not None for number in range(5)]
    assert arrived == [False, False, True, True, True]


async def test_write_larger_than_the_hint_limit_succeeds_without_a_hint() -> None:
    cluster = await with_nodes_down(2)
    limit_hints_to(cluster.nodes[0], 3)
    assert_hinted(await cluster.put(0, b"bound/0", b"x", level=Level.WEAK))
    written = await cluster.put(0, b"bound/1", b"x" * cluster.nodes[0].hints.bytes_max, level=Level.WEAK)
    assert isinstance(written, WriteOk)
    assert not written.hinted
    assert [key for key, *_ in hints_on_disk(cluster.nodes[0])] == [b"bound/0"], "no hint is dropped in vain"


async def test_only_copy_hints_are_never_dropped_and_new_writes_fail_at_the_limit() -> None:
    cluster = await form_cluster(5)
    await asyncio.sleep(1)
    keys = [key for key in MANY_KEYS if set(cluster.topology.replicas_of(key)) == {0, 1, 2}][:5]
    assert len(keys) == 5
    take_down(cluster, 0)
    holder = cluster.nodes[3]
    holder.hints.bytes_max = sum(stored_size(key, Record(1, 1, True, b"x")) for key in keys[:3])
    assert_hinted(await cluster.put(3, keys[0], b"x", level=Level.EVENTUAL))
    take_down(cluster, 1, 2)
    for key in keys[1:4]:
        assert_hinted(await cluster.put(3, key, b"x", level=Level.EVENTUAL))
    assert [(key, is_only_copy) for key, _, _, is_only_copy in hints_on_disk(holder)] == [
        (key, True) for key in keys[1:4]
    ]
    refused = await cluster.put(3, keys[4], b"x", level=Level.EVENTUAL)
    assert isinstance(refused, ReplicasUnavailable)
    assert "hints_bytes_max" in refused.reason
    bring_all_back(cluster)
    await asyncio.sleep(2 * DELIVERY_WAIT_S)
    for node_id in range(3):
        assert [record_on_disk(cluster.nodes[node_id], key) is not None for key in keys[1:]] == [
            True,
            True,
            True,
            False,
        ]
    take_down(cluster, 0, 1, 2)
    assert_hinted(await cluster.put(3, keys[4], b"x", level=Level.EVENTUAL))


async def test_displaced_writes_count_toward_the_hint_limit_and_are_not_dropped() -> None:
    cluster, key, non_replica = await with_all_replicas_down()
    limit_hints_to(non_replica, 2)
    for number in range(2):
        ballot = non_replica.ballots.next_ballot()
        stored = asyncio.Event()
        non_replica.replica.states.store_displaced(b"bound/%d" % number, Record(ballot, ballot, True, b"x"), stored.set)
        await stored.wait()
    refused = await cluster.put(non_replica.node_id, key, b"x", level=Level.EVENTUAL)
    assert isinstance(refused, ReplicasUnavailable)
    assert len(non_replica.engine.directory.displaced_writes) == 2


async def test_rejected_write_is_neither_stored_nor_acknowledged_at_the_hint_limit() -> None:
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    non_replica = cluster.nodes[3]
    non_replica.context.submit = reject_as_overloaded
    non_replica.hints.bytes_max = 0
    for level in (Level.WEAK, Level.EVENTUAL):
        await promise_far_ahead(cluster, key)
        assert isinstance(await cluster.put(3, key, b"value", level=level, timeout_s=1), ReplicasUnavailable | Unknown)
    assert non_replica.engine.directory.displaced_writes == {}


# -- State for tombstone GC and statistics -----------------------------------------------------------------------------


async def test_oldest_hint_and_oldest_write_in_flight_are_tracked_per_partition() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    partition = node.trees.partition_of(KEY)
    added: list[tuple[int, int]] = []
    node.hints.on_added = lambda *arguments: added.append(arguments)
    cluster.network.add_rule(Delivery.SILENT, Accept)
    writing = asyncio.create_task(cluster.put(0, KEY, b"slow", level=Level.WEAK, needed=2, timeout_s=1))
    await asyncio.sleep(0.5)
    oldest_in_flight = node.weak_writes.oldest_version(partition)
    outcome = await writing
    assert isinstance(outcome, Unknown)
    assert oldest_in_flight == outcome.version
    assert node.weak_writes.oldest_version(partition) is None
    take_down(cluster, 2)
    cluster.network.add_rule(Delivery.DELIVERED, target=1)
    older = assert_hinted(await cluster.put(0, KEY, b"1", level=Level.WEAK))
    newer = assert_hinted(await cluster.put(0, KEY, b"2", level=Level.WEAK))
    assert node.weak_writes.oldest_version(partition) is None
    assert node.hints.oldest_version(partition) == older.version
    assert node.hints.oldest_version(partition + 1) is None
    assert added == [(partition, older.version), (partition, newer.version)]
    assert node.hints.counts_by_target() == {2: 2}
    await asyncio.sleep(3)
    assert 2.9 <= node.hints.oldest_age_s(node.clock.wall_ms()) < 3.1
    bring_all_back(cluster)
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert node.hints.oldest_version(partition) is None
    assert (node.hints.counts_by_target(), node.hints.oldest_age_s(node.clock.wall_ms())) == ({}, 0)
    assert node.hints.delivered == 2


@pytest.mark.parametrize("ending", ["written", "refused", "hinted", "displaced", "clock"])
async def test_weak_write_stops_counting_as_in_flight_however_it_ends(ending: str) -> None:
    """A write that stayed in flight would block the GC watermark of its partition forever."""
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    node = cluster.nodes[3]
    await asyncio.sleep(1)
    if ending == "refused":
        take_down(cluster, 0, 1, 2)
        node.hints.bytes_max = 0
    elif ending == "hinted":
        take_down(cluster, 0, 1, 2)
    elif ending == "displaced":
        node.context.submit = reject_as_overloaded
        await promise_far_ahead(cluster, key)
    elif ending == "clock":
        take_down(cluster, 0, 1, 2)
        await asyncio.sleep(10)
        node.disk_ready.clear()
    for level in (Level.WEAK, Level.EVENTUAL):
        await cluster.put(3, key, b"value", level=level, timeout_s=1)
    node.disk_ready.set()
    await asyncio.sleep(0.1)
    assert node.weak_writes.oldest_version(node.trees.partition_of(key)) is None


async def outlive_expired_hints(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.clock.wall_step_ms = 2 * EXPIRED_KEPT_MS
        node.ballots.sync_with_wall_clock(0, is_shared=True)
    await asyncio.sleep(PAUSE_S + 1)


async def test_hint_of_an_expired_value_is_dropped_and_the_older_value_does_not_return() -> None:
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    await cluster.put(0, KEY, b"old", needed=3)
    take_down(cluster, 2)
    for key, ttl_ms in {KEY: 1_000, b"long": 3_600_000, b"permanent": 0}.items():
        assert_hinted(await cluster.put(0, key, b"new", level=Level.WEAK, ttl_ms=ttl_ms))
    await outlive_expired_hints(cluster)
    assert [key for key, *_ in hints_on_disk(cluster.nodes[0])] == [b"long", b"permanent"]
    cluster.network.heal()
    await until(lambda: b"old" not in cluster.values_on_disk(KEY), 60.0)


async def test_only_copy_of_an_expired_value_is_kept() -> None:
    cluster, key, holder = await with_all_replicas_down(count=4)
    assert_hinted(await cluster.put(holder.node_id, key, b"new", level=Level.EVENTUAL, ttl_ms=1_000))
    await outlive_expired_hints(cluster)
    assert len(hints_on_disk(holder)) == 1
