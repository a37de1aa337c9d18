"""Tests digest reads, in which strong reads share one message that compares ballots.

A read falls back to its own request whenever the replicas may disagree.
"""

import asyncio
from collections.abc import Iterable

import pytest

from kvstore.cluster.coordination.reading import digest_reads
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import FencedReadOutcome, ReadOk, ReadOutcome, ReadRequest, TimedOut, WriteOk
from kvstore.cluster.protocol.messages.replication import (
    UNKNOWN_BALLOT,
    Accept,
    AcceptMany,
    DigestRead,
    DigestReply,
    PeerReply,
    ReadRecord,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.integration.cluster.request_helpers import timed
from tests.support.in_process_cluster import MANY_KEYS, ROUND_TRIP_S, Cluster, Delivery, form_cluster, until
from tests.support.message_recorder import RequestsWithSource, record_requests, record_requests_with_source

KEYS = MANY_KEYS[:20]


async def with_equal_replicas(keys: Iterable[bytes] = KEYS, *, down: int | None = 2) -> Cluster:
    """Return a cluster whose replicas agree on the keys. Node `down` is cut off, so all reads go to the same peer."""
    cluster = await form_cluster()
    for outcome in await asyncio.gather(*(cluster.put(0, key, b"value of " + key, needed=3) for key in keys)):
        assert isinstance(outcome, WriteOk)
    if down is not None:
        cluster.network.cut_off(down)
    return cluster


def request_types(recorded: RequestsWithSource) -> list[type]:
    return [type(request) for _, _, request in recorded]


async def get_all(
    cluster: Cluster, keys: Iterable[bytes], via: int = 0, timeout_s: float = 5.0
) -> list[FencedReadOutcome]:
    """Read all keys in the same event loop iteration."""
    return await asyncio.gather(*(cluster.get(via, key, timeout_s=timeout_s) for key in keys))


def values_of(outcomes: Iterable[object]) -> list[bytes | None]:
    """Check that all reads succeeded and return their values, with None for an absent key."""
    found = list(outcomes)
    assert all(isinstance(outcome, ReadOk) for outcome in found), found
    return [outcome.record.value if outcome.record else None for outcome in found if isinstance(outcome, ReadOk)]


# -- Replicas agree ----------------------------------------------------------------------------------------------------


async def test_reads_of_one_tick_share_one_message() -> None:
    cluster = await with_equal_replicas()
    recorded = record_requests_with_source(cluster)
    outcomes = await get_all(cluster, KEYS)
    assert recorded == [(0, 1, DigestRead(KEYS))]
    assert values_of(outcomes) == [b"value of " + key for key in KEYS]
    receipts = {(outcome.acks, outcome.replicas) for outcome in outcomes if isinstance(outcome, ReadOk)}
    assert receipts == {(2, ("n0", "n1"))}
    assert len(cluster.nodes[0].context.deadlines) == 0


async def test_peers_take_turns_to_confirm_all_reads_of_a_tick() -> None:
    cluster = await with_equal_replicas(down=None)
    recorded = record_requests_with_source(cluster)
    for _ in range(2):
        assert values_of(await get_all(cluster, KEYS)) == [b"value of " + key for key in KEYS]
    assert sorted(recorded) == [(0, 1, DigestRead(KEYS)), (0, 2, DigestRead(KEYS))]


async def test_absent_key_is_confirmed_by_a_digest_read() -> None:
    cluster = await with_equal_replicas()
    missing = [b"missing-%d" % number for number in range(3)]
    assert values_of(await get_all(cluster, missing)) == [None] * 3
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, missing)) == [None] * 3
    assert request_types(recorded) == [DigestRead]


async def test_digest_read_with_many_keys_is_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_reads, "KEYS_MAX", 8)
    cluster = await with_equal_replicas()
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, KEYS)) == [b"value of " + key for key in KEYS]
    assert [len(request.keys) for _, _, request in recorded if isinstance(request, DigestRead)] == [8, 8, 4]


async def test_replica_returns_ballots_only_for_cached_committed_keys_while_healthy() -> None:
    cluster = await with_equal_replicas([b"there", b"cold"])
    node = cluster.nodes[1]
    node.replica.states.cache.remove(b"cold")
    await cluster.send(1, ReadRecord(b"absent", value=True))
    node.disk_ready.clear()
    ballot = node.ballots.next_ballot()
    replied: list[PeerReply] = []
    accept = Accept(b"uncommitted", Record(ballot, ballot, False, b"value"), NONE)
    await cluster.send(1, ReadRecord(b"uncommitted", value=True))
    node.on_request(accept, 0, lambda _, reply: replied.append(reply), 0)
    digest_read = DigestRead([b"there", b"cold", b"absent", b"uncommitted"])
    there = node.replica.peek(b"there")
    assert there is not None
    assert await cluster.send(1, digest_read) == DigestReply([there.ballot, UNKNOWN_BALLOT, NONE, UNKNOWN_BALLOT])  # type: ignore[arg-type]
    assert replied == []
    node.disk_ready.set()
    await until(lambda: replied)
    assert await cluster.send(1, digest_read) == DigestReply([there.ballot, UNKNOWN_BALLOT, NONE, ballot])  # type: ignore[arg-type]
    node.health.set_flag(HealthFlag.RECOVERING, "for the test")
    assert await cluster.send(1, digest_read) == DigestReply([UNKNOWN_BALLOT] * 4)  # type: ignore[arg-type]


# -- Replicas differ or may differ -------------------------------------------------------------------------------------


@pytest.mark.parametrize("lagging", [0, 1])
@pytest.mark.usefixtures("stored_order")
async def test_read_returns_the_newer_record_when_replicas_differ(lagging: int) -> None:
    """Either replica may have missed the write. Only the differing key needs a full read."""
    cluster = await with_equal_replicas(down=None)
    key = cluster.key_with_primary(2)
    await cluster.put(2, key, b"old", needed=3)
    cluster.network.add_rule(Delivery.LOST, Accept, target=lagging)
    assert isinstance(await cluster.put(2, key, b"new"), WriteOk)
    cluster.network.heal()
    cluster.network.cut_off(2)
    recorded = record_requests_with_source(cluster)
    others = [other for other in KEYS if other != key]
    found = values_of(await get_all(cluster, [*others, key]))
    assert found == [*(b"value of " + other for other in others), b"new"]
    assert request_types(recorded)[0] is DigestRead
    assert {request.key for _, _, request in recorded if isinstance(request, ReadRecord)} == {key}
    assert cluster.values_on_disk(key) == [b"new"] * 3, "the read must have repaired the lagging replica"


async def test_value_on_one_replica_is_committed_before_it_is_returned() -> None:
    cluster = await with_equal_replicas()
    await cluster.accept_on_one_replica(0, KEYS[0], b"unsettled")
    assert values_of(await get_all(cluster, KEYS[:3])) == [b"unsettled", *(b"value of " + key for key in KEYS[1:3])]
    assert cluster.values_on_disk(KEYS[0])[:2] == [b"unsettled"] * 2


async def test_key_that_only_one_replica_knows_is_not_reported_as_absent() -> None:
    cluster = await with_equal_replicas()
    here = b"only here"
    there = b"only there"
    assert values_of(await get_all(cluster, [here, there])) == [None, None]
    await cluster.accept_on_one_replica(0, here, b"value")
    await cluster.accept_on_one_replica(1, there, b"value")
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, [here, there])) == [b"value", b"value"]
    assert request_types(recorded)[0] is DigestRead
    assert all(cluster.values_on_disk(key)[:2] == [b"value", b"value"] for key in (here, there))


async def test_key_uncached_on_the_peer_falls_back_to_a_single_read() -> None:
    cluster = await with_equal_replicas()
    cluster.nodes[1].replica.states.cache.remove(KEYS[3])
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, KEYS)) == [b"value of " + key for key in KEYS]
    assert [(type(request), getattr(request, "key", None)) for _, _, request in recorded] == [
        (DigestRead, None),
        (ReadRecord, KEYS[3]),
    ]


async def test_read_waits_until_the_peer_has_the_value_on_disk() -> None:
    """The third replica is down, so a power failure could otherwise lose a value that a client has read."""
    cluster = await with_equal_replicas(down=None)
    key = cluster.key_with_primary(0)
    cluster.nodes[1].disk_ready.clear()
    assert isinstance(await cluster.put(0, key, b"new"), WriteOk)
    cluster.network.cut_off(2)
    assert isinstance(await cluster.get(0, key, timeout_s=1), TimedOut)
    cluster.nodes[1].disk_ready.set()
    assert values_of([await cluster.get(0, key)]) == [b"new"]


@pytest.mark.usefixtures("stored_order")
async def test_key_uncommitted_on_the_coordinator_skips_the_digest_read() -> None:
    cluster = await with_equal_replicas(down=None)
    key = cluster.key_with_primary(1)
    cluster.nodes[0].disk_ready.clear()
    assert isinstance(await cluster.put(1, key, b"new"), WriteOk)
    recorded = record_requests_with_source(cluster)
    (outcome,) = await get_all(cluster, [key])
    assert values_of([outcome]) == [b"new"]
    assert isinstance(outcome, ReadOk)
    assert "n0" not in outcome.replicas
    assert not any(isinstance(request, DigestRead) and key in request.keys for _, _, request in recorded)
    cluster.nodes[0].disk_ready.set()


async def test_key_uncached_on_the_coordinator_skips_the_digest_read() -> None:
    cluster = await with_equal_replicas()
    cluster.nodes[0].replica.states.cache.remove(KEYS[3])
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, KEYS)) == [b"value of " + key for key in KEYS]
    assert [request.keys for _, _, request in recorded if isinstance(request, DigestRead)] == [[*KEYS[:3], *KEYS[4:]]]


@pytest.mark.parametrize("flag", [HealthFlag.READ_ONLY, HealthFlag.UNVERIFIED])
async def test_unhealthy_coordinator_skips_the_digest_read(flag: HealthFlag) -> None:
    cluster = await with_equal_replicas(down=None)
    cluster.nodes[0].health.set_flag(flag, "for the test")
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, KEYS)) == [b"value of " + key for key in KEYS]
    assert DigestRead not in request_types(recorded)


async def test_expired_value_is_not_returned_although_the_replicas_agree() -> None:
    """Only the key's primary can commit the expiry."""
    cluster = await with_equal_replicas()
    cluster.network.heal()
    key = cluster.key_with_primary(0)
    assert isinstance(await cluster.put(0, key, b"value", ttl_ms=2_000, needed=3), WriteOk)
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, [key])) == [b"value"]
    assert request_types(recorded) == [DigestRead]
    await asyncio.sleep(3)
    recorded.clear()
    assert values_of(await get_all(cluster, [key])) == [None]
    assert DigestRead not in request_types(recorded)
    assert sum(value is None for value in cluster.values_on_disk(key)) >= 2


# -- Late replies, deadlines and exceptions ----------------------------------------------------------------------------


async def test_late_digest_reply_is_ignored() -> None:
    """The reads have already fallen back to single requests, and each read gets one outcome."""
    cluster = await with_equal_replicas(down=None)
    cluster.network.add_rule(Delivery.DELIVERED, ReadRecord, target=1, reply_delay_s=1)
    replied: list[ReadOutcome] = []
    for key in KEYS:
        cluster.nodes[0].router.begin_read(ReadRequest(key, Level.STRONG, 2, 5.0), replied.append)
    await asyncio.sleep(3)
    assert sorted(map(str, values_of(replied))) == sorted(str(b"value of " + key) for key in KEYS)


async def test_timeout_shorter_than_the_slow_replica_threshold_is_honored() -> None:
    cluster = await with_equal_replicas()
    cluster.network.add_rule(Delivery.SILENT, ReadRecord, target=1)
    elapsed_s, outcomes = await timed(get_all(cluster, KEYS[:3], timeout_s=0.05))
    assert all(isinstance(outcome, TimedOut) for outcome in outcomes)
    assert 0.05 <= elapsed_s < 0.05 + 0.05


@pytest.mark.parametrize("is_short_first", [True, False])
async def test_each_read_in_a_digest_read_has_its_own_deadline(is_short_first: bool) -> None:
    cluster = await with_equal_replicas()
    cluster.network.add_rule(Delivery.DELIVERED, ReadRecord, target=1, reply_delay_s=0.07)
    times_s = [0.05, 5.0] if is_short_first else [5.0, 0.05]
    reads = [asyncio.create_task(timed(cluster.get(0, KEYS[0], timeout_s=time_s))) for time_s in times_s]
    by_timeout = dict(zip(times_s, await asyncio.gather(*reads), strict=True))
    assert isinstance(by_timeout[0.05][1], TimedOut)
    assert by_timeout[0.05][0] < 0.1
    assert values_of([by_timeout[5.0][1]]) == [b"value of " + KEYS[0]]


async def test_digest_reply_with_too_few_ballots_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await with_equal_replicas()
    state = cluster.nodes[1].replica.peek(KEYS[0])
    assert state is not None
    short = DigestReply([state.ballot])
    monkeypatch.setattr(cluster.nodes[1].replica, "handle_digest_read", lambda _, respond, token: respond(token, short))
    elapsed_s, outcomes = await timed(get_all(cluster, KEYS))
    assert values_of(outcomes) == [b"value of " + key for key in KEYS]
    assert elapsed_s < 0.1


async def test_failing_read_callback_does_not_block_other_reads() -> None:
    cluster = await with_equal_replicas()

    def fail(outcome: ReadOutcome) -> None:
        raise RuntimeError("this callback fails")

    cluster.nodes[0].router.begin_read(ReadRequest(KEYS[0], Level.STRONG, 2, 5.0), fail)
    elapsed_s, outcomes = await timed(get_all(cluster, KEYS))
    assert values_of(outcomes) == [b"value of " + key for key in KEYS]
    assert elapsed_s < 0.1


async def test_finished_digest_read_releases_its_keys_and_reads() -> None:
    """The link may wait for the reply for as long as the connection lasts."""
    cluster = await with_equal_replicas(down=None)
    cluster.network.add_rule(Delivery.SILENT, DigestRead)
    deadlines = cluster.nodes[0].context.deadlines
    tracked = []
    add = deadlines.add
    deadlines.add = lambda item: (tracked.append(item), add(item))  # type: ignore[method-assign,assign,func-returns-value]
    values_of(await get_all(cluster, KEYS))
    retained = [(item.keys, item.reads) for item in tracked if hasattr(item, "reads")]  # type: ignore[attr-defined]
    assert retained == [([], [])]


# -- When digest reads are used ----------------------------------------------------------------------------------------


async def test_coordinator_without_a_replica_sends_full_reads() -> None:
    cluster = await form_cluster(5, replicas=3)
    key = cluster.key_without_replica_on(0)
    via = cluster.topology.replicas_of(key)[0]
    assert isinstance(await cluster.put(0, key, b"value", needed=3), WriteOk)
    await cluster.send(0, ReadRecord(key, value=True))  # A cached key must not count on a non-replica.
    recorded = record_requests_with_source(cluster)
    assert values_of(await get_all(cluster, [key, key])) == [b"value"] * 2
    assert set(request_types(recorded)) == {ReadRecord}
    recorded.clear()
    assert values_of(await get_all(cluster, [key, key], via=via)) == [b"value"] * 2
    assert set(request_types(recorded)) == {DigestRead}


@pytest.mark.parametrize(
    ("replicas", "level", "needed"), [(3, Level.STRONG, 3), (5, Level.STRONG, 3), (3, Level.WEAK, 3)]
)
async def test_digest_read_is_used_only_for_a_quorum_of_two(replicas: int, level: Level, needed: int) -> None:
    cluster = await form_cluster(5, replicas=replicas)
    key = next(key for key in MANY_KEYS if 0 in cluster.topology.replicas_of(key))
    assert isinstance(await cluster.put(0, key, b"value", needed=replicas), WriteOk)
    recorded = record_requests_with_source(cluster)
    outcome = await cluster.get(0, key, level=level, needed=needed)
    assert values_of([outcome]) == [b"value"]
    assert isinstance(outcome, ReadOk)
    assert outcome.acks == needed
    assert set(request_types(recorded)) == {ReadRecord}


async def test_successive_reads_never_return_an_older_version() -> None:
    """Writes run concurrently and replicas miss some of them. The reads rotate over all nodes."""
    cluster = await with_equal_replicas(down=None)
    key = KEYS[0]
    seen = NONE
    deliveries = [Delivery.LOST, Delivery.DELIVERED, Delivery.REPLY_LOST, Delivery.UNSENT, Delivery.SILENT]
    digest_read_count = 0
    for number in range(60):
        cluster.network.heal()
        recorded = record_requests_with_source(cluster)
        cluster.network.add_rule(deliveries[number % 5], Accept, AcceptMany, target=number % 3)
        write = asyncio.create_task(cluster.put(number % 2, key, b"%d" % number, timeout_s=0.3))
        for step in range(4):
            outcome = await cluster.get((number + step) % 3, key)
            assert isinstance(outcome, ReadOk)
            assert outcome.record is not None
            assert outcome.record.version >= seen
            seen = outcome.record.version
        digest_read_count += request_types(recorded).count(DigestRead)
        written = await write
        if isinstance(written, WriteOk):
            seen = max(seen, written.version)
        await asyncio.sleep(ROUND_TRIP_S)
    assert digest_read_count > 60, "the test must exercise digest reads"


@pytest.mark.parametrize("holder", [0, 1])
async def test_weak_read_of_two_equal_records_shows_a_deferred_write(holder: int) -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    assert isinstance(await cluster.put(0, key, b"old", needed=3), WriteOk)
    cluster.network.cut_off(2)
    ballot = cluster.nodes[holder].ballots.next_ballot()
    write = Record(ballot, ballot, True, b"deferred")
    cluster.nodes[holder].replica.states.displaced.add(key, write, was_accepted=False)
    recorded = record_requests(cluster)
    outcome = await cluster.get(0, key, level=Level.WEAK, needed=2)
    assert outcome.record.value == b"deferred"
    assert any(isinstance(request, DigestRead) for _, request in recorded) is (holder == 1)
