"""Tests nodes whose disk fills up while they run."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from kvstore.cluster.coordination.forwarding.primary_handoff import REDIRECTS_MAX
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.outcomes import LockGranted, LockReleased
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    NoDiskSpace,
    ReadOk,
    ReplicasUnavailable,
    WriteOk,
)
from kvstore.cluster.monitors.disk import GRACE_PERIOD_S, INTERVAL_S, KEPT_FRACTION, RESERVE_BYTES, RESUME_FACTOR
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    AcceptMany,
    Prepare,
    ReadRecord,
    Unhealthy,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.disk_usage import WRITE_AMPLIFICATION
from kvstore.storage.engine import OutOfDiskSpace
from kvstore.storage.record import Record
from tests.integration.cluster.lock_clients import LockClient
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster, until

KEY = b"key"
HEARTBEATS_S = 4 * HEARTBEAT_INTERVAL_S
"""Enough time for all nodes to exchange several heartbeats."""
LEVELS = [Level.STRONG, Level.WEAK, Level.EVENTUAL]


async def wait_for_heartbeats() -> None:
    await asyncio.sleep(HEARTBEATS_S)


@asynccontextmanager
async def full_disk(cluster: Cluster, node_id: int, free: int = RESERVE_BYTES - 1) -> AsyncIterator[None]:
    """Leave only `free` bytes on the node's disk for the duration of the block."""
    directory = cluster.nodes[node_id].engine.directory
    directory.bytes_free = free
    await asyncio.sleep(2 * INTERVAL_S + GRACE_PERIOD_S)
    yield
    directory.bytes_free = directory.bytes_total
    await asyncio.sleep(2 * INTERVAL_S + HEARTBEATS_S)


def fill_now(cluster: Cluster, node_ids: Iterable[int], free: int = RESERVE_BYTES - 1) -> None:
    """Make the nodes find their disks full, before any heartbeat can tell their peers."""
    for node_id in node_ids:
        cluster.nodes[node_id].engine.directory.bytes_free = free
        cluster.nodes[node_id].disk_monitor.check()


def free_bytes_for(value_bytes: int) -> int:
    return int(RESERVE_BYTES * KEPT_FRACTION + value_bytes * WRITE_AMPLIFICATION)


async def takes_a_value(cluster: Cluster, node_id: int) -> bool:
    ballot = cluster.nodes[node_id].ballots.next_ballot()
    reply = await cluster.send(node_id, Accept(KEY, Record(ballot, ballot, True, b"value"), NONE))
    return not isinstance(reply, Unhealthy)


@pytest.mark.usefixtures("stored_order")
async def test_node_with_a_full_disk_serves_reads_and_rejects_writes() -> None:
    cluster = await form_cluster()
    await cluster.put(0, KEY, b"before", needed=3)
    async with full_disk(cluster, 0):
        for level in LEVELS:
            refused = await cluster.put(0, KEY, b"refused", level=level)
            assert isinstance(refused, NoDiskSpace)
            assert "Disk full" in refused.reason
            read = await cluster.get(0, KEY, level=level)
            assert isinstance(read, ReadOk)
            assert read.record is not None
            assert read.record.value == b"before"
        assert not await takes_a_value(cluster, 0)
        for via, level in ((1, Level.STRONG), (2, Level.WEAK), (1, Level.EVENTUAL)):
            for key in (KEY, cluster.key_with_primary(0), cluster.key_with_primary(1)):
                written = await cluster.put(via, key, b"through others", level=level, needed=2)
                assert isinstance(written, WriteOk)
                assert written.replicas == ("n1", "n2")
        read = await cluster.get(0, KEY)
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"through others", "a strong read must consult the other replicas"
        assert cluster.values_on_disk(KEY)[0] == b"before"
    for level in LEVELS:
        written = await cluster.put(0, KEY, b"after", level=level, needed=3)
        assert isinstance(written, WriteOk)


@pytest.mark.parametrize("count", [1, 3])
async def test_running_write_finishes_although_all_disks_become_full(count: int) -> None:
    cluster = await form_cluster(count, replicas=count)
    key = cluster.key_with_primary(0)
    await cluster.put(0, KEY, b"makes the primary reserve ballots on disk", level=Level.WEAK, needed=count)
    for node in cluster.nodes:
        node.disk_ready.clear()  # This holds the write between its prepare and its accept.
    written = asyncio.ensure_future(cluster.put(0, key, b"running", condition=Condition(ConditionKind.IF_ABSENT)))
    await until(lambda: all((state := node.replica.peek(key)) and state.promised for node in cluster.nodes))
    fill_now(cluster, range(count))
    for node in cluster.nodes:
        node.disk_ready.set()
    assert isinstance(await written, WriteOk)
    assert isinstance(await cluster.put(0, KEY, b"new"), NoDiskSpace)


@pytest.mark.parametrize("level", [Level.STRONG, Level.WEAK])
async def test_write_finishes_if_its_coordinator_has_not_heard_that_a_majority_is_full(level: Level) -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    fill_now(cluster, (1, 2))
    assert isinstance(await cluster.put(0, key, b"unaware", level=level, needed=2), WriteOk)
    await wait_for_heartbeats()
    assert isinstance(await cluster.put(0, key, b"aware", level=level, needed=2), ReplicasUnavailable)


async def test_running_writes_leave_a_part_of_the_reserve_for_deletes() -> None:
    cluster = await form_cluster()
    fill_now(cluster, [0], free=free_bytes_for(0))
    assert not await takes_a_value(cluster, 0)
    cluster.nodes[0].engine.directory.bytes_free = free_bytes_for(100)
    assert await takes_a_value(cluster, 0), "a checkpoint takes space only for a moment"


@pytest.mark.parametrize("is_batched", [False, True])
async def test_replica_queues_no_more_values_than_its_disk_can_take(is_batched: bool) -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    value = bytes(8 << 20)
    fill_now(cluster, [0], free=free_bytes_for(7 * len(value) // 2))
    assert not node.health.flags
    node.disk_ready.clear()
    ballot = node.ballots.next_ballot()
    accepts = [Accept(b"%d" % number, Record(ballot, ballot, True, value), NONE) for number in range(5)]
    for request in [AcceptMany(accepts)] if is_batched else accepts:
        (node.replica.handle_accepts if is_batched else node.replica.handle)(request, lambda *_: None, 0)
        await asyncio.sleep(INTERVAL_S)  # The free space does not show the waiting values yet.
    node.disk_ready.set()
    await until(lambda: not node.commits.backlog)
    assert [cluster.values_on_disk(accept.key)[0] is not None for accept in accepts] == [True] * 3 + [False] * 2


async def test_budget_counts_a_value_once() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    size = 16 << 20
    fill_now(cluster, [0], free=free_bytes_for(5 * size // 2))
    node.disk_ready.clear()
    accept = Accept(KEY, Record(ballot := node.ballots.next_ballot(), ballot, True, bytes(size)), NONE)
    for _ in range(3):  # The duplicates write nothing.
        node.replica.handle(accept, lambda *_: None, 0)
        await asyncio.sleep(INTERVAL_S)
    fill_now(cluster, [0], free=node.engine.directory.bytes_free - 2 * size)  # The running commit takes its space.
    assert node.replica.space.fits(size)


@pytest.mark.parametrize("level", LEVELS)
async def test_value_that_does_not_fit_is_rejected_before_it_is_proposed(level: Level) -> None:
    cluster = await form_cluster()
    for node in cluster.nodes:
        node.disk_monitor.reserve_bytes = 1000
    fill_now(cluster, range(3), free=10_000)
    assert isinstance(await cluster.put(0, KEY, bytes(5_000), level=level), NoDiskSpace)
    assert isinstance(await cluster.put(0, KEY, bytes(1_000), level=level), WriteOk)


@pytest.mark.parametrize("is_delete", [False, True], ids=["proposed again", "displaced by a delete"])
@pytest.mark.parametrize(("size", "reply_type"), [(400_000, Accepted), (500_000, Unhealthy)])
async def test_full_disk_copies_a_value_only_if_the_reserve_file_can_take_it(
    is_delete: bool, size: int, reply_type: type
) -> None:
    cluster = await form_cluster()
    ballots = cluster.nodes[0].ballots
    held = Record(version := ballots.next_ballot(), version, is_delete, bytes(size))
    await cluster.send(0, Accept(KEY, held, NONE))
    async with full_disk(cluster, 0, free=1):
        ballot = ballots.next_ballot(version)
        record = Record(ballot, ballot, False, None) if is_delete else held.with_ballot(ballot, False)
        assert isinstance(await cluster.send(0, Accept(KEY, record, NONE)), reply_type)


@pytest.mark.extended
async def test_full_disks_drop_a_displaced_write_only_if_it_is_superseded() -> None:
    cluster = await form_cluster()
    await cluster.put(0, b"deleted", b"weak", level=Level.WEAK, needed=3)
    await cluster.put(0, b"older", b"strong", needed=3)
    node = cluster.nodes[0]
    async with full_disk(cluster, 0), full_disk(cluster, 1), full_disk(cluster, 2):
        newer = Record(version := node.ballots.next_ballot(), version, True, b"newer")
        node.replica.states.store_displaced(b"older", newer, lambda: None)
        assert isinstance(await cluster.put(0, b"deleted", None, needed=3), WriteOk)
        await asyncio.sleep(10)
        waiting = [each.displaced_writes.keys_and_versions() for each in cluster.nodes]
        assert waiting == [{(b"older", version)}, set(), set()]
    await until(lambda: cluster.values_on_disk(b"older").count(b"newer") >= 2)


async def test_hint_that_does_not_fit_is_not_stored() -> None:
    cluster = await form_cluster(down=[2])
    node = cluster.nodes[0]
    node.disk_monitor.reserve_bytes = 1000
    fill_now(cluster, [0], free=10_000)
    record = Record(ballot := node.ballots.next_ballot(), ballot, True, bytes(1_500))
    assert [node.hints.add(key, record, (2,), False, lambda: None) for key in (b"a", b"b")] == [True, False]


@pytest.mark.parametrize("kind", [ConditionKind.ALWAYS, ConditionKind.IF_VERSION])
async def test_write_succeeds_while_two_nodes_each_consider_the_other_the_primary(kind: ConditionKind) -> None:
    """Both nodes redirect writes after a recent primary handoff. Then one disk fills, unknown to the other node."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    first = cluster.nodes[0]
    written = await cluster.put(0, key, b"before", needed=3)
    assert isinstance(written, WriteOk)
    third = cluster.topology.replicas_of(key)[2]
    cluster.nodes[third].health.on_healthy()
    await asyncio.sleep(HEARTBEAT_INTERVAL_S)
    cluster.network.add_rule(Delivery.LOST, Heartbeat)
    first.engine.directory.bytes_free = RESERVE_BYTES - 1
    await until(lambda: first.health.flags)
    assert isinstance(await cluster.put(0, key, None, condition=Condition(kind, written.version)), WriteOk)
    assert first.coordinator.forwarded <= REDIRECTS_MAX


async def test_failing_space_reclamation_is_throttled_and_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await form_cluster()
    reclaim = AsyncMock(side_effect=OutOfDiskSpace("no disk space"))
    monkeypatch.setattr(cluster.nodes[0].engine, "reclaim", reclaim)
    with capture_logs() as logs:
        async with full_disk(cluster, 0):
            await asyncio.sleep(10)
    assert 10 < reclaim.await_count < 50
    assert len([line for line in logs if "cannot return the space" in line["event"]]) == 1


@pytest.mark.parametrize("full_nodes", [[0], [0, 1], [0, 1, 2]], ids=["one", "a majority", "all"])
@pytest.mark.usefixtures("stored_order")
async def test_deletions_and_locks_work_on_full_disks(full_nodes: list[int]) -> None:
    """A deletion must reach every replica, because a full disk gains no space from deletions on other nodes."""
    cluster = await form_cluster()
    keys = [cluster.key_with_primary(node_id) for node_id in range(3)]
    for key in keys:
        await cluster.put(1, key, b"large", needed=3)
    holder = LockClient(cluster, "holder")
    assert isinstance(await holder.acquire(0, "job"), LockGranted)
    for node_id in full_nodes:
        cluster.nodes[node_id].engine.directory.bytes_free = RESERVE_BYTES - 1
    await asyncio.sleep(2 * INTERVAL_S + HEARTBEATS_S)
    for via, level in enumerate(LEVELS):
        deleted = await cluster.put(via, keys[via], None, level=level, needed=3)
        assert isinstance(deleted, WriteOk), deleted
        assert cluster.values_on_disk(keys[via]) == [None] * 3
        renewed = await cluster.nodes[via].locks.renew("job", holder.token, 5.0)
        assert isinstance(renewed, LockGranted), renewed
    assert isinstance(await cluster.nodes[0].locks.release("job", holder.token, 5.0), LockReleased)
    assert isinstance(await LockClient(cluster, "next").acquire(1, "job"), LockGranted)


@pytest.mark.parametrize(("uncommitted_on", "via"), [(1, 0), (2, 0), (1, 1), (2, 2)])
async def test_strong_read_commits_a_value_through_the_replicas_with_free_space(uncommitted_on: int, via: int) -> None:
    """Only one replica holds the value, and promises force a Paxos round instead of a plain write-back."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"committed", needed=3)
    async with full_disk(cluster, 0):
        uncommitted = await cluster.accept_on_one_replica(uncommitted_on, key, b"uncommitted")
        for node_id in (1, 2):
            await cluster.send(node_id, Prepare(key, cluster.nodes[node_id].ballots.next_ballot(uncommitted.ballot)))
        cluster.network.add_rule(
            Delivery.LOST, ReadRecord, target=3 - uncommitted_on
        )  # The read must see the proposal.
        cluster.network.add_rule(Delivery.LOST, Prepare, target=0)  # Otherwise the old value could be chosen.
        read = await cluster.get(via, key)
        cluster.network.heal()
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"uncommitted"
        assert cluster.values_on_disk(key) == [b"committed", b"uncommitted", b"uncommitted"]


async def test_primary_with_a_full_disk_passes_the_write_to_the_next_replica() -> None:
    """The other nodes still consider the primary healthy, so it must reject the write before it proposes anything."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await wait_for_heartbeats()
    cluster.network.add_rule(Delivery.SILENT, Heartbeat)  # The other nodes do not learn of the full disk.
    cluster.nodes[0].engine.directory.bytes_free = 0
    await asyncio.sleep(2 * INTERVAL_S)
    written = await cluster.put(1, key, b"through the next", needed=2)
    assert isinstance(written, WriteOk)
    assert written.replicas == ("n1", "n2")


async def test_read_only_flag_does_not_flap_at_the_reserve() -> None:
    """The node accepts writes again only when its free space is clearly above the reserve."""
    cluster = await form_cluster()
    node = cluster.nodes[0]
    async with full_disk(cluster, 0):
        node.engine.directory.bytes_free = int(RESERVE_BYTES * RESUME_FACTOR) - 1
        await asyncio.sleep(2 * INTERVAL_S)
        assert node.health.flags == HealthFlag.READ_ONLY
        node.engine.directory.bytes_free = int(RESERVE_BYTES * RESUME_FACTOR)
        await asyncio.sleep(2 * INTERVAL_S)
        assert not node.health.flags
        node.engine.directory.bytes_free = RESERVE_BYTES
        await asyncio.sleep(2 * INTERVAL_S)
        assert not node.health.flags


async def test_first_report_of_a_full_disk_has_the_current_size_of_the_database() -> None:
    cluster = await form_cluster()
    fill_now(cluster, [0])
    assert "The database takes 1048512.0 MiB" in cluster.nodes[0].health.reason_for(HealthFlag.READ_ONLY)


async def test_small_disk_reserves_five_percent() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    total = 20 << 20
    node.engine.directory.bytes_total = total
    node.engine.directory.bytes_free = total // 20
    await asyncio.sleep(2 * INTERVAL_S)
    assert not node.health.flags
    node.engine.directory.bytes_free = total // 20 - 1
    await asyncio.sleep(2 * INTERVAL_S)
    assert node.health.flags == HealthFlag.READ_ONLY


@pytest.mark.parametrize("reserve_bytes", [RESERVE_BYTES, 0])
async def test_commit_on_a_completely_full_disk_waits_until_space_is_freed(reserve_bytes: int) -> None:
    cluster = await form_cluster()
    cluster.nodes[0].disk_monitor.reserve_bytes = reserve_bytes
    await cluster.put(0, KEY, b"before", needed=3)
    directory = cluster.nodes[0].engine.directory
    directory.bytes_free = 0
    written = asyncio.ensure_future(cluster.put(1, KEY, b"during", needed=3))
    await asyncio.sleep(4 * INTERVAL_S)
    assert not written.done()
    assert cluster.nodes[0].health.flags == HealthFlag.READ_ONLY | HealthFlag.STUCK
    assert isinstance(await cluster.put(0, KEY, None), NoDiskSpace), "a deletion cannot commit either"
    assert cluster.values_on_disk(KEY) == [b"before", b"during", b"during"]
    directory.bytes_free = directory.bytes_total
    outcome = await written
    assert isinstance(outcome, WriteOk)
    assert outcome.acks == 3
    await asyncio.sleep(4 * INTERVAL_S)
    assert cluster.values_on_disk(KEY)[0] == b"during"
    assert not cluster.nodes[0].health.flags
