"""Tests prepare rounds, in which puts without a prepared ballot share one prepare and then one accept message."""

import asyncio

import pytest

from kvstore.cluster.coordination.writing import primary
from kvstore.cluster.coordination.writing.fast_path_rules import QUIET_PERIOD_S
from kvstore.cluster.model.changes import READ_BACK, PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    Conflict,
    FencingToken,
    ReadOk,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptMany,
    Prepare,
    PrepareMany,
    PromisedMany,
    ReadRecord,
)
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX
from kvstore.cluster.write_path.batch import batch_of_one
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record
from tests.integration.cluster.replica_helpers import ballot_above_all
from tests.integration.cluster.request_helpers import keys_with_same_replicas, put_all, store_granted_fences
from tests.support.in_process_cluster import MANY_KEYS, ROUND_TRIP_S, Delivery, form_cluster
from tests.support.message_recorder import RecordedRequests, batched_accepts, record_requests


def targets_and_types(recorded: RecordedRequests) -> list[tuple[int, str]]:
    return sorted((target, type(request).__name__) for target, request in recorded)


ONE_PREPARE_AND_ONE_ACCEPT = [(1, "AcceptMany"), (1, "PrepareMany"), (2, "AcceptMany"), (2, "PrepareMany")]


async def test_first_writes_of_one_tick_share_their_messages() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 20)
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert targets_and_types(recorded) == ONE_PREPARE_AND_ONE_ACCEPT
    prepares = next(request.prepares for _, request in recorded if isinstance(request, PrepareMany))
    assert [prepare.key for prepare in prepares] == keys
    assert len({prepare.ballot for prepare in prepares}) == len(keys), "each key must get its own ballot"
    assert {accept.key: accept.record.ballot for accept in batched_accepts(recorded)} == {
        prepare.key: prepare.ballot for prepare in prepares
    }
    await asyncio.sleep(ROUND_TRIP_S)
    assert all(cluster.values_on_disk(key) == [b"first"] * 3 for key in keys)
    recorded.clear()
    await put_all(cluster, keys, b"second")
    assert targets_and_types(recorded) == [(1, "AcceptMany"), (2, "AcceptMany")], (
        "the first round must have prepared the next ballots"
    )


async def test_put_overwrites_strong_weak_and_deleted_records() -> None:
    """The keys are not cached and have no prepared ballots."""
    cluster = await form_cluster()
    strong, weak, deleted = keys = keys_with_same_replicas(cluster, 3)
    await put_all(cluster, [strong, deleted], b"before")
    await cluster.put(1, weak, b"before", level=Level.WEAK)
    await cluster.put(0, deleted, None)
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.nodes[0].prepared.clear()
    for node in cluster.nodes:
        for key in keys:
            node.replica.states.cache.remove(key)
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"after")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert targets_and_types(recorded) == ONE_PREPARE_AND_ONE_ACCEPT
    for key in keys:
        found = await cluster.get(2, key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert found.record.value == b"after"


async def test_plain_put_on_a_fenced_key_falls_back_and_keeps_the_fences() -> None:
    cluster = await form_cluster()
    fenced, plain = keys_with_same_replicas(cluster, 2)
    await store_granted_fences(cluster, "lock", 5)
    assert isinstance(await cluster.put(0, fenced, b"before", fence=FencingToken("lock", 5)), WriteOk)
    await cluster.put(0, plain, b"before")
    cluster.nodes[0].prepared.clear()
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, [fenced, plain], b"after")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert {request.key for _, request in recorded if isinstance(request, Prepare)} == {fenced}
    found = await cluster.get(1, fenced)
    assert isinstance(found, ReadOk)
    assert found.record is not None
    assert (found.record.value, found.record.fences) == (b"after", {"lock": 5})


async def test_conditional_writes_share_a_prepare_round_and_a_conflict_needs_no_extra_round() -> None:
    cluster = await form_cluster()
    existing, *free = keys_with_same_replicas(cluster, 4)
    await cluster.put(0, existing, b"before")
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.nodes[0].prepared.clear()
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, [existing, *free], b"first", condition=Condition(ConditionKind.IF_ABSENT))
    assert [type(outcome) for outcome in outcomes] == [Conflict, WriteOk, WriteOk, WriteOk]
    assert targets_and_types(recorded) == ONE_PREPARE_AND_ONE_ACCEPT


async def test_primary_that_missed_a_write_checks_the_condition_against_the_newest_value() -> None:
    cluster = await form_cluster()
    (key,) = keys_with_same_replicas(cluster, 1)
    ballot = ballot_above_all(cluster, 1)
    for node_id in (1, 2):
        await cluster.send(node_id, Accept(key, Record(ballot, ballot, False, b"missed"), NONE))
    cluster.nodes[0].ballots.absorb(ballot)
    outcome = await cluster.put(0, key, b"first", condition=Condition(ConditionKind.IF_ABSENT))
    assert isinstance(outcome, Conflict)
    assert outcome.version == ballot


async def test_read_back_of_a_key_prepared_while_absent_sees_a_later_write() -> None:
    cluster = await form_cluster()
    (key,) = keys_with_same_replicas(cluster, 1)
    outcomes: list[object] = []
    deadline_s = asyncio.get_running_loop().time() + 5
    cluster.nodes[0].context.submit(key, READ_BACK, 2, deadline_s, outcomes.append)
    await asyncio.sleep(ROUND_TRIP_S)
    ballot = ballot_above_all(cluster, 1)
    for node_id in (1, 2):
        await cluster.send(node_id, Accept(key, Record(ballot, ballot, False, b"new"), NONE))
    cluster.nodes[0].context.submit(key, READ_BACK, 2, deadline_s, outcomes.append)
    await asyncio.sleep(1)
    assert [outcome.record and outcome.record.value for outcome in outcomes] == [None, b"new"]


async def test_write_succeeds_without_the_replica_that_has_a_higher_promise() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 3)
    await cluster.send(1, Prepare(keys[0], ballot_above_all(cluster, 1)))
    recorded = record_requests(cluster)
    outcomes = await put_all(cluster, keys, b"first")
    assert {type(request) for _, request in recorded} == {PrepareMany, AcceptMany}
    first, *others = outcomes
    assert isinstance(first, WriteOk)
    assert first.replicas == ("n0", "n2")
    assert all(isinstance(outcome, WriteOk) for outcome in others)


async def test_skipped_prepare_falls_back_quickly_when_the_third_replica_is_silent() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 3)
    await cluster.send(1, Prepare(keys[0], ballot_above_all(cluster, 1)))
    cluster.network.add_rule(Delivery.SILENT, target=2)
    began_s = asyncio.get_running_loop().time()
    outcomes = await put_all(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert asyncio.get_running_loop().time() - began_s < 0.5


async def test_write_is_unknown_when_the_replicas_fall_silent_after_promising() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 3)
    cluster.network.add_rule(Delivery.SILENT, AcceptMany, Accept)
    outcomes = await put_all(cluster, keys, b"maybe", timeout_s=0.5)
    assert all(isinstance(outcome, Unknown) for outcome in outcomes)


async def test_replica_promises_only_after_committing_the_promise() -> None:
    cluster = await form_cluster()
    key, *_ = keys_with_same_replicas(cluster, 1)
    cluster.nodes[1].disk_ready.clear()
    replies: list[object] = []
    ballot = ballot_above_all(cluster, 0)
    cluster.nodes[1].on_request(PrepareMany([Prepare(key, ballot)]), 0, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(0.5)
    assert not replies
    cluster.nodes[1].disk_ready.set()
    await asyncio.sleep(0.5)
    assert replies == [PromisedMany([])]
    state = cluster.nodes[1].engine.directory.states.get(key)
    assert state is not None
    assert state.promised == ballot


async def test_replica_skips_prepares_of_keys_with_a_higher_promise_or_fences() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[1]
    new = b"new"
    known = b"known"
    promised = b"promised"
    fenced = b"fenced"
    await store_granted_fences(cluster, "lock", 5)
    await cluster.put(1, fenced, b"x", fence=FencingToken("lock", 5))
    await cluster.send(1, ReadRecord(known, value=True))
    prepares = [Prepare(key, ballot_above_all(cluster, 0)) for key in (new, known, promised, fenced)]
    await cluster.send(1, Prepare(promised, ballot_above_all(cluster, 2)))
    replies: list[object] = []
    node.on_request(PrepareMany(prepares), 0, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(ROUND_TRIP_S)
    assert [sorted(reply.skipped) for reply in replies if isinstance(reply, PromisedMany)] == [[2, 3]]
    node.on_request(PrepareMany([]), 0, lambda _, reply: replies.append(reply), 0)
    assert replies[-1] == PromisedMany([])


async def test_prepare_round_with_many_keys_is_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary, "PREPARES_MAX", 4)
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 10)
    recorded = record_requests(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"first"))
    assert [
        len(request.prepares) for target, request in recorded if isinstance(request, PrepareMany) and target == 1
    ] == [
        4,
        4,
        2,
    ]


async def test_two_competing_primaries_leave_each_key_on_a_majority() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 6)
    pending = []
    for number in range(5):
        for node_id in (0, 1):
            for key in keys:
                value = b"%d of %d" % (number, node_id)
                future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
                deadline_s = asyncio.get_running_loop().time() + 5
                cluster.nodes[node_id].primary.submit(
                    batch_of_one(key, PutChange(value, ""), 2, deadline_s, future.set_result)
                )
                pending.append(future)
    outcomes = await asyncio.gather(*pending)
    assert all(isinstance(outcome, WriteOk | Unknown) for outcome in outcomes), "a write that collides may be unknown"
    for key in keys:
        found = await cluster.get(2, key)
        assert isinstance(found, ReadOk)
        assert cluster.values_on_disk(key).count(found.record and found.record.value) >= 2


async def test_writes_queued_behind_a_first_write_are_applied_in_order() -> None:
    cluster = await form_cluster()
    key, *_ = keys_with_same_replicas(cluster, 1)
    outcomes = await asyncio.gather(*(cluster.put(0, key, b"%d" % number) for number in range(100)))
    versions = [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]
    assert len(set(versions)) == 100
    assert versions == sorted(versions)
    assert NONE not in versions
    assert b"99" in cluster.values_on_disk(key)


async def test_uncontended_primary_skips_the_prepare_for_a_first_write() -> None:
    cluster = await form_cluster()
    await asyncio.sleep(QUIET_PERIOD_S + ROUND_TRIP_S)
    for keys in (
        keys_with_same_replicas(cluster, 10),
        keys_with_same_replicas(cluster, 20),
    ):  # Half of the second list has prepared ballots.
        recorded = record_requests(cluster)
        assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"first"))
        assert {type(request) for _, request in recorded} == {AcceptMany}
        assert all(cluster.values_on_disk(key).count(b"first") >= 2 for key in keys)


@pytest.mark.parametrize("competitor", ["weak writes", "a replica down", "another primary"])
async def test_primary_prepares_first_when_other_writers_may_be_active(competitor: str) -> None:
    cluster = await form_cluster()
    await asyncio.sleep(QUIET_PERIOD_S + ROUND_TRIP_S)
    partition = partition_of(cluster.key_with_primary(0), cluster.topology.partitions)
    *keys, other = [key for key in MANY_KEYS if partition_of(key, cluster.topology.partitions) == partition][:11]
    if competitor == "weak writes":
        await cluster.put(1, other, b"weak", level=Level.WEAK)
    elif competitor == "a replica down":
        cluster.network.cut_off(2)
        await cluster.put(0, other, b"seen by the way")
        cluster.network.heal()
    else:
        cluster.nodes[1].primary.submit(batch_of_one(keys[0], PutChange(b"its", ""), 2, 1e9, lambda outcome: None))
        keys = keys[:1]
    await asyncio.sleep(ROUND_TRIP_S)
    recorded = record_requests(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"first"))
    assert targets_and_types(recorded) == ONE_PREPARE_AND_ONE_ACCEPT


async def test_concurrent_weak_write_does_not_make_a_first_strong_write_unknown() -> None:
    """The weak write has the higher ballot and arrives first, after a period without weak writes."""
    cluster = await form_cluster()
    for keys in (keys_with_same_replicas(cluster, 10), keys_with_same_replicas(cluster, 20)[10:]):
        await asyncio.sleep(QUIET_PERIOD_S + ROUND_TRIP_S)
        weak = (cluster.put(1, key, b"weak", level=Level.WEAK) for key in keys)
        outcomes = await asyncio.gather(*weak, *(cluster.put(0, key, b"strong") for key in keys))
        assert [outcome for outcome in outcomes if not isinstance(outcome, WriteOk)] == []


async def test_prepared_ballots_are_not_used_after_their_maximum_age() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 10)
    await put_all(cluster, keys, b"before")
    await asyncio.sleep(PREPARED_MS_MAX / 1000 + 1)
    recorded = record_requests(cluster)
    now = cluster.nodes[0].ballots.ballot_at_age(1_000)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"after"))
    assert all(accept.record.ballot > now for accept in batched_accepts(recorded))


async def test_prepared_ballots_are_not_used_after_a_weak_write() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 10)
    await put_all(cluster, keys, b"strong")
    await put_all(cluster, keys, b"weak", via=1, level=Level.WEAK)
    await asyncio.sleep(ROUND_TRIP_S)
    recorded = record_requests(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"after"))
    assert targets_and_types(recorded) == ONE_PREPARE_AND_ONE_ACCEPT
