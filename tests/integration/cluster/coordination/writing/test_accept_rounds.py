"""Tests accept rounds, in which fast-path writes share one message per replica.

A write that does not reach a quorum in the round falls back to its own protocol run.
"""

import asyncio
from collections.abc import Iterable, Sequence

import pytest

from kvstore.cluster.coordination import rounds
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.coordination.writing.strong_rounds import AcceptRound
from kvstore.cluster.link.frames import RequestFrame, decode_requests, encode
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import Compute, ComputeResult, PutChange
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    NodeOverloaded,
    ReadOk,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.messages.ranges import ReadRange
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptedMany,
    AcceptMany,
    ChangeOutcome,
    Prepare,
    PrepareMany,
    ReadRecord,
    Refused,
)
from kvstore.cluster.write_path.batch import batch_of_one
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState
from kvstore.storage.record import Record, ReplicaState
from tests.integration.cluster.request_helpers import assert_written, keys_with_same_replicas, put_all, timed
from tests.support.in_process_cluster import MANY_KEYS, ROUND_TRIP_S, Cluster, Delivery, form_cluster, until
from tests.support.message_recorder import RecordedRequests, batched_accepts, record_requests


async def with_prepared_keys(count: int) -> tuple[Cluster, list[bytes]]:
    """Return a cluster and `count` keys for which node 0, their primary, has prepared ballots."""
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, count)
    assert len(keys) == count
    await put_all(cluster, keys, b"before", needed=3)
    return cluster, keys


def targets_and_types(recorded: RecordedRequests) -> list[tuple[int, type]]:
    return sorted(((target, type(request)) for target, request in recorded), key=str)


async def read_values(cluster: Cluster, via: int, keys: Iterable[bytes]) -> list[bytes | None]:
    outcomes = await asyncio.gather(*(cluster.get(via, key) for key in keys))
    return [outcome.record.value for outcome in outcomes if isinstance(outcome, ReadOk) and outcome.record is not None]


# -- The normal case ---------------------------------------------------------------------------------------------------


async def test_writes_of_one_tick_share_one_message_per_replica() -> None:
    """Each write still gets its own version and is on a majority of disks."""
    cluster, keys = await with_prepared_keys(20)
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"after")
    assert targets_and_types(recorded) == [(1, AcceptMany), (2, AcceptMany)]
    sent = {accept.key: accept.record.version for accept in batched_accepts(recorded)}
    assert assert_written(outcomes) == [sent[key] for key in keys]
    assert len(set(sent.values())) == 20
    assert all(isinstance(outcome, WriteOk) and outcome.acks == 2 for outcome in outcomes)
    assert all(sum(value == b"after" for value in cluster.values_on_disk(key)) >= 2 for key in keys)
    assert await read_values(cluster, 1, keys) == [b"after"] * 20


async def test_keys_with_the_same_replicas_share_a_round_in_any_preference_order() -> None:
    cluster = await form_cluster(partitions=64)
    by_order = {cluster.topology.replicas_of(key): key for key in MANY_KEYS}
    keys = [key for node_ids, key in by_order.items() if node_ids[0] == 0]
    assert len(keys) == 2
    await put_all(cluster, keys, b"before", needed=3)
    recorded = record_requests(cluster)
    assert_written(await put_all(cluster, keys, b"after"))
    assert targets_and_types(recorded) == [(1, AcceptMany), (2, AcceptMany)]
    assert {accept.key for accept in batched_accepts(recorded)} == set(keys)


async def test_next_round_uses_the_ballots_promised_in_the_previous_round() -> None:
    cluster, keys = await with_prepared_keys(5)
    recorded = record_requests(cluster)
    await put_all(cluster, keys, b"second")
    first = {accept.key: accept.next_ballot for accept in batched_accepts(recorded)}
    await asyncio.sleep(ROUND_TRIP_S)
    recorded.clear()
    await put_all(cluster, keys, b"third")
    assert targets_and_types(recorded) == [(1, AcceptMany), (2, AcceptMany)]
    assert {accept.key: accept.record.ballot for accept in batched_accepts(recorded)} == first


async def test_conditional_write_without_a_prepared_ballot_is_prepared_first() -> None:
    cluster, keys = await with_prepared_keys(3)
    new = next(key for key in keys_with_same_replicas(cluster, 10) if key not in keys)
    recorded = record_requests(cluster)
    absent = cluster.put(0, new, b"after", condition=Condition(ConditionKind.IF_ABSENT))
    *others, outcome = await asyncio.gather(*(cluster.put(0, key, b"after") for key in keys), absent)
    assert_written([*others, outcome])
    assert {accept.key for accept in batched_accepts(recorded)} == {*keys, new}
    assert {
        prepare.key for _, request in recorded if isinstance(request, PrepareMany) for prepare in request.prepares
    } == {new}


async def test_write_to_all_replicas_uses_the_round_and_reaches_all() -> None:
    cluster, keys = await with_prepared_keys(3)
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"after", needed=3)
    assert {accept.key for accept in batched_accepts(recorded)} == set(keys)
    assert_written(outcomes)
    assert [outcome.replicas for outcome in outcomes if isinstance(outcome, WriteOk)] == [("n0", "n1", "n2")] * 3
    assert all(cluster.values_on_disk(key) == [b"after"] * 3 for key in keys)


async def test_write_to_all_replicas_reports_its_acks_when_one_replica_is_silent() -> None:
    cluster, keys = await with_prepared_keys(2)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    recorded = record_requests(cluster)
    to_three, to_two = await asyncio.gather(
        cluster.put(0, keys[0], b"after", needed=3, timeout_s=1), cluster.put(0, keys[1], b"after", timeout_s=1)
    )
    assert isinstance(to_two, WriteOk)
    version = next(accept.record.version for accept in batched_accepts(recorded) if accept.key == keys[0])
    assert to_three == Unknown(3, 2, ("n0", "n1"), version)


# -- Accepts that a replica skips --------------------------------------------------------------------------------------


async def test_replica_reports_skipped_accepts_and_unpromised_next_ballots() -> None:
    """The replica loads uncached keys first, and grants every accept that no promise forbids."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    other = cluster.nodes[2]
    plain = b"plain"
    uncached = b"cold"
    promised = b"promised"
    duplicate = b"again"
    for key in (plain, promised, duplicate):
        await cluster.send(1, ReadRecord(key, value=True))  # This loads the key into the cache.
    sent = []
    for key in (plain, uncached, promised, duplicate):
        ballot = node.ballots.next_ballot()
        sent.append(Accept(key, Record(ballot, ballot, False, b"value"), node.ballots.next_ballot()))
    higher = other.ballots.next_ballot(sent[-1].next_ballot)
    await cluster.send(1, Prepare(promised, higher))
    await cluster.send(1, Accept(duplicate, sent[3].record, NONE))
    await cluster.send(1, Prepare(duplicate, higher))
    refusal = Refused(higher, NONE, NONE, False)
    assert await cluster.send(1, AcceptMany(sent)) == AcceptedMany([2], [3], {2: refusal})
    on_disk = {key: cluster.values_on_disk(key)[1] for key in (plain, uncached, promised, duplicate)}
    assert on_disk == {plain: b"value", uncached: b"value", promised: None, duplicate: b"value"}


async def test_accept_skipped_because_of_cache_eviction_still_reaches_the_disk() -> None:
    """The primary may never send the skipped accept again."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    node.replica.states.cache._bytes_max = 1
    node.replica.states.cache.key_filter.is_complete = False  # This forces lookups on disk.
    keys = MANY_KEYS[:10]
    ballots = [node.ballots.next_ballot() for _ in keys]
    records = [Record(ballot, ballot, False, b"value") for ballot in ballots]
    sent = [Accept(key, record, NONE) for key, record in zip(keys, records, strict=True)]
    load = node.engine.load

    async def load_slowly(wanted: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        await asyncio.sleep(ROUND_TRIP_S * len(wanted))
        return await load(wanted)

    node.engine.load = load_slowly  # type: ignore[method-assign]
    early = asyncio.create_task(cluster.send(1, ReadRecord(keys[3], value=True)))
    await asyncio.sleep(ROUND_TRIP_S / 2)  # The key is loading, and is evicted before the others are loaded.
    reply = await cluster.send(1, AcceptMany(sent))  # type: ignore[arg-type]
    assert isinstance(reply, AcceptedMany)
    assert reply.skipped == [3]
    await early
    await asyncio.sleep(3 * ROUND_TRIP_S)
    assert {cluster.values_on_disk(key)[1] for key in keys} == {b"value"}


async def test_replica_acknowledges_a_round_only_after_committing_it() -> None:
    cluster, keys = await with_prepared_keys(4)
    for node_id in (1, 2):
        cluster.nodes[node_id].disk_ready.clear()
    writes = [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys]
    await asyncio.sleep(1)
    assert not any(write.done() for write in writes)
    cluster.nodes[2].disk_ready.set()
    assert_written(await asyncio.gather(*writes))
    assert all(cluster.values_on_disk(key) == [b"after", b"before", b"after"] for key in keys)
    cluster.nodes[1].disk_ready.set()


async def test_round_succeeds_with_a_majority_that_excludes_the_primary() -> None:
    cluster, keys = await with_prepared_keys(4)
    cluster.nodes[0].disk_ready.clear()
    outcomes = await put_all(cluster, keys, b"after", timeout_s=1)
    assert_written(outcomes)
    assert {outcome.replicas for outcome in outcomes if isinstance(outcome, WriteOk)} == {("n1", "n2")}
    cluster.nodes[0].disk_ready.set()


async def test_key_uncached_on_one_replica_is_chosen_by_the_others_and_still_reaches_it() -> None:
    cluster, keys = await with_prepared_keys(5)
    cluster.nodes[1].replica.states.cache.remove(keys[3])
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"after")
    assert_written(outcomes)
    assert targets_and_types(recorded) == [(1, AcceptMany), (2, AcceptMany)]
    assert isinstance(outcomes[3], WriteOk)
    assert outcomes[3].replicas == ("n0", "n2")
    await asyncio.sleep(ROUND_TRIP_S)
    assert all(cluster.values_on_disk(key) == [b"after"] * 3 for key in keys)


async def test_key_uncached_on_one_replica_is_not_resent_when_the_third_is_silent() -> None:
    """The replica replies once it has loaded all keys of the round, so its reply counts for all of them."""
    cluster, keys = await with_prepared_keys(5)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    cluster.nodes[1].replica.states.cache.remove(keys[3])
    recorded = record_requests(cluster)
    began_s = asyncio.get_running_loop().time()
    assert_written(await put_all(cluster, keys, b"after"))
    assert asyncio.get_running_loop().time() - began_s < 0.2, "the write must not wait for the silent replica"
    assert targets_and_types(recorded) == [(1, AcceptMany), (2, AcceptMany)]
    assert all(cluster.values_on_disk(key)[:2] == [b"after"] * 2 for key in keys)


async def test_replica_that_skipped_a_write_does_not_count_toward_its_quorum() -> None:
    """One replica has a full disk, which the primary does not know yet, and the third replica is silent."""
    cluster, keys = await with_prepared_keys(3)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    cluster.nodes[1].health.set_flag(HealthFlag.READ_ONLY, "its disk is full")
    outcomes = await put_all(cluster, keys, b"after", timeout_s=1)
    assert all(isinstance(outcome, Unknown) and outcome.needed == 2 for outcome in outcomes)
    assert all(cluster.values_on_disk(key) == [b"after", b"before", b"before"] for key in keys)


# -- Lost messages and deadlines ---------------------------------------------------------------------------------------


async def test_each_write_in_a_round_has_its_own_deadline() -> None:
    """The replies arrive after the deadline of one write and before the deadline of the other."""
    cluster, keys = await with_prepared_keys(2)
    cluster.network.add_rule(Delivery.DELIVERED, AcceptMany, reply_delay_s=2)
    short, long = await asyncio.gather(
        timed(cluster.put(0, keys[0], b"hasty", timeout_s=1)), timed(cluster.put(0, keys[1], b"patient", timeout_s=5))
    )
    assert isinstance(short[1], Unknown)
    assert (short[1].needed, short[1].got) == (2, 1)
    assert 1 <= short[0] < 1.1
    assert isinstance(long[1], WriteOk)
    assert 1.9 < long[0] < 2.1
    cluster.network.heal()
    assert_written(await put_all(cluster, keys, b"next"))
    assert await read_values(cluster, 1, keys) == [b"next"] * 2


async def test_each_write_in_an_unanswered_round_is_unknown_at_its_own_deadline() -> None:
    cluster, keys = await with_prepared_keys(3)
    cluster.network.add_rule(Delivery.SILENT)
    timed_outcomes = await asyncio.gather(
        *(timed(cluster.put(0, key, b"after", timeout_s=time_s)) for key, time_s in zip(keys, (3, 1, 2), strict=True))
    )
    assert all(isinstance(outcome, Unknown) for _, outcome in timed_outcomes)
    assert [int(elapsed_s) for elapsed_s, _ in timed_outcomes] == [3, 1, 2]


async def test_ballot_is_not_sent_before_the_clock_ceiling_is_on_disk() -> None:
    """Otherwise the node could issue the same ballot again after a power failure."""
    cluster, keys = await with_prepared_keys(3)
    await asyncio.sleep(4)
    cluster.nodes[0].disk_ready.clear()
    recorded = record_requests(cluster)
    writes = [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys]
    await asyncio.sleep(0.5)
    assert recorded == []
    cluster.nodes[0].disk_ready.set()
    assert_written(await asyncio.gather(*writes))
    assert {accept.key for accept in batched_accepts(recorded)} == set(keys)


async def test_round_is_never_sent_after_all_its_deadlines_have_passed() -> None:
    """The deadlines pass while the round waits for the clock ceiling to reach the disk."""
    cluster, keys = await with_prepared_keys(3)
    await asyncio.sleep(4)
    cluster.nodes[0].disk_ready.clear()
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"after", timeout_s=0.3)
    assert all(isinstance(outcome, ReplicasUnavailable) for outcome in outcomes)
    cluster.nodes[0].disk_ready.set()
    await asyncio.sleep(1)
    assert [request for _, request in recorded if not isinstance(request, ReadRange)] == []  # Sweeps list keys.
    assert_written(await put_all(cluster, keys, b"next"))


async def test_queued_write_starts_when_the_round_succeeds_or_times_out() -> None:
    cluster, keys = await with_prepared_keys(2)
    twice = [*keys, *keys]
    assert_written(await put_all(cluster, twice, b"after"))
    cluster.network.add_rule(Delivery.SILENT)
    first = [asyncio.create_task(cluster.put(0, key, b"first", timeout_s=1)) for key in keys]
    await asyncio.sleep(0)
    second = [asyncio.create_task(cluster.put(0, key, b"second", timeout_s=3)) for key in keys]
    await asyncio.sleep(0.5)
    cluster.network.heal()
    assert [type(outcome) for outcome in await asyncio.gather(*first)] == [Unknown] * 2
    assert_written(await asyncio.gather(*second))


async def test_queued_write_is_not_applied_if_the_quorum_is_gone_when_it_starts() -> None:
    cluster, keys = await with_prepared_keys(1)
    cluster.network.add_rule(Delivery.SILENT)
    first = asyncio.create_task(cluster.put(0, keys[0], b"first", timeout_s=1))
    await asyncio.sleep(0)
    second = asyncio.create_task(cluster.put(0, keys[0], b"second", timeout_s=3))
    await asyncio.sleep(0.5)
    for node_id in (1, 2):
        cluster.network.cut_off(node_id)
    assert isinstance(await first, Unknown)
    assert await second == ReplicasUnavailable(2, 1, ("n0",))
    for node_id in (1, 2):
        cluster.network.rejoin(node_id)
    cluster.network.heal()
    assert_written([await cluster.put(0, keys[0], b"third")])


async def test_round_releases_its_deadline_and_values_after_its_last_write() -> None:
    """A replica that never replies must not keep the values in memory."""
    cluster, keys = await with_prepared_keys(5)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    deadlines = cluster.nodes[0].context.deadlines
    tracked = []
    add = deadlines.add
    deadlines.add = lambda item: (tracked.append(item), add(item))  # type: ignore[method-assign,assign,func-returns-value]
    assert_written(await put_all(cluster, keys, b"after"))
    assert len(deadlines) == 0
    assert [type(item) for item in tracked] == [AcceptRound]
    assert not vars(tracked[0]).keys() & {"request", "writes"}


# -- Exceptions --------------------------------------------------------------------------------------------------------


async def test_failing_compute_function_does_not_block_other_writes() -> None:
    """Only the write with the failing function waits until its deadline, and its key is usable afterwards."""
    cluster, keys = await with_prepared_keys(5)
    primary = cluster.nodes[0].primary
    loop = asyncio.get_running_loop()
    reported: list[ComputeResult | ReplicasUnavailable | NodeOverloaded | Unknown] = []

    def fail(value: bytes | None, now_ms: int) -> bytes | None:
        raise RuntimeError("this function fails")

    writes = [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys[:2]]
    await asyncio.sleep(0)
    primary.submit(batch_of_one(keys[2], Compute(fail, 0, ""), 2, loop.time() + 1, reported.append))
    writes += [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys[3:]]
    elapsed_s, outcomes = await timed(asyncio.gather(*writes))
    assert_written(outcomes)
    assert elapsed_s < 0.1
    await until(lambda: reported, 2)
    assert isinstance(reported[0], ReplicasUnavailable), "nothing was sent"
    assert_written([await cluster.put(0, keys[2], b"after")])
    assert await read_values(cluster, 1, keys) == [b"after"] * 5


async def test_compute_change_shares_a_round_with_puts() -> None:
    cluster, keys = await with_prepared_keys(3)
    recorded = record_requests(cluster)
    reported: list[ComputeResult | ReplicasUnavailable | NodeOverloaded | Unknown] = []
    deadline_s = asyncio.get_running_loop().time() + 1
    compute = Compute(lambda value, now_ms: (value or b"") + b"+", 0, "")
    cluster.nodes[0].primary.submit(batch_of_one(keys[0], compute, 2, deadline_s, reported.append))
    assert_written(await put_all(cluster, keys[1:], b"after"))
    await until(lambda: reported, 2)
    assert isinstance(reported[0], ComputeResult)
    assert reported[0].is_new
    assert reported[0].record is not None
    assert reported[0].record.value == b"before+"
    assert {accept.key for accept in batched_accepts(recorded)} == set(keys)
    assert {kind for _, kind in targets_and_types(recorded)} == {AcceptMany}


async def test_failing_outcome_callback_does_not_block_other_writes() -> None:
    cluster, keys = await with_prepared_keys(4)
    deadline_s = asyncio.get_running_loop().time() + 5

    def fail(outcome: ChangeOutcome) -> None:
        raise RuntimeError("this callback fails")

    cluster.nodes[0].primary.submit(batch_of_one(keys[0], PutChange(b"after", ""), 2, deadline_s, fail))
    elapsed_s, outcomes = await timed(put_all(cluster, keys, b"after"))
    assert_written(outcomes)
    assert elapsed_s < 0.1


async def test_failing_fallback_of_one_write_does_not_block_other_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, keys = await with_prepared_keys(3)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    cluster.nodes[1].replica.states.mark_corrupt(keys[0], "its record is corrupt")

    def fail(*_: object) -> None:
        raise RuntimeError("this fallback fails")

    monkeypatch.setattr(Primary, "run_full_paxos", fail)
    primary = cluster.nodes[0].primary
    deadline_s = asyncio.get_running_loop().time() + 1
    primary.submit(batch_of_one(keys[0], PutChange(b"after", ""), 2, deadline_s, lambda outcome: None))
    assert_written(await put_all(cluster, keys[1:], b"after", timeout_s=1))
    assert all(cluster.values_on_disk(key)[:2] == [b"after"] * 2 for key in keys[1:])


# -- Size limits -------------------------------------------------------------------------------------------------------


async def test_round_with_large_values_is_split() -> None:
    cluster, keys = await with_prepared_keys(8)
    recorded = record_requests(cluster)
    assert_written(await put_all(cluster, keys, bytes(300_000)))
    sizes = [len(request.accepts) for target, request in recorded if isinstance(request, AcceptMany) and target == 1]
    assert sizes == [4, 4]
    assert await read_values(cluster, 1, keys) == [bytes(300_000)] * 8


async def test_round_size_limit_counts_content_types(monkeypatch: pytest.MonkeyPatch) -> None:
    """Content types and fencing tokens can be longer than values, and thousands of them would not fit in a frame."""
    monkeypatch.setattr(rounds, "ROUND_BYTES_MAX", 10_000)
    cluster, keys = await with_prepared_keys(40)
    primary = cluster.nodes[0].primary
    deadline_s = asyncio.get_running_loop().time() + 5
    recorded = record_requests(cluster)
    reported = list[ChangeOutcome]()
    for key in keys:
        primary.submit(batch_of_one(key, PutChange(b"", "x" * 1_000), 2, deadline_s, reported.append))
    await until(lambda: len(reported) == 40, 2)
    assert all(isinstance(outcome, WriteOk) for outcome in reported)
    rounds_sent = [request for target, request in recorded if isinstance(request, AcceptMany) and target == 1]
    assert len(rounds_sent) > 3
    for request in rounds_sent:
        frame = encode(RequestFrame(1, 1, 1, [(1, request)]))
        assert len(frame) < 10_000 + 1_200
        assert decode_requests(frame).items == [(1, request)]
