"""Nodes whose wall clock is off or whose disk is full, among others that are well."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from kvstore.cluster.coordination.writing.primary_handoff import REDIRECTS_MAX
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import READ_BACK, PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.outcomes import LockGranted, LockReleased
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    NoDiskSpace,
    ReadOk,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
)
from kvstore.cluster.monitors.disk import INTERVAL_S, RESERVE_BYTES, RESUME_FACTOR
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat
from kvstore.cluster.protocol.messages import (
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
from kvstore.storage.ballot import NONE, ballot_of
from kvstore.storage.engine import OutOfDiskSpace
from kvstore.storage.record import Record
from tests.integration.cluster.lock_clients import Locker
from tests.support.in_process_cluster import Cluster, Fate, form_cluster, until
from tests.support.virtual_time import WALL_START_MS

KEY = b"key"
HOUR_MS = 3_600_000
SOON_S = 4 * HEARTBEAT_INTERVAL_S
LEVELS = [Level.STRONG, Level.WEAK, Level.EVENTUAL]


async def soon() -> None:
    """Long enough for heartbeats to go round."""
    await asyncio.sleep(SOON_S)


# -- a wall clock that is off ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS, 5_100, -5_100])
@pytest.mark.parametrize("when", ["at the start", "while it runs"])
async def test_a_node_whose_clock_is_off_takes_no_writes_until_it_is_right(step_ms: int, when: str) -> None:
    cluster = await form_cluster(wall_steps_ms={0: step_ms} if when == "at the start" else {})
    await soon()
    bad = cluster.nodes[0]
    clock = cluster.nodes[0].clock
    clock.wall_step_ms = step_ms
    await soon()
    if when == "while it runs":
        assert abs(bad.ballots.now_ms() + step_ms - clock.wall_ms()) <= 1, "ballots go on from before"
    assert f"{abs(step_ms) / 1000:.1f} s {'ahead of' if step_ms > 0 else 'behind'} n1" in "".join(bad.health.reasons)
    for level in LEVELS:
        refused = await cluster.put(0, KEY, b"refused", level=level)
        assert isinstance(refused, ReplicasUnavailable)
        assert "wall clock is off" in refused.reason
        for at in (1, 2):
            written = await cluster.put(at, KEY, level.encode(), level=level, needed=2)
            assert isinstance(written, WriteOk)
            assert written.replicas == ("n1", "n2")
            read = await cluster.get(0, KEY, level=level, needed=2)
            assert isinstance(read, ReadOk)
            assert read.record is not None
            assert (read.record.value, read.replicas) == (level.encode(), ("n1", "n2"))
    assert cluster.values_on_disk(KEY)[0] is None
    clock.wall_step_ms = 0
    await soon()
    assert bad.health.reasons == []
    for level in LEVELS:
        assert isinstance(await cluster.put(0, KEY, b"again", level=level, needed=3), WriteOk)
    assert abs(bad.ballots.now_ms() - clock.wall_ms()) <= 1


@pytest.mark.parametrize("step_ms", [3_000, -3_000])
async def test_a_step_within_what_is_allowed_stops_nothing(step_ms: int) -> None:
    cluster = await form_cluster()
    for number in range(60):
        if number == 20:
            cluster.nodes[0].clock.wall_step_ms = step_ms
        for at in range(3):
            for level in LEVELS:
                value = b"%d %d %s" % (number, at, level.encode())
                written = await cluster.put(at, b"by-%d-%s" % (at, level.encode()), value, level=level)
                assert isinstance(written, WriteOk)
                read = await cluster.get(at, b"by-%d-%s" % (at, level.encode()), level=level)
                assert isinstance(read, ReadOk)
                assert read.record is not None
                assert read.record.value == value
        await asyncio.sleep(0.02)
    assert abs(cluster.nodes[0].ballots.now_ms() - cluster.nodes[0].clock.wall_ms()) <= 1


async def test_three_clocks_that_are_far_apart_and_none_of_them_wrong() -> None:
    """Each is within what is allowed of a majority, though the first and the last are not of one another."""
    cluster = await form_cluster(wall_steps_ms={0: 4_000, 2: -4_000})
    await soon()
    assert [node.health.reasons for node in cluster.nodes] == [[], [], []]
    for level in LEVELS:
        for at in range(3):
            key = b"%d %s" % (at, level.encode())
            assert isinstance(await cluster.put(at, key, b"value", level=level, needed=3), WriteOk)


async def test_a_step_that_all_share_is_followed() -> None:
    """Somebody sets the time of the whole cluster right; nobody has to be started again."""
    cluster = await form_cluster()
    await soon()
    for node in cluster.nodes:
        node.clock.wall_step_ms = -HOUR_MS
    await soon()
    assert [node.health.reasons for node in cluster.nodes] == [[], [], []]
    assert all(abs(node.ballots.now_ms() - node.clock.wall_ms()) <= 1 for node in cluster.nodes)
    for level in LEVELS:
        assert isinstance(await cluster.put(0, KEY, b"later", level=level, needed=3), WriteOk)


async def test_of_two_members_that_differ_neither_takes_writes() -> None:
    cluster = await form_cluster(2)
    await soon()
    cluster.nodes[0].clock.wall_step_ms = HOUR_MS
    await soon()
    for at in (0, 1):
        refused = await cluster.put(at, KEY, b"refused", level=Level.WEAK)
        assert isinstance(refused, ReplicasUnavailable)
        assert "unknown which clock is right" in refused.reason
    cluster.nodes[0].clock.wall_step_ms = 0
    await soon()
    assert isinstance(await cluster.put(0, KEY, b"taken", level=Level.WEAK, needed=2), WriteOk)


async def test_a_node_that_hears_nobody_is_not_barred() -> None:
    """Alone it can't tell, and eventual writes go on."""
    cluster = await form_cluster()
    await soon()
    cluster.network.cut_off(0)
    cluster.network.treat(Fate.UNSENT, target=1)
    cluster.network.treat(Fate.UNSENT, target=2)
    await soon()
    assert all(not node.health.flags & HealthFlag.BAD_CLOCK for node in cluster.nodes)


async def test_peers_refuse_a_node_that_does_not_know_that_its_clock_is_off() -> None:
    """All that brings a ballot or a write of its; not its heartbeats, nor reads, nor the request to settle a key."""
    cluster = await form_cluster()
    bad = cluster.nodes[0]
    key = cluster.key_led_by(1)
    await soon()
    bad.clock_monitor.check = bad.clock_monitor._assess = lambda: None  # type: ignore[method-assign]
    bad.clock.wall_step_ms = HOUR_MS
    await soon()
    assert not bad.health.flags
    assert "n0 is off. It is 3600.0 s ahead of this node's" in (cluster.nodes[1].rejection_reason(0) or "")
    assert cluster.nodes[1].rejection_reason(2) is None
    for _ in range(20):
        await asyncio.sleep(SOON_S / 20)
        assert not cluster.nodes[1].peer_health.is_writable(0), "whatever it says of itself, and whoever beats"
    weak = await cluster.put(0, key, b"refused", level=Level.WEAK, needed=2, timeout_s=1)
    strong = await cluster.put(0, key, b"refused", timeout_s=1)
    assert isinstance(weak, Unknown)
    assert isinstance(strong, ReplicasUnavailable | Unknown)
    assert cluster.values_on_disk(key)[1:] == [None, None]
    ballot = bad.ballots.next_ballot()
    record = Record(ballot, ballot, True, b"refused")
    for request in (Prepare(key, ballot), Accept(key, record, NONE), Forward(key, PutChange(b"refused", ""), 2, 500)):
        assert isinstance(await sent(bad, 1, request), Unhealthy)
    for harmless in (ReadRecord(key, True), Forward(key, READ_BACK, 2, 500), Heartbeat(bad.clock.wall_ms(), 0, 0, 0)):
        assert isinstance(await sent(bad, 1, harmless), harmless.reply_type)
    bad.clock.wall_step_ms = 0
    await soon()
    assert cluster.nodes[1].rejection_reason(0) is None
    assert isinstance(await sent(bad, 1, Forward(key, PutChange(b"taken", ""), 2, 500)), ForwardReply)


async def sent(node: ClusterNode, node_id: int, request: object) -> object:
    answered: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    node.context.transport.send(node_id, request, lambda _, answer: answered.set_result(answer))  # type: ignore[arg-type]
    return await answered


# -- what was written with a clock that was wrong ----------------------------------------------------------------------


def afar(value: bytes, *, weak: bool, ahead_ms: int = HOUR_MS) -> Record:
    """A record of node 0 from an hour ahead."""
    ballot = ballot_of(WALL_START_MS + ahead_ms, 0, 0)
    return Record(ballot, ballot, weak, value)


async def hold(cluster: Cluster, record: Record, *node_ids: int) -> None:
    """These replicas take the record; then all nodes are started anew, so that no clock remembers it."""
    for node_id in node_ids:
        assert isinstance(await cluster.ask(node_id, Accept(KEY, record, NONE)), Accepted)
    await cluster.restart_all()
    await soon()


@pytest.mark.parametrize("at", [0, 1, 2])
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("weak", [True, False])
async def test_a_record_from_afar_is_read_overwritten_and_deleted(weak: bool, level: Level, at: int) -> None:
    """A weak write was acknowledged as superseded by it, and never seen: an hour long nobody could write that key."""
    cluster = await form_cluster()
    await hold(cluster, afar(b"afar", weak=weak), 0, 1, 2)
    read = await cluster.get(at, KEY, level=level)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"afar"
    await cluster.restart_all()  # the read has told the clock
    await soon()
    for value in (b"new", None, b"newer"):
        written = await cluster.put(at, KEY, value, level=level)  # type: ignore[arg-type]
        assert isinstance(written, WriteOk)
        for reader in range(3):
            found = await cluster.get(reader, KEY)
            assert isinstance(found, ReadOk)
            assert found.record is not None
            assert (found.record.value, found.record.version) == (value, written.version)


@pytest.mark.parametrize("needed", [1, 2])
async def test_a_record_from_afar_supersedes_nothing_where_a_replica_is_down(needed: int) -> None:
    """What was surely not sent to it is surely not there, so the write begins anew all the same."""
    cluster = await form_cluster()
    await hold(cluster, afar(b"afar", weak=True), 0, 1, 2)
    cluster.network.cut_off(0)
    written = await cluster.put(1, KEY, b"new", level=Level.WEAK, needed=needed)
    assert isinstance(written, WriteOk)
    read = await cluster.get(2, KEY)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"new"


async def test_a_write_that_somebody_took_is_not_begun_anew_nor_called_written() -> None:
    """Under another ballot it could be applied twice; as superseded by what was there before, it is never read."""
    cluster = await form_cluster()
    await hold(cluster, afar(b"afar", weak=True), 0, 2)
    first = await cluster.put(1, KEY, b"first", level=Level.WEAK, needed=2)
    assert isinstance(first, Unknown)
    second = await cluster.put(1, KEY, b"second", level=Level.WEAK, needed=2)
    assert isinstance(second, WriteOk), "the refusals have told the clock"
    for reader in range(3):
        read = await cluster.get(reader, KEY)
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"second"


async def test_who_reads_a_record_from_afar_writes_above_it() -> None:
    """Also through a node that holds no replica of the key, which hears of it by the read alone."""
    cluster = await form_cluster(4)
    key = cluster.key_without(3)
    record = afar(b"afar", weak=True)
    for node_id in cluster.topology.replicas_of(key)[:2]:
        await cluster.ask(node_id, Accept(key, record, NONE))
    await cluster.restart_all()
    await soon()
    cluster.network.treat(Fate.UNSENT, Accept)  # or the read's repair would tell all replicas
    await cluster.get(3, key, level=Level.WEAK, needed=3)
    cluster.network.heal()
    written = await cluster.put(3, key, b"new", level=Level.WEAK)
    assert isinstance(written, WriteOk)
    assert written.version > record.version


async def test_a_coordinator_writes_above_what_lies_in_its_own_replica() -> None:
    """Where one replica lacks the record from afar, that one takes the write, and one acknowledgement is enough."""
    cluster = await form_cluster()
    record = afar(b"afar", weak=True)
    await hold(cluster, record, 0, 1)
    assert isinstance(await cluster.ask(0, ReadRecord(KEY, True)), RecordReply)  # now it is in memory
    written = await cluster.put(0, KEY, b"new", level=Level.WEAK)
    assert isinstance(written, WriteOk)
    assert written.version > record.version


async def test_a_late_refusal_tells_the_clock() -> None:
    """The write had its one acknowledgement already, and the next one was hidden, too."""
    cluster = await form_cluster()
    record = afar(b"afar", weak=True)
    await hold(cluster, record, 0, 2)
    assert isinstance(await cluster.put(1, KEY, b"first", level=Level.WEAK), WriteOk)
    await soon()
    second = await cluster.put(1, KEY, b"second", level=Level.WEAK)
    assert isinstance(second, WriteOk)
    assert second.version > record.version


async def test_a_newer_write_of_a_clock_that_is_allowed_supersedes_as_ever() -> None:
    cluster = await form_cluster()
    await hold(cluster, afar(b"concurrent", weak=True, ahead_ms=4_500), 0, 1, 2)
    await cluster.put(1, KEY, b"older", level=Level.WEAK)
    assert cluster.values_on_disk(KEY) == [b"concurrent"] * 3


async def test_a_ballot_from_beyond_a_year_is_taken_by_nobody() -> None:
    cluster = await form_cluster()
    record = afar(b"never", weak=True, ahead_ms=AHEAD_MS_MAX + 86_400_000)
    for node_id in range(3):
        assert isinstance(await cluster.ask(node_id, Accept(KEY, record, NONE)), Unhealthy)
    written = await cluster.put(0, KEY, b"now", level=Level.WEAK, needed=3)
    assert isinstance(written, WriteOk)
    assert written.version < ballot_of(WALL_START_MS + HOUR_MS, 0, 0)


@pytest.mark.parametrize("level", LEVELS)
async def test_what_was_acknowledged_with_a_wrong_clock_before_anybody_could_tell(level: Level) -> None:
    """Two of three have started, an hour apart: nobody knows whose clock is right, and both take writes."""
    cluster = await form_cluster(wall_steps_ms={0: HOUR_MS}, without={2})
    acknowledged = await cluster.put(0, KEY, b"afar", level=level)
    assert isinstance(acknowledged, WriteOk)
    cluster.network.heal()
    await soon()
    assert cluster.nodes[0].health.flags == HealthFlag.BAD_CLOCK
    read = await cluster.get(2, KEY, level=level, needed=2)
    assert isinstance(read, ReadOk)
    cluster.nodes[0].clock.wall_step_ms = 0
    await soon()
    read = await cluster.get(1, KEY, level=Level.WEAK, needed=3)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"afar"
    for at, next_level in ((0, Level.WEAK), (1, Level.STRONG), (2, Level.EVENTUAL), (0, Level.STRONG)):
        written = await cluster.put(at, KEY, next_level.encode(), level=next_level, needed=2)
        assert isinstance(written, WriteOk)
        for reader in range(3):
            found = await cluster.get(reader, KEY)
            assert isinstance(found, ReadOk)
            assert found.record is not None
            assert (found.record.value, found.record.version) == (next_level.encode(), written.version)


# -- a full disk -------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def full(cluster: Cluster, node_id: int, free: int = RESERVE_BYTES - 1) -> AsyncIterator[None]:
    """The disk of that node has only so much room left."""
    folder = cluster.nodes[node_id].engine.directory
    folder.bytes_free = free
    await asyncio.sleep(2 * INTERVAL_S + SOON_S)
    yield
    folder.bytes_free = folder.bytes_total
    await asyncio.sleep(2 * INTERVAL_S + SOON_S)


async def test_a_node_with_a_full_disk_reads_and_does_not_write() -> None:
    cluster = await form_cluster()
    await cluster.put(0, KEY, b"before", needed=3)
    async with full(cluster, 0):
        for level in LEVELS:
            refused = await cluster.put(0, KEY, b"refused", level=level)
            assert isinstance(refused, NoDiskSpace)
            assert "Disk full" in refused.reason
            read = await cluster.get(0, KEY, level=level)
            assert isinstance(read, ReadOk)
            assert read.record is not None
            assert read.record.value == b"before"
        ballot = cluster.nodes[0].ballots.next_ballot()
        assert isinstance(await cluster.ask(0, Accept(KEY, Record(ballot, ballot, True, b"refused"), NONE)), Unhealthy)
        for at, level in ((1, Level.STRONG), (2, Level.WEAK), (1, Level.EVENTUAL)):
            for key in (KEY, cluster.key_led_by(0), cluster.key_led_by(1)):
                written = await cluster.put(at, key, b"through others", level=level, needed=2)
                assert isinstance(written, WriteOk)
                assert written.replicas == ("n1", "n2")
        read = await cluster.get(0, KEY)
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"through others", "a strong read through it asks the others"
        assert cluster.values_on_disk(KEY)[0] == b"before"
    for level in LEVELS:
        written = await cluster.put(0, KEY, b"after", level=level, needed=3)
        assert isinstance(written, WriteOk)


@pytest.mark.parametrize("kind", [ConditionKind.ALWAYS, ConditionKind.IF_VERSION])
async def test_a_write_is_done_while_two_nodes_take_each_other_for_its_primary(kind: ConditionKind) -> None:
    """Both have just handed over to a third, so they pass writes on; then one's disk fills, and only it knows."""
    cluster = await form_cluster()
    key = cluster.key_led_by(0)
    first = cluster.nodes[0]
    written = await cluster.put(0, key, b"before", needed=3)
    assert isinstance(written, WriteOk)
    third = cluster.topology.replicas_of(key)[2]
    cluster.nodes[third].health.on_healthy()
    await asyncio.sleep(HEARTBEAT_INTERVAL_S)
    cluster.network.treat(Fate.LOST, Heartbeat)
    first.engine.directory.bytes_free = RESERVE_BYTES - 1
    await until(lambda: first.health.flags)
    assert isinstance(await cluster.put(0, key, None, condition=Condition(kind, written.version)), WriteOk)
    assert first.coordinator.forwarded <= REDIRECTS_MAX


async def test_a_full_disk_is_not_filled_with_words_about_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where there is no room to give room back either, that was tried, and logged, a hundred times a second."""
    cluster = await form_cluster()
    reclaim = AsyncMock(side_effect=OutOfDiskSpace("no room"))
    monkeypatch.setattr(cluster.nodes[0].engine, "reclaim", reclaim)
    with capture_logs() as said:
        async with full(cluster, 0):
            await asyncio.sleep(10)
    assert 10 < reclaim.await_count < 50
    assert len([line for line in said if "cannot return the space" in line["event"]]) == 1


@pytest.mark.parametrize("are_full", [[0], [0, 1], [0, 1, 2]], ids=["one", "a majority", "all"])
async def test_deletions_and_locks_go_on_where_disks_are_full(are_full: list[int]) -> None:
    """On all replicas at once: a disk gets no room from what only the others have deleted."""
    cluster = await form_cluster()
    keys = [cluster.key_led_by(node_id) for node_id in range(3)]
    for key in keys:
        await cluster.put(1, key, b"large", needed=3)
    holder = Locker(cluster, "holder")
    assert isinstance(await holder.acquire(0, "job"), LockGranted)
    for node_id in are_full:
        cluster.nodes[node_id].engine.directory.bytes_free = RESERVE_BYTES - 1
    await asyncio.sleep(2 * INTERVAL_S + SOON_S)
    for at, level in enumerate(LEVELS):
        deleted = await cluster.put(at, keys[at], None, level=level, needed=3)
        assert isinstance(deleted, WriteOk), deleted
        assert cluster.values_on_disk(keys[at]) == [None] * 3
        renewed = await cluster.nodes[at].locks.renew("job", holder.token, 5.0)
        assert isinstance(renewed, LockGranted), renewed
    assert isinstance(await cluster.nodes[0].locks.release("job", holder.token, 5.0), LockReleased)
    assert isinstance(await Locker(cluster, "next").acquire(1, "job"), LockGranted)


@pytest.mark.parametrize(("unsettled_at", "at"), [(1, 0), (2, 0), (1, 1), (2, 2)])
async def test_a_strong_read_settles_through_the_nodes_that_have_room(unsettled_at: int, at: int) -> None:
    """The write-back of what only one replica holds, and the round where a promise forbids it."""
    cluster = await form_cluster()
    key = cluster.key_led_by(0)
    await cluster.put(0, key, b"settled", needed=3)
    async with full(cluster, 0):
        unsettled = await cluster.leave_unsettled(unsettled_at, key, b"unsettled")
        for node_id in (1, 2):
            await cluster.ask(node_id, Prepare(key, cluster.nodes[node_id].ballots.next_ballot(unsettled.ballot)))
        cluster.network.treat(Fate.LOST, ReadRecord, target=3 - unsettled_at)  # so that the unsettled one is seen
        cluster.network.treat(Fate.LOST, Prepare, target=0)  # else what it has may be settled as well
        read = await cluster.get(at, key)
        cluster.network.heal()
        assert isinstance(read, ReadOk)
        assert read.record is not None
        assert read.record.value == b"unsettled"
        assert cluster.values_on_disk(key) == [b"settled", b"unsettled", b"unsettled"]


async def test_a_node_with_a_full_disk_proposes_nothing() -> None:
    """A primary that others still take for well says that it can't, before anything is done: the next one can."""
    cluster = await form_cluster()
    key = cluster.key_led_by(0)
    await soon()
    cluster.network.treat(Fate.SILENT, Heartbeat)  # nobody hears of it
    cluster.nodes[0].engine.directory.bytes_free = 0
    await asyncio.sleep(2 * INTERVAL_S)
    written = await cluster.put(1, key, b"through the next", needed=2)
    assert isinstance(written, WriteOk)
    assert written.replicas == ("n1", "n2")


async def test_a_disk_at_the_edge_does_not_flap() -> None:
    """Writes are taken again only with a quarter of the reserve to spare."""
    cluster = await form_cluster()
    node = cluster.nodes[0]
    async with full(cluster, 0):
        node.engine.directory.bytes_free = int(RESERVE_BYTES * RESUME_FACTOR) - 1
        await asyncio.sleep(2 * INTERVAL_S)
        assert node.health.flags == HealthFlag.READ_ONLY
        node.engine.directory.bytes_free = int(RESERVE_BYTES * RESUME_FACTOR)
        await asyncio.sleep(2 * INTERVAL_S)
        assert not node.health.flags
        node.engine.directory.bytes_free = RESERVE_BYTES
        await asyncio.sleep(2 * INTERVAL_S)
        assert not node.health.flags


async def test_a_small_disk_keeps_a_twentieth() -> None:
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
async def test_a_disk_without_any_room_ends_nothing(reserve_bytes: int) -> None:
    """The transaction under way waits; what it holds is told to nobody before it is written."""
    cluster = await form_cluster()
    cluster.nodes[0].disk_monitor.reserve_bytes = reserve_bytes
    await cluster.put(0, KEY, b"before", needed=3)
    folder = cluster.nodes[0].engine.directory
    folder.bytes_free = 0
    written = asyncio.ensure_future(cluster.put(1, KEY, b"during", needed=3))
    await asyncio.sleep(4 * INTERVAL_S)
    assert not written.done()
    assert cluster.nodes[0].health.flags == HealthFlag.READ_ONLY | HealthFlag.STUCK
    assert isinstance(await cluster.put(0, KEY, None), NoDiskSpace), "it could only wait"
    assert cluster.values_on_disk(KEY) == [b"before", b"during", b"during"]
    folder.bytes_free = folder.bytes_total
    outcome = await written
    assert isinstance(outcome, WriteOk)
    assert outcome.acks == 3
    await asyncio.sleep(4 * INTERVAL_S)
    assert cluster.values_on_disk(KEY)[0] == b"during"
    assert not cluster.nodes[0].health.flags
