"""Tests expiring values on nodes whose wall clocks differ. Once a value is reported as expired, it never returns.

Ballot clocks follow the wall clocks, so the nodes disagree about when a value expires.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AppendAction, OperationResult
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    Conflict,
    ListOk,
    ReadOk,
    ReplicasUnavailable,
    WriteOk,
)
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Forward,
    ForwardReply,
    ReadBackResult,
    ReadRecord,
    RecordReply,
)
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import Record
from tests.support import commands
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster, until
from tests.support.tiers import quick_first
from tests.support.write_requests import ChangeRequest, WriteRequest, writes_of

pytestmark = pytest.mark.usefixtures("slow_background_checks")

BEHIND = 0
ON_TIME = 1
AHEAD = 2
NODES = (BEHIND, ON_TIME, AHEAD)
STEP_MS = 2_000
TTL_MS = 10_000
HOUR_MS = 3_600_000
CREATE = Condition(ConditionKind.IF_ABSENT)
WEAK_LEVELS = (Level.WEAK, Level.EVENTUAL)


@pytest_asyncio.fixture
async def skewed() -> AsyncIterator[Cluster]:
    """A cluster whose slowest and fastest clocks are 4 s apart, which is within the allowed 5 s."""
    yield await form_cluster(wall_steps_ms={BEHIND: -STEP_MS, AHEAD: STEP_MS})


async def put_version(cluster: Cluster, via: int, key: bytes, value: bytes, **options: object) -> int:
    outcome = await cluster.put(via, key, value, **options)  # type: ignore[arg-type]
    assert isinstance(outcome, WriteOk), outcome
    return outcome.version


async def read_value(
    cluster: Cluster, via: int, key: bytes, level: Level = Level.STRONG, needed: int | None = None
) -> bytes | None:
    outcome = await cluster.get(via, key, level=level, needed=needed)
    assert isinstance(outcome, ReadOk), outcome
    return outcome.record.value if outcome.record is not None else None


async def list_keys(cluster: Cluster, via: int, level: Level) -> list[bytes]:
    outcome = await cluster.page(via, b"", level=level)
    assert isinstance(outcome, ListOk), outcome
    return [entry.key for entry in outcome.entries]


async def sleep_until(cluster: Cluster, via: int, expiry_ms: int) -> None:
    """Sleep until just after the wall clock of node `via` shows `expiry_ms`."""
    await asyncio.sleep(max(0.0, (expiry_ms - cluster.nodes[via].clock.wall_ms() + 2) / 1000))


def expiry_ms_of(cluster: Cluster, key: bytes) -> int:
    """Return the expiry time of the key's value, on which all replicas must agree."""
    states = [node.replica.peek(key) for node in cluster.nodes]
    (expiry_ms,) = {state.record.expires_at_ms for state in states if state is not None and state.record is not None}
    return expiry_ms


@pytest.mark.parametrize("primary", quick_first(1, NODES))
@pytest.mark.parametrize("writer", quick_first(2, NODES))
@pytest.mark.parametrize(("level", "step_ms"), [*((level, STEP_MS) for level in Level), (Level.STRONG, 2 * STEP_MS)])
@pytest.mark.usefixtures("stored_order")
async def test_strong_reads_never_return_a_value_after_it_expired(
    primary: int, writer: int, level: Level, step_ms: int
) -> None:
    """The reads rotate over all nodes, from well before the expiry until well after it.

    With the larger step, the outer two nodes reject each other's writes, and the middle node accepts both.
    """
    skewed = await form_cluster(wall_steps_ms={BEHIND: -step_ms, AHEAD: step_ms})
    key = skewed.key_with_primary(primary)
    await put_version(skewed, writer, key, b"value", ttl_ms=TTL_MS, level=level)
    seen: list[bytes | None] = []
    for step in range(200):
        seen.append(await read_value(skewed, NODES[step % 3], key))
        await asyncio.sleep(0.1)

    assert seen[0] == b"value"
    assert seen[-1] is None
    first_absent = seen.index(None)
    assert set(seen[first_absent:]) == {None}
    assert skewed.values_on_disk(key) == [None, None, None]


@pytest.mark.parametrize("via", NODES)
@pytest.mark.usefixtures("stored_order")
async def test_value_expires_on_time_when_the_clocks_agree(via: int) -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(ON_TIME)
    begun_ms = cluster.nodes[via].clock.wall_ms()
    await put_version(cluster, via, key, b"value", ttl_ms=TTL_MS)
    expiry_ms = expiry_ms_of(cluster, key)
    assert begun_ms + TTL_MS <= expiry_ms <= cluster.nodes[via].clock.wall_ms() + TTL_MS

    await sleep_until(cluster, via, expiry_ms - 200)
    assert [await read_value(cluster, node_id, key, level) for level in Level for node_id in NODES] == [b"value"] * 9
    await sleep_until(cluster, via, expiry_ms + 1)
    assert [await read_value(cluster, node_id, key, level) for level in WEAK_LEVELS for node_id in NODES] == [None] * 6
    assert cluster.values_on_disk(key) == [b"value"] * 3, "a weak read must not commit the expiry"
    assert [await read_value(cluster, node_id, key) for node_id in NODES] == [None] * 3


@pytest.mark.usefixtures("stored_order")
async def test_weak_reads_use_the_clock_of_the_coordinator(skewed: Cluster) -> None:
    key = skewed.key_with_primary(ON_TIME)
    await put_version(skewed, ON_TIME, key, b"value", ttl_ms=TTL_MS)
    await sleep_until(skewed, ON_TIME, expiry_ms_of(skewed, key))

    for level in WEAK_LEVELS:
        assert [await read_value(skewed, via, key, level) for via in NODES] == [b"value", None, None]
        assert [await read_value(skewed, via, key, level, needed=3) for via in NODES] == [b"value", None, None]
        assert [await list_keys(skewed, via, level) for via in NODES] == [[key], [], []]


@pytest.mark.parametrize("via", quick_first(1, NODES))
@pytest.mark.parametrize("primary", NODES)
@pytest.mark.usefixtures("stored_order")
async def test_create_succeeds_on_any_node_once_the_expiry_was_reported(
    skewed: Cluster, via: int, primary: int
) -> None:
    """This includes a node by whose clock the value has not expired yet."""
    key = skewed.key_with_primary(primary)
    await put_version(skewed, ON_TIME, key, b"old", ttl_ms=TTL_MS)
    assert isinstance(await skewed.put(via, key, b"too soon", condition=CREATE), Conflict)
    await sleep_until(skewed, AHEAD, expiry_ms_of(skewed, key))
    assert await read_value(skewed, AHEAD, key) is None

    version = await put_version(skewed, via, key, b"new", condition=CREATE)
    for node_id in NODES:
        found = await skewed.get(node_id, key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert (found.record.version, found.record.value, found.record.expires_at_ms) == (version, b"new", 0)


@pytest.mark.parametrize("via", NODES)
async def test_create_over_an_expired_value_succeeds_without_a_prior_read(skewed: Cluster, via: int) -> None:
    key = skewed.key_with_primary(BEHIND)
    await put_version(skewed, ON_TIME, key, b"old", ttl_ms=TTL_MS)
    await sleep_until(skewed, via, expiry_ms_of(skewed, key))

    await put_version(skewed, via, key, b"new", condition=CREATE)
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [b"new"] * 3


@pytest.mark.parametrize(("coordinator", "primary"), [(BEHIND, AHEAD), (AHEAD, BEHIND)])
@pytest.mark.usefixtures("stored_order")
async def test_later_clock_of_coordinator_and_primary_decides_the_expiry(
    skewed: Cluster, coordinator: int, primary: int
) -> None:
    key = skewed.key_with_primary(primary)
    await put_version(skewed, ON_TIME, key, b"old", ttl_ms=TTL_MS)
    await sleep_until(skewed, AHEAD, expiry_ms_of(skewed, key))

    await put_version(skewed, coordinator, key, b"new", condition=CREATE)


@pytest.mark.parametrize("condition", [ConditionKind.IF_VERSION, ConditionKind.IF_EXISTS])
@pytest.mark.parametrize("via", NODES)
async def test_conditional_write_on_an_expired_value_fails_and_commits_the_expiry(
    skewed: Cluster, via: int, condition: ConditionKind
) -> None:
    key = skewed.key_with_primary(BEHIND)
    version = await put_version(skewed, ON_TIME, key, b"old", ttl_ms=TTL_MS)
    await sleep_until(skewed, via, expiry_ms_of(skewed, key))

    outcome = await skewed.put(via, key, b"new", condition=Condition(condition, version))
    assert isinstance(outcome, Conflict)
    assert outcome.version is None
    assert outcome.acks >= 2
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [None] * 3
    assert isinstance(await skewed.put(via, key, b"new", condition=Condition(condition, version)), Conflict)


async def test_deleting_an_expired_value_succeeds(skewed: Cluster) -> None:
    key = skewed.key_with_primary(BEHIND)
    await put_version(skewed, ON_TIME, key, b"old", ttl_ms=TTL_MS)
    await sleep_until(skewed, ON_TIME, expiry_ms_of(skewed, key))
    outcome = await commands.submit(skewed.nodes[ON_TIME], WriteRequest(key, None, "", Level.STRONG, 2, 5.0))
    assert isinstance(outcome, WriteOk)
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [None] * 3


@pytest.mark.parametrize("level", quick_first(1, list(Level)))
@pytest.mark.usefixtures("stored_order")
async def test_write_without_ttl_removes_the_expiry(skewed: Cluster, level: Level) -> None:
    key = skewed.key_with_primary(ON_TIME)
    await put_version(skewed, AHEAD, key, b"short", ttl_ms=TTL_MS)
    await put_version(skewed, AHEAD, key, b"long", level=level)
    await asyncio.sleep(10 * TTL_MS / 1000)
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [b"long"] * 3


@pytest.mark.usefixtures("stored_order")
async def test_strong_listing_commits_the_expiry_of_the_keys_that_it_omits(skewed: Cluster) -> None:
    key = skewed.key_with_primary(ON_TIME)
    long_lived = skewed.key_with_primary(BEHIND)
    await put_version(skewed, ON_TIME, key, b"value", ttl_ms=TTL_MS)
    await put_version(skewed, ON_TIME, long_lived, b"value", ttl_ms=100 * TTL_MS)
    assert set(await list_keys(skewed, BEHIND, Level.STRONG)) == {key, long_lived}
    await sleep_until(skewed, AHEAD, expiry_ms_of(skewed, key))

    assert await list_keys(skewed, AHEAD, Level.STRONG) == [long_lived]
    assert await list_keys(skewed, BEHIND, Level.STRONG) == [long_lived]
    assert skewed.values_on_disk(long_lived) == [b"value"] * 3


@pytest.mark.usefixtures("stored_order")
async def test_newer_weak_write_survives_the_expiry_of_an_older_value(skewed: Cluster) -> None:
    """The tombstone keeps the version of the expired value. With a new version, it would supersede the weak write."""
    key = skewed.key_with_primary(ON_TIME)
    first = await put_version(skewed, ON_TIME, key, b"short", ttl_ms=TTL_MS)
    expiry_ms = expiry_ms_of(skewed, key)
    skewed.network.cut_off(BEHIND)
    weak = await put_version(skewed, BEHIND, key, b"weak", level=Level.EVENTUAL)
    assert unix_ms_of(weak) < expiry_ms
    await sleep_until(skewed, ON_TIME, expiry_ms)
    found = await skewed.get(ON_TIME, key)
    assert isinstance(found, ReadOk)
    assert found.record is not None
    assert (found.record.value, found.record.version) == (None, first)
    skewed.network.rejoin(BEHIND)

    await read_value(skewed, BEHIND, key)  # The tombstone reaches this replica and displaces the weak write.
    await until(lambda: skewed.values_on_disk(key) == [b"weak"] * 3)
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [b"weak"] * 3


@pytest.mark.usefixtures("stored_order")
async def test_fences_survive_the_expiry_of_the_value(skewed: Cluster) -> None:
    key = skewed.key_with_primary(ON_TIME)
    ballot = skewed.nodes[ON_TIME].ballots.next_ballot()
    record = Record(ballot, ballot, False, b"v", "", unix_ms_of(ballot) + 1, {"lock": 7})
    for node_id in NODES:
        await skewed.send(node_id, Accept(key, record, NONE))
    await asyncio.sleep(1)
    found = await skewed.get(ON_TIME, key)
    assert isinstance(found, ReadOk)
    assert found.record is not None
    assert (found.record.value, found.record.fences, found.record.expires_at_ms) == (None, {"lock": 7}, 0)


@pytest.mark.usefixtures("stored_order")
async def test_expiry_is_not_reported_until_its_tombstone_is_committed(skewed: Cluster) -> None:
    key = skewed.key_with_primary(AHEAD)
    await put_version(skewed, ON_TIME, key, b"value", ttl_ms=TTL_MS)
    await sleep_until(skewed, AHEAD, expiry_ms_of(skewed, key))
    skewed.network.add_rule(Delivery.LOST, Accept, source=AHEAD)
    assert not isinstance(await skewed.get(AHEAD, key, timeout_s=1), ReadOk)
    create = await skewed.put(AHEAD, key, b"new", condition=Condition(ConditionKind.IF_EXISTS), timeout_s=1)
    assert isinstance(create, ReplicasUnavailable), "not applied, because only the tombstone was proposed"
    skewed.network.heal()

    assert await read_value(skewed, AHEAD, key) is None
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [None] * 3


async def test_majority_commits_an_expiry_while_one_replica_is_down(skewed: Cluster) -> None:
    key = skewed.key_with_primary(BEHIND)
    await put_version(skewed, ON_TIME, key, b"value", ttl_ms=TTL_MS)
    skewed.network.cut_off(BEHIND)
    await sleep_until(skewed, AHEAD, expiry_ms_of(skewed, key))
    assert await read_value(skewed, AHEAD, key) is None
    skewed.network.rejoin(BEHIND)
    assert await read_value(skewed, BEHIND, key, Level.WEAK) == b"value"
    assert await read_value(skewed, BEHIND, key) is None
    await until(lambda: skewed.values_on_disk(key) == [None] * 3)


async def test_late_copy_of_an_expired_value_does_not_restore_it(skewed: Cluster) -> None:
    """The copy arrives both as an accept and as a displaced write."""
    key = skewed.key_with_primary(BEHIND)
    await put_version(skewed, ON_TIME, key, b"value", ttl_ms=TTL_MS, level=Level.WEAK, needed=3)
    state = skewed.nodes[BEHIND].replica.peek(key)
    assert state is not None
    assert state.record is not None
    old = state.record
    await sleep_until(skewed, AHEAD, old.expires_at_ms)
    assert await read_value(skewed, AHEAD, key) is None
    for node in skewed.nodes:
        await skewed.send(node.node_id, Accept(key, old, NONE))
        node.displaced_writes.add(key, old)
    await until(lambda: not any(len(node.displaced_writes) for node in skewed.nodes))
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [None] * 3


@pytest.mark.usefixtures("stored_order")
async def test_primary_ignores_a_request_time_far_in_the_future(skewed: Cluster) -> None:
    """A node whose clock is an hour ahead must not be able to expire a live value."""
    key = skewed.key_with_primary(ON_TIME)
    await put_version(skewed, ON_TIME, key, b"value", ttl_ms=60_000)
    hour_ahead_ms = skewed.nodes[ON_TIME].clock.wall_ms() + 3_600_000
    reply = await skewed.send(ON_TIME, Forward(key, ReadBack(now_ms=hour_ahead_ms), 2, 1_000))  # type: ignore[arg-type]
    assert isinstance(reply, ForwardReply)
    assert isinstance(reply.outcome, ReadBackResult)
    assert reply.outcome.record is not None
    assert reply.outcome.record.value == b"value"
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [b"value"] * 3


@pytest.mark.parametrize("step_ms", [-3_600_000, 3_600_000])
@pytest.mark.usefixtures("stored_order")
async def test_node_with_a_bad_clock_lets_the_primary_decide_the_expiry(step_ms: int) -> None:
    cluster = await form_cluster(wall_steps_ms={AHEAD: step_ms})
    await until(lambda: not cluster.nodes[AHEAD].peer_health.is_clock_right)
    key = cluster.key_with_primary(ON_TIME)
    await put_version(cluster, ON_TIME, key, b"value", ttl_ms=TTL_MS)
    assert await read_value(cluster, AHEAD, key) == b"value"
    assert await list_keys(cluster, AHEAD, Level.STRONG) == [key]
    await sleep_until(cluster, ON_TIME, expiry_ms_of(cluster, key))
    assert await list_keys(cluster, AHEAD, Level.STRONG) == []
    assert await read_value(cluster, AHEAD, key) is None


@pytest.mark.parametrize(("count", "ahead"), [(3, [0]), (5, [0]), (5, [0, 1])])
async def test_earlier_clock_decides_while_no_majority_agrees_on_the_time(count: int, ahead: list[int]) -> None:
    up = count // 2 + 1
    steps_ms = dict.fromkeys(ahead, 3_600_000)
    cluster = await form_cluster(count, replicas=count, wall_steps_ms=steps_ms, down=range(up, count))
    key = cluster.key_with_primary(0)
    await put_version(cluster, up - 1, key, b"value", ttl_ms=TTL_MS)
    for expected in (b"value", None):
        for level in (*WEAK_LEVELS, Level.STRONG):
            assert [await read_value(cluster, via, key, level, up) for via in range(up)] == [expected] * up
        await asyncio.sleep(TTL_MS / 1000)


async def test_clock_that_is_known_to_be_behind_does_not_keep_values_alive() -> None:
    cluster = await form_cluster(wall_steps_ms={1: -3_600_000})
    await until(lambda: not cluster.nodes[1].peer_health.is_clock_right)
    await put_version(cluster, 0, b"key", b"value", ttl_ms=TTL_MS)
    cluster.network.cut_off(2)
    await cluster.start_node(0, await cluster.kill(0))
    await asyncio.sleep(TTL_MS / 1000)
    assert await read_value(cluster, 0, b"key", Level.WEAK, 1) is None


@pytest.mark.parametrize(
    ("count", "steps_ms"), [(3, [-HOUR_MS, 0]), (5, [-HOUR_MS, HOUR_MS, 0]), (5, [-HOUR_MS, -HOUR_MS, 0])]
)
async def test_agreed_time_shows_the_right_clock_after_a_crash(count: int, steps_ms: list[int]) -> None:
    cluster = await form_cluster(count, replicas=count)
    for node_id in range(count):
        await put_version(cluster, node_id, b"other", b"", level=Level.WEAK)
    await asyncio.sleep(2)
    directories = [await cluster.kill(node_id) for node_id in range(count)]
    for node_id, step_ms in enumerate(steps_ms):
        await cluster.start_node(node_id, directories[node_id], step_ms)
        await cluster.get(node_id, b"other", level=Level.WEAK)  # Unlike a write, a read keeps the agreed time.
        await asyncio.sleep(5)

    up, key = len(steps_ms), cluster.key_with_primary(0)
    assert abs(cluster.nodes[0].ballots.now_ms() - cluster.nodes[up - 1].clock.wall_ms()) < 1000
    await put_version(cluster, up - 1, key, b"value", ttl_ms=TTL_MS)
    for expected in (b"value", None):
        for level in (Level.WEAK, Level.STRONG):
            assert [await read_value(cluster, via, key, level, up) for via in range(up)] == [expected] * up
        await asyncio.sleep(TTL_MS / 1000)


@pytest.mark.parametrize("right", [0, 2], ids=["the right node saw the correction", "the right node missed it"])
@pytest.mark.usefixtures("stored_order")
async def test_node_that_stopped_while_all_clocks_were_ahead_deletes_no_live_value(right: int) -> None:
    cluster = await form_cluster(wall_steps_ms=dict.fromkeys(NODES, HOUR_MS))
    for node_id in NODES:
        await put_version(cluster, node_id, b"other", b"", level=Level.WEAK)
    directories = {2: await cluster.kill(2)}
    for node in cluster.nodes:
        node.clock.wall_step_ms = 0
    await asyncio.sleep(2)
    await put_version(cluster, 0, key := cluster.key_with_primary(2), b"value", ttl_ms=HOUR_MS // 2)
    directories |= {node_id: await cluster.kill(node_id) for node_id in (0, 1)}
    for node_id in (0, 2):
        await cluster.start_node(node_id, directories[node_id], 0 if node_id == right else HOUR_MS)
    await asyncio.sleep(10)
    assert [await read_value(cluster, via, key) for via in (0, 2)] == [b"value"] * 2


@pytest.mark.usefixtures("stored_order")
async def test_node_that_has_written_alone_does_not_follow_a_later_clock() -> None:
    cluster = await form_cluster(wall_steps_ms=dict.fromkeys(NODES, HOUR_MS))
    for node_id in NODES:
        await put_version(cluster, node_id, b"other", b"", level=Level.WEAK)
    directories = [await cluster.kill(node_id) for node_id in NODES]
    node = await cluster.start_node(0, directories[0])
    await until(lambda: node.health.serves_weak_alone)
    await put_version(cluster, 0, key := cluster.key_with_primary(1), b"value", ttl_ms=HOUR_MS // 2, level=Level.WEAK)
    await cluster.start_node(1, directories[1], HOUR_MS)
    await asyncio.sleep(10)
    assert [await read_value(cluster, via, key) for via in (0, 1)] == [b"value"] * 2


async def test_restarted_node_drops_no_waiting_change_before_it_has_compared_its_clock() -> None:
    cluster = await form_cluster()
    cluster.network.cut_off(0)
    accepted = asyncio.get_running_loop().create_future()
    cluster.nodes[0].outbox.begin_change(
        writes_of(ChangeRequest(b"key", AddAction(), 60_000, Level.WEAK, 5)), accepted.set_result
    )
    assert isinstance(await accepted, OperationResult)
    directory = await cluster.kill(0)
    cluster.network.heal()
    cluster.network.add_rule(Delivery.SILENT, Heartbeat, source=0)
    node = await cluster.start_node(0, directory)
    node.clock.wall_step_ms = 3_600_000
    node.ballots.sync_with_wall_clock(0, is_shared=True)
    await asyncio.sleep(2)
    node.clock.wall_step_ms = 0
    cluster.network.heal()
    await until(lambda: not node.outbox.store.by_partition)
    assert await read_value(cluster, 1, b"key") == b"1"


@pytest.mark.parametrize("appends_first", [True, False])
async def test_node_that_restarts_alone_discards_a_change_only_after_running_for_its_ttl(appends_first: bool) -> None:
    """The appends end with their key, whose expiry time a right clock has set."""
    cluster = await form_cluster()
    await put_version(cluster, 0, b"key", b"", ttl_ms=60_000, needed=3)
    for node_id in (1, 2):
        cluster.network.cut_off(node_id)

    async def append_twice() -> None:
        for _ in range(2):  # The last change is never discarded.
            accepted = asyncio.get_running_loop().create_future()
            request = ChangeRequest(b"key", AppendAction(b"x", "", 100), 60_000, Level.WEAK, 5)
            cluster.nodes[0].outbox.begin_change(writes_of(request), accepted.set_result)
            assert isinstance(await accepted, OperationResult)

    if appends_first:
        await append_twice()
    await cluster.add(0, directory=await cluster.kill(0), wall_step_ms=30_000)
    await (node := cluster.nodes[0]).load()
    await node.start()
    if not appends_first:
        await until(lambda: node.health.serves_weak_alone)
        await append_twice()
    for waiting in (2, 1):
        await asyncio.sleep(40)
        node.outbox.delivery.discard_expired()
        assert len(node.outbox.store.by_key[b"key"].changes) == waiting


@pytest.mark.usefixtures("stored_order")
async def test_expiry_time_is_equal_on_all_replicas_and_survives_a_restart(skewed: Cluster) -> None:
    key = skewed.key_with_primary(AHEAD)
    await put_version(skewed, BEHIND, key, b"value", ttl_ms=TTL_MS)
    replies = [await skewed.send(node_id, ReadRecord(key, False)) for node_id in NODES]
    expiries = {reply.record.expires_at_ms for reply in replies if isinstance(reply, RecordReply) and reply.record}
    await skewed.restart_all()
    replies = [await skewed.send(node_id, ReadRecord(key, False)) for node_id in NODES]
    assert {
        reply.record.expires_at_ms for reply in replies if isinstance(reply, RecordReply) and reply.record
    } == expiries
    assert len(expiries) == 1
    await sleep_until(skewed, ON_TIME, expiries.pop())
    assert [await read_value(skewed, node_id, key) for node_id in NODES] == [None] * 3
