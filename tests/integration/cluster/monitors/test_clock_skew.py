"""Tests nodes whose wall clock is wrong, and records that were written with a wrong clock."""

import asyncio

import pytest

from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import READ_BACK, PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ReadOk,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
)
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Forward,
    ForwardReply,
    Prepare,
    ReadRecord,
    RecordReply,
    Unhealthy,
)
from kvstore.cluster.runtime.ballot_clock import AHEAD_MS_MAX
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.storage.ballot import NONE, ballot_of
from kvstore.storage.record import Record
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster
from tests.support.tiers import quick_first
from tests.support.virtual_time import WALL_START_MS

KEY = b"key"
HOUR_MS = 3_600_000
HEARTBEATS_S = 4 * HEARTBEAT_INTERVAL_S
"""Enough time for all nodes to exchange several heartbeats."""
LEVELS = [Level.STRONG, Level.WEAK, Level.EVENTUAL]


async def wait_for_heartbeats() -> None:
    await asyncio.sleep(HEARTBEATS_S)


# -- A wrong wall clock ------------------------------------------------------------------------------------------------


async def test_majority_time_does_not_follow_one_clock_that_is_ahead() -> None:
    cluster = await form_cluster(wall_steps_ms={0: HOUR_MS})
    await wait_for_heartbeats()
    cluster.nodes[0].clock.wall_step_ms += HOUR_MS
    right = pytest.approx(cluster.nodes[1].clock.wall_ms(), abs=100)
    assert [node.clock_monitor.majority_time_ms() for node in cluster.nodes] == [right] * 3


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS, 5_100, -5_100])
@pytest.mark.parametrize("when", ["at the start", "while it runs"])
async def test_node_with_a_bad_clock_rejects_writes_until_the_clock_is_corrected(step_ms: int, when: str) -> None:
    cluster = await form_cluster(wall_steps_ms={0: step_ms} if when == "at the start" else {})
    await wait_for_heartbeats()
    skewed = cluster.nodes[0]
    clock = cluster.nodes[0].clock
    clock.wall_step_ms = step_ms
    await wait_for_heartbeats()
    if when == "while it runs":
        assert abs(skewed.ballots.now_ms() + step_ms - clock.wall_ms()) <= 1, "the ballot clock must not jump"
    assert f"{abs(step_ms) / 1000:.1f} s {'ahead of' if step_ms > 0 else 'behind'} n1" in "".join(skewed.health.reasons)
    for level in LEVELS:
        refused = await cluster.put(0, KEY, b"refused", level=level)
        assert isinstance(refused, ReplicasUnavailable)
        assert "wall clock is off" in refused.reason
        for via in (1, 2):
            written = await cluster.put(via, KEY, level.encode(), level=level, needed=2)
            assert isinstance(written, WriteOk)
            assert written.replicas == ("n1", "n2")
            read = await cluster.get(0, KEY, level=level, needed=2)
            assert isinstance(read, ReadOk)
            assert read.record is not None
            assert (read.record.value, read.replicas) == (level.encode(), ("n1", "n2"))
    assert cluster.values_on_disk(KEY)[0] is None
    clock.wall_step_ms = 0
    await wait_for_heartbeats()
    assert skewed.health.reasons == []
    for level in LEVELS:
        assert isinstance(await cluster.put(0, KEY, b"again", level=level, needed=3), WriteOk)
    assert abs(skewed.ballots.now_ms() - clock.wall_ms()) <= 1


@pytest.mark.parametrize("step_ms", quick_first(1, [3_000, -3_000]))
async def test_clock_step_within_the_limit_does_not_interrupt_requests(step_ms: int) -> None:
    cluster = await form_cluster()
    for number in range(60):
        if number == 20:
            cluster.nodes[0].clock.wall_step_ms = step_ms
        for via in range(3):
            for level in LEVELS:
                value = b"%d %d %s" % (number, via, level.encode())
                written = await cluster.put(via, b"by-%d-%s" % (via, level.encode()), value, level=level)
                assert isinstance(written, WriteOk)
                read = await cluster.get(via, b"by-%d-%s" % (via, level.encode()), level=level)
                assert isinstance(read, ReadOk)
                assert read.record is not None
                assert read.record.value == value
        await asyncio.sleep(0.02)
    assert abs(cluster.nodes[0].ballots.now_ms() - cluster.nodes[0].clock.wall_ms()) <= 1


async def test_clock_is_accepted_if_it_is_within_the_limit_of_a_majority() -> None:
    """The first and the last clock differ by more than the limit, but each is close enough to the middle clock."""
    cluster = await form_cluster(wall_steps_ms={0: 4_000, 2: -4_000})
    await wait_for_heartbeats()
    assert [node.health.reasons for node in cluster.nodes] == [[], [], []]
    for level in LEVELS:
        for via in range(3):
            key = b"%d %s" % (via, level.encode())
            assert isinstance(await cluster.put(via, key, b"value", level=level, needed=3), WriteOk)


async def test_clock_step_on_all_nodes_is_followed_without_a_restart() -> None:
    cluster = await form_cluster()
    await wait_for_heartbeats()
    for node in cluster.nodes:
        node.clock.wall_step_ms = -HOUR_MS
    await wait_for_heartbeats()
    assert [node.health.reasons for node in cluster.nodes] == [[], [], []]
    assert all(abs(node.ballots.now_ms() - node.clock.wall_ms()) <= 1 for node in cluster.nodes)
    for level in LEVELS:
        assert isinstance(await cluster.put(0, KEY, b"later", level=level, needed=3), WriteOk)


async def test_two_members_whose_clocks_differ_both_reject_writes() -> None:
    cluster = await form_cluster(2)
    await wait_for_heartbeats()
    cluster.nodes[0].clock.wall_step_ms = HOUR_MS
    await wait_for_heartbeats()
    for via in (0, 1):
        refused = await cluster.put(via, KEY, b"refused", level=Level.WEAK)
        assert isinstance(refused, ReplicasUnavailable)
        assert "unknown which clock is right" in refused.reason
    cluster.nodes[0].clock.wall_step_ms = 0
    await wait_for_heartbeats()
    assert isinstance(await cluster.put(0, KEY, b"taken", level=Level.WEAK, needed=2), WriteOk)


async def test_isolated_node_does_not_flag_its_clock() -> None:
    """An isolated node cannot check its clock, and must keep accepting eventual writes."""
    cluster = await form_cluster()
    await wait_for_heartbeats()
    cluster.network.cut_off(0)
    cluster.network.add_rule(Delivery.UNSENT, target=1)
    cluster.network.add_rule(Delivery.UNSENT, target=2)
    await wait_for_heartbeats()
    assert all(not node.health.flags & HealthFlag.BAD_CLOCK for node in cluster.nodes)


@pytest.mark.parametrize("step_ms", quick_first(1, [HOUR_MS, -HOUR_MS]))
@pytest.mark.parametrize("step_after_s", [0, 15])
@pytest.mark.parametrize("is_corrected_first", [True, False])
async def test_cut_off_node_takes_weak_writes_after_its_clock_steps(
    step_ms: int, step_after_s: int, is_corrected_first: bool
) -> None:
    cluster = await form_cluster()
    await wait_for_heartbeats()
    node = cluster.nodes[0]
    cluster.network.cut_off(0)
    await asyncio.sleep(step_after_s)
    node.clock.wall_step_ms = step_ms
    for number in range(20):
        assert isinstance(await cluster.put(0, KEY, b"%d" % number, level=Level.WEAK), WriteOk)
        await asyncio.sleep(0.1)
    if not is_corrected_first:
        cluster.network.heal()
        await wait_for_heartbeats()
        assert node.health.flags == HealthFlag.BAD_CLOCK
    node.clock.wall_step_ms = 0
    cluster.network.heal()
    await wait_for_heartbeats()
    assert not node.health.flags
    await poll_until(lambda: not node.undelivered_writes().waiting, 1.0)
    assert cluster.values_on_disk(KEY) == [b"19"] * 3
    assert isinstance(await cluster.put(1, KEY, b"later", level=Level.WEAK, needed=3), WriteOk)
    assert cluster.values_on_disk(KEY) == [b"later"] * 3
    assert isinstance(await cluster.put(0, KEY, b"strong"), WriteOk)


@pytest.mark.usefixtures("stored_order")
async def test_peers_reject_writes_from_a_node_that_has_not_noticed_its_bad_clock() -> None:
    """The peers still accept its heartbeats, reads and read-backs."""
    cluster = await form_cluster()
    skewed = cluster.nodes[0]
    key = cluster.key_with_primary(1)
    await wait_for_heartbeats()
    skewed.clock_monitor.check = lambda: None  # type: ignore[method-assign]
    skewed.clock.wall_step_ms = HOUR_MS
    await wait_for_heartbeats()
    assert not skewed.health.flags
    assert "n0 is off. It is 3600.0 s ahead of this node's" in (cluster.nodes[1].rejection_reason(0) or "")
    assert cluster.nodes[1].rejection_reason(2) is None
    for _ in range(20):
        await asyncio.sleep(HEARTBEATS_S / 20)
        assert not cluster.nodes[1].peer_health.is_writable(0), "heartbeats must not clear the rejection"
    weak = await cluster.put(0, key, b"refused", level=Level.WEAK, needed=2, timeout_s=1)
    strong = await cluster.put(0, key, b"refused", timeout_s=1)
    assert isinstance(weak, Unknown)
    assert isinstance(strong, ReplicasUnavailable | Unknown)
    assert cluster.values_on_disk(key)[1:] == [None, None]
    ballot = skewed.ballots.next_ballot()
    record = Record(ballot, ballot, True, b"refused")
    for request in (Prepare(key, ballot), Accept(key, record, NONE), Forward(key, PutChange(b"refused", ""), 2, 500)):
        assert isinstance(await send_over_network(skewed, 1, request), Unhealthy)
    for harmless, reply_type in (
        (ReadRecord(key, True), RecordReply),
        (Forward(key, READ_BACK, 2, 500), ForwardReply),
        (Heartbeat(skewed.clock.wall_ms(), 0, 0, 0), HeartbeatReply),
    ):
        assert isinstance(await send_over_network(skewed, 1, harmless), reply_type)
    skewed.clock.wall_step_ms = 0
    await wait_for_heartbeats()
    assert cluster.nodes[1].rejection_reason(0) is None
    assert isinstance(await send_over_network(skewed, 1, Forward(key, PutChange(b"taken", ""), 2, 500)), ForwardReply)


async def send_over_network(node: ClusterNode, node_id: int, request: object) -> object:
    replied: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    node.context.transport.send(node_id, request, lambda _, reply: replied.set_result(reply))  # type: ignore[arg-type]
    return await replied


# -- Records written with a wrong clock --------------------------------------------------------------------------------


def future_record(value: bytes, *, weak: bool, ahead_ms: int = HOUR_MS) -> Record:
    """Return a record whose ballot node 0 issued with a clock that was `ahead_ms` ahead."""
    ballot = ballot_of(WALL_START_MS + ahead_ms, 0, 0)
    return Record(ballot, ballot, weak, value)


async def accept_and_restart(cluster: Cluster, record: Record, *node_ids: int) -> None:
    """Store the record on the given replicas, then restart all nodes so that no ballot clock remembers its ballot."""
    for node_id in node_ids:
        assert isinstance(await cluster.send(node_id, Accept(KEY, record, NONE)), Accepted)
    await cluster.restart_all()
    await wait_for_heartbeats()


@pytest.mark.parametrize("via", quick_first(1, [0, 1, 2]))
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("weak", [True, False])
async def test_future_record_can_be_read_overwritten_and_deleted(weak: bool, level: Level, via: int) -> None:
    """Otherwise weak writes would count as superseded, and the key could not be written for an hour."""
    cluster = await form_cluster()
    await accept_and_restart(cluster, future_record(b"future", weak=weak), 0, 1, 2)
    read = await cluster.get(via, KEY, level=level)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"future"
    await cluster.restart_all()  # The read has advanced the ballot clock.
    await wait_for_heartbeats()
    for value in (b"new", None, b"newer"):
        written = await cluster.put(via, KEY, value, level=level)  # type: ignore[arg-type]
        assert isinstance(written, WriteOk)
        for reader in range(3):
            found = await cluster.get(reader, KEY)
            assert isinstance(found, ReadOk)
            assert found.record is not None
            assert (found.record.value, found.record.version) == (value, written.version)


@pytest.mark.parametrize("needed", [1, 2])
async def test_weak_write_overwrites_a_future_record_while_a_replica_is_down(needed: int) -> None:
    """The first attempt was never sent to that replica, so the write can safely restart under a higher ballot."""
    cluster = await form_cluster()
    await accept_and_restart(cluster, future_record(b"future", weak=True), 0, 1, 2)
    cluster.network.cut_off(0)
    written = await cluster.put(1, KEY, b"new", level=Level.WEAK, needed=needed)
    assert isinstance(written, WriteOk)
    read = await cluster.get(2, KEY)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"new"


async def test_partly_accepted_write_below_a_future_record_is_unknown() -> None:
    """A retry under a higher ballot could apply the write twice. Under its own ballot, no read would return it."""
    cluster = await form_cluster()
    await accept_and_restart(cluster, future_record(b"future", weak=True), 0, 2)
    first = await cluster.put(1, KEY, b"first", level=Level.WEAK, needed=2)
    assert isinstance(first, Unknown)
    second = await cluster.put(1, KEY, b"second", level=Level.WEAK, needed=2)
    assert isinstance(second, WriteOk), "the rejections must have advanced the ballot clock"
    for reader in range(3):
        read = await cluster.get(reader, KEY)
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"second"


async def test_node_that_has_read_a_future_record_writes_above_it() -> None:
    """The node holds no replica of the key, so it learns the ballot only from the read."""
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    record = future_record(b"future", weak=True)
    for node_id in cluster.topology.replicas_of(key)[:2]:
        await cluster.send(node_id, Accept(key, record, NONE))
    await cluster.restart_all()
    await wait_for_heartbeats()
    cluster.network.add_rule(Delivery.UNSENT, Accept)  # Otherwise read repair would reach all replicas.
    await cluster.get(3, key, level=Level.WEAK, needed=3)
    cluster.network.heal()
    written = await cluster.put(3, key, b"new", level=Level.WEAK)
    assert isinstance(written, WriteOk)
    assert written.version > record.version


async def test_coordinator_writes_above_a_future_record_in_its_own_replica() -> None:
    """Otherwise the replica that lacks the future record would acknowledge a write that stays hidden."""
    cluster = await form_cluster()
    record = future_record(b"future", weak=True)
    await accept_and_restart(cluster, record, 0, 1)
    assert isinstance(await cluster.send(0, ReadRecord(KEY, True)), RecordReply)  # This caches the record.
    written = await cluster.put(0, KEY, b"new", level=Level.WEAK)
    assert isinstance(written, WriteOk)
    assert written.version > record.version


async def test_rejection_that_arrives_after_the_ack_advances_the_ballot_clock() -> None:
    """Otherwise the future record would hide the next write as well."""
    cluster = await form_cluster()
    record = future_record(b"future", weak=True)
    await accept_and_restart(cluster, record, 0, 2)
    assert isinstance(await cluster.put(1, KEY, b"first", level=Level.WEAK), WriteOk)
    await wait_for_heartbeats()
    second = await cluster.put(1, KEY, b"second", level=Level.WEAK)
    assert isinstance(second, WriteOk)
    assert second.version > record.version


async def test_record_from_a_clock_within_the_limit_supersedes_an_older_write() -> None:
    cluster = await form_cluster()
    await accept_and_restart(cluster, future_record(b"concurrent", weak=True, ahead_ms=4_500), 0, 1, 2)
    await cluster.put(1, KEY, b"older", level=Level.WEAK)
    assert cluster.values_on_disk(KEY) == [b"concurrent"] * 3


async def test_ballot_more_than_a_year_ahead_is_rejected_by_all_replicas() -> None:
    cluster = await form_cluster()
    record = future_record(b"never", weak=True, ahead_ms=AHEAD_MS_MAX + 86_400_000)
    for node_id in range(3):
        assert isinstance(await cluster.send(node_id, Accept(KEY, record, NONE)), Unhealthy)
    written = await cluster.put(0, KEY, b"now", level=Level.WEAK, needed=3)
    assert isinstance(written, WriteOk)
    assert written.version < ballot_of(WALL_START_MS + HOUR_MS, 0, 0)


@pytest.mark.parametrize("level", LEVELS)
async def test_write_acknowledged_before_a_bad_clock_is_detected_can_be_read_and_overwritten(level: Level) -> None:
    """Only two nodes run, with clocks an hour apart. Neither can tell which clock is wrong, so both accept writes."""
    cluster = await form_cluster(wall_steps_ms={0: HOUR_MS}, down={2})
    acknowledged = await cluster.put(0, KEY, b"future", level=level)
    assert isinstance(acknowledged, WriteOk)
    cluster.network.heal()
    await wait_for_heartbeats()
    assert cluster.nodes[0].health.flags == HealthFlag.BAD_CLOCK
    read = await cluster.get(2, KEY, level=level, needed=2)
    assert isinstance(read, ReadOk)
    cluster.nodes[0].clock.wall_step_ms = 0
    await wait_for_heartbeats()
    read = await cluster.get(1, KEY, level=Level.WEAK, needed=3)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"future"
    for via, next_level in ((0, Level.WEAK), (1, Level.STRONG), (2, Level.EVENTUAL), (0, Level.STRONG)):
        written = await cluster.put(via, KEY, next_level.encode(), level=next_level, needed=2)
        assert isinstance(written, WriteOk)
        for reader in range(3):
            found = await cluster.get(reader, KEY)
            assert isinstance(found, ReadOk)
            assert found.record is not None
            assert (found.record.value, found.record.version) == (next_level.encode(), written.version)
