"""Tests coalescing, in which queued puts of one key share a proposal and each put still gets a valid outcome."""

import asyncio
from collections import deque

import pytest
from msgspec.structs import replace

from kvstore.cluster.coordination.writing.coalescing import (
    DEADLINE_SPREAD_S_MAX,
    REMAINING_S_MIN,
    RESERVED_BALLOTS,
    coalesce_puts,
    outcome_of_earlier,
)
from kvstore.cluster.model.changes import Compute, PutChange, ReadBack
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    Conflict,
    FencingToken,
    NodeOverloaded,
    ReadOk,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
    WriteOutcome,
)
from kvstore.cluster.protocol.messages.replication import AcceptMany, Change, PeerRequest, ReadRecord
from kvstore.cluster.runtime.ballot_clock import ballot_below
from kvstore.cluster.write_path.batch import PendingWrite, batch_of_one
from kvstore.storage.ballot import node_id_of
from tests.integration.cluster.request_helpers import assert_written
from tests.support.in_process_cluster import MANY_KEYS, ROUND_TRIP_S, Cluster, Delivery, Rule, form_cluster
from tests.support.message_recorder import batched_accepts, record_requests


async def with_hot_key(via: int = 0) -> tuple[Cluster, bytes]:
    """Return a cluster and a key that had a queue on node 0, so that ballots are reserved for coalescing."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await asyncio.gather(*(cluster.put(via, key, b"before %d" % number, needed=3) for number in range(3)))
    return cluster, key


def start_puts(cluster: Cluster, key: bytes, count: int, **options: object) -> list[asyncio.Task[WriteOutcome]]:
    """Start `count` strong puts on the key's primary in the same event loop iteration."""
    return [
        asyncio.create_task(cluster.put(0, key, b"%d" % number, **options))  # type: ignore[arg-type]
        for number in range(count)
    ]


async def read_value(cluster: Cluster, key: bytes) -> bytes | None:
    found = await cluster.get(1, key)
    assert isinstance(found, ReadOk)
    return None if found.record is None else found.record.value


async def test_queued_puts_share_a_proposal_and_the_last_value_wins() -> None:
    cluster, key = await with_hot_key()
    recorded = record_requests(cluster)
    outcomes = await asyncio.gather(*start_puts(cluster, key, 50))
    assert await read_value(cluster, key) == b"49"
    assert len(batched_accepts(recorded)) <= 3 * 4, "each proposal goes to three replicas"
    assert len(assert_written(outcomes)) == 50


async def test_each_coalesced_put_gets_a_unique_version_in_arrival_order() -> None:
    """No ballot is issued twice, even across several runs and alongside writes of other keys."""
    cluster, key = await with_hot_key()
    others = [other for other in MANY_KEYS if cluster.topology.replicas_of(other)[0] == 0 and other != key][:3]
    seen: set[int] = set()
    last = 0
    for _ in range(4):
        writes = start_puts(cluster, key, 100)
        other_writes = [asyncio.create_task(cluster.put(0, other, b"x")) for other in others for _ in range(20)]
        found = assert_written(await asyncio.gather(*writes))
        assert found == sorted(found)
        assert found[0] > last
        last = found[-1]
        other_versions = assert_written(await asyncio.gather(*other_writes))
        assert not seen & {*found, *other_versions}
        seen |= {*found, *other_versions}
        assert {node_id_of(version) for version in found} == {node_id_of(last)}
    assert len(seen) == 4 * (100 + 60)


async def test_compare_and_set_on_the_version_of_an_overwritten_put_fails() -> None:
    """Otherwise the client would believe that the key is unchanged, and an update would be lost."""
    cluster, key = await with_hot_key()
    found = assert_written(await asyncio.gather(*start_puts(cluster, key, 20)))
    for version in found[:-1]:
        own_version = Condition(ConditionKind.IF_VERSION, version)
        outcome = await cluster.put(0, key, b"mine", condition=own_version)
        assert isinstance(outcome, Conflict)
        assert outcome.version == found[-1]
    assert isinstance(
        await cluster.put(0, key, b"mine", condition=Condition(ConditionKind.IF_VERSION, found[-1])), WriteOk
    )


async def test_write_that_cannot_be_coalesced_keeps_its_position_in_the_queue() -> None:
    """Each condition sees the preceding write, larger quorums are honored, and deletions take effect."""
    cluster, key = await with_hot_key()
    absent = Condition(ConditionKind.IF_ABSENT)
    if_exists = Condition(ConditionKind.IF_EXISTS)
    a, b, c, d, e, f, g = await asyncio.gather(
        cluster.put(0, key, b"a"),
        cluster.put(0, key, None),
        cluster.put(0, key, b"c", condition=absent),
        cluster.put(0, key, b"d", condition=absent),
        cluster.put(0, key, b"e", needed=3),
        cluster.put(0, key, b"f"),
        cluster.put(0, key, b"g", condition=if_exists),
    )
    assert isinstance(d, Conflict)
    written = [a, b, c, e, f, g]
    assert assert_written(written) == sorted(assert_written(written))
    assert isinstance(e, WriteOk)
    assert e.acks == 3
    assert await read_value(cluster, key) == b"g"


def if_version(version: int) -> Condition:
    return Condition(ConditionKind.IF_VERSION, version)


async def test_losers_of_a_compare_and_set_race_get_their_conflict_without_extra_rounds() -> None:
    """A quorum round for each conflict would delay the next winner."""
    cluster, key = await with_hot_key()
    for _ in range(3):
        previous = await cluster.put(0, key, b"there")
        assert isinstance(previous, WriteOk)
        recorded = record_requests(cluster)
        won, *lost = await asyncio.gather(*start_puts(cluster, key, 30, condition=if_version(previous.version)))
        assert isinstance(won, WriteOk)
        assert {replace(outcome, queue_ticket=0) for outcome in lost} == {Conflict(won.version, won.acks, won.replicas)}
        assert [type(request) for _, request in recorded] == [AcceptMany] * 2


async def test_condition_is_evaluated_after_the_writes_ahead_of_it() -> None:
    cluster, key = await with_hot_key()
    if_exists = Condition(ConditionKind.IF_EXISTS)
    deleted, refused, written, after = await asyncio.gather(
        cluster.put(0, key, None),
        cluster.put(0, key, b"refused", condition=if_exists),
        cluster.put(0, key, b"written"),
        cluster.put(0, key, b"after", condition=if_exists),
    )
    assert isinstance(refused, Conflict)
    assert assert_written([deleted, written, after]) == sorted(assert_written([deleted, written, after]))
    assert await read_value(cluster, key) == b"after"


async def test_conditional_write_that_arrives_during_a_proposal_needs_its_own_read() -> None:
    """The proposal may have been chosen before the write arrived, and another node may have written since."""
    cluster, key = await with_hot_key()
    previous = await cluster.put(0, key, b"there")
    assert isinstance(previous, WriteOk)
    cluster.network.add_rule(Delivery.DELIVERED, AcceptMany, reply_delay_s=5 * ROUND_TRIP_S)
    first = asyncio.create_task(cluster.put(0, key, b"first"))
    early = start_puts(cluster, key, 1, condition=if_version(previous.version))
    await asyncio.sleep(2 * ROUND_TRIP_S)
    late = start_puts(cluster, key, 1, condition=if_version(previous.version))
    recorded = record_requests(cluster)
    written = await first
    assert isinstance(written, WriteOk)
    assert early[0].done()
    assert not late[0].done()
    for refused in (*early, *late):
        outcome = await refused
        assert isinstance(outcome, Conflict)
        assert outcome.version == written.version
    assert {type(request) for _, request in recorded} == {ReadRecord}


async def test_conflicts_on_a_value_with_a_ttl_are_checked_individually() -> None:
    cluster, key = await with_hot_key()
    absent = Condition(ConditionKind.IF_ABSENT)
    first = asyncio.create_task(cluster.put(0, key, b"short", ttl_ms=60_000))
    recorded = record_requests(cluster)
    others = await asyncio.gather(*start_puts(cluster, key, 3, condition=absent))
    assert isinstance(await first, WriteOk)
    assert all(isinstance(outcome, Conflict) for outcome in others)
    assert len([request for _, request in recorded if not isinstance(request, AcceptMany)]) >= len(others)


async def test_versions_stay_unique_when_the_prepared_ballot_has_no_reserved_range() -> None:
    """The first queued put must be proposed alone. Otherwise the puts would get the versions of older writes."""
    cluster, key = await with_hot_key()
    cluster.network.add_rule(Delivery.DELIVERED, reply_delay_s=3 * ROUND_TRIP_S)
    for _ in range(3):
        first = start_puts(cluster, key, 1)
        await asyncio.sleep(ROUND_TRIP_S)  # The first put is in flight.
        queued = start_puts(cluster, key, 20)
        found = assert_written(await asyncio.gather(*first, *queued))
        assert found == sorted(set(found))
        assert await read_value(cluster, key) == b"19"


def drop_all_but(cluster: Cluster, first: bytes) -> None:
    """Silently drop every request except the accept of the value `first`."""
    rule_for = cluster.network.rule_for

    def silent(source: int, target: int, request: PeerRequest) -> Rule:
        is_first = isinstance(request, AcceptMany) and request.accepts[0].record.value == first
        return rule_for(source, target, request) if is_first else Rule(Delivery.SILENT, (), None, None, 0.0)

    cluster.network.rule_for = silent  # type: ignore[method-assign]


async def test_unknown_outcome_of_the_last_put_applies_to_all_coalesced_puts() -> None:
    """Each put gets the outcome by its own deadline, with the version under which it may have been applied."""
    cluster, key = await with_hot_key()
    drop_all_but(cluster, b"0")
    first, *queued = start_puts(cluster, key, 1) + [
        asyncio.create_task(cluster.put(0, key, b"%d" % number, timeout_s=timeout_s))
        for number, timeout_s in enumerate((2.0, 1.8, 2.5, 1.5), 1)
    ]
    outcomes = await asyncio.gather(*queued)
    assert isinstance(await first, WriteOk)
    assert all(isinstance(outcome, Unknown) for outcome in outcomes), outcomes
    reported = [outcome.version for outcome in outcomes if isinstance(outcome, Unknown) and outcome.version is not None]
    assert reported == sorted(set(reported))
    assert len(reported) == 4
    assert b"4" in cluster.values_on_disk(key), "the primary's own replica must have the value"


async def test_coalesced_puts_succeed_after_lost_messages() -> None:
    """The retry keeps the versions of the first attempt, and every put gets its outcome."""
    cluster, key = await with_hot_key()
    writes = start_puts(cluster, key, 1)
    await asyncio.sleep(0)
    for target in (1, 2):
        cluster.network.add_rule(Delivery.LOST, target=target)
    writes += start_puts(cluster, key, 20)
    await asyncio.sleep(0.3)
    cluster.network.heal()
    outcomes = await asyncio.gather(*writes)
    found = assert_written(outcomes)
    assert found == sorted(set(found))
    assert await read_value(cluster, key) == b"19"


async def test_concurrent_weak_write_is_ordered_with_coalesced_puts_by_version() -> None:
    cluster, key = await with_hot_key()
    writes = start_puts(cluster, key, 30)
    weak = await cluster.put(1, key, b"weak", level=Level.WEAK)
    found = assert_written(await asyncio.gather(*writes))
    assert isinstance(weak, WriteOk)
    await asyncio.sleep(1)
    assert await read_value(cluster, key) == (b"weak" if weak.version > found[-1] else b"29")


# -- Which writes are coalesced ----------------------------------------------------------------------------------------


def pending_write(change: Change | Compute, needed: int = 2, deadline_s: float = 5.0) -> PendingWrite:
    """Return a write as it is stored in a key's queue."""
    return batch_of_one(b"key", change, needed, deadline_s, lambda outcome: None).pending()


PLAIN = PutChange(b"value", "")


def count_coalesced(*queued: PendingWrite, first: PendingWrite | None = None) -> int:
    """Return how many of the queued writes are coalesced with the first write."""
    waiting = deque(queued)
    coalesce_puts(first or pending_write(PLAIN), waiting, 2, 0.0)
    return len(queued) - len(waiting)


@pytest.mark.parametrize(
    "other",
    [
        pending_write(PutChange(b"value", "", Condition(ConditionKind.IF_ABSENT))),
        pending_write(PutChange(b"value", "", fence=FencingToken("lock", 7))),
        pending_write(PLAIN, needed=3),
        pending_write(ReadBack()),
        pending_write(Compute(lambda value, _: value, 0, "")),
        pending_write(PLAIN, deadline_s=5.1 + DEADLINE_SPREAD_S_MAX),
        pending_write(PLAIN, deadline_s=REMAINING_S_MIN / 2),
    ],
)
def test_ineligible_write_neither_joins_nor_starts_a_coalesced_run(other: PendingWrite) -> None:
    assert count_coalesced(pending_write(PLAIN), other, pending_write(PLAIN)) == 1
    assert count_coalesced(pending_write(PLAIN), first=other) == 0


def test_coalesced_run_is_limited_by_the_reserved_ballots() -> None:
    assert count_coalesced(*[pending_write(PLAIN)] * (RESERVED_BALLOTS + 5)) == RESERVED_BALLOTS
    assert count_coalesced() == 0


def test_outcome_of_an_earlier_put_differs_only_in_its_version() -> None:
    written = WriteOk(ballot_below(1 << 40, 0), 2, ("a", "b"))
    assert outcome_of_earlier(written, 3) == WriteOk(ballot_below(1 << 40, 3), 2, ("a", "b"))
    assert outcome_of_earlier(Unknown(2, 1, ("a",), 1 << 40), 1) == Unknown(2, 1, ("a",), ballot_below(1 << 40, 1))
    for same in (Unknown(2, 0, (), None), ReplicasUnavailable(2, 1, ("a",)), NodeOverloaded(1.0)):
        assert outcome_of_earlier(same, 2) == same
