"""Plain writes of one key that go together: one proposal, and for each an outcome that could have been its own."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest
from msgspec.structs import replace

from kvstore.cluster.coordination.writing.batch import PendingWrite, batch_of_one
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
from kvstore.cluster.protocol.messages import AcceptMany, Change, PeerRequest, ReadRecord
from kvstore.cluster.runtime.ballot_clock import ballot_below
from kvstore.storage.ballot import node_id_of
from tests.support.in_process_cluster import MANY_KEYS, TURN_S, Cluster, Fate, Rule, form_cluster
from tests.support.message_recorder import accepts, watch


async def hot(at: int = 0) -> tuple[Cluster, bytes]:
    """Three nodes, and a key led by the first that others wait for: its next prepared ballot has room."""
    cluster = await form_cluster()
    key = cluster.key_led_by(0)
    await asyncio.gather(*(cluster.put(at, key, b"before %d" % number, needed=3) for number in range(3)))
    return cluster, key


def begin(cluster: Cluster, key: bytes, count: int, **choices: object) -> list[asyncio.Task[WriteOutcome]]:
    """Strong puts of one turn of the loop, through the key's primary."""
    return [
        asyncio.create_task(cluster.put(0, key, b"%d" % number, **choices))  # type: ignore[arg-type]
        for number in range(count)
    ]


def versions(outcomes: list[WriteOutcome]) -> list[int]:
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes), outcomes
    return [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]


async def value(cluster: Cluster, key: bytes) -> bytes | None:
    found = await cluster.get(1, key)
    assert isinstance(found, ReadOk)
    return None if found.record is None else found.record.value


async def test_those_that_wait_are_one_proposal_and_the_last_one_stays() -> None:
    """Two hundred rounds and commits would be what everybody waits for."""
    cluster, key = await hot()
    said = watch(cluster)
    outcomes = await asyncio.gather(*begin(cluster, key, 50))
    assert await value(cluster, key) == b"49"
    assert len(accepts(said)) <= 3 * 4, "each goes to three replicas"
    assert len(versions(outcomes)) == 50


async def test_each_has_a_version_of_its_own_in_the_order_they_came() -> None:
    """Also over several runs, and beside the writes of other keys: no ballot is given out twice."""
    cluster, key = await hot()
    others = [other for other in MANY_KEYS if cluster.topology.replicas_of(other)[0] == 0 and other != key][:3]
    seen: set[int] = set()
    last = 0
    for _ in range(4):
        writes = begin(cluster, key, 100)
        beside = [asyncio.create_task(cluster.put(0, other, b"x")) for other in others for _ in range(20)]
        found = versions(await asyncio.gather(*writes))
        assert found == sorted(found)
        assert found[0] > last
        last = found[-1]
        of_others = versions(await asyncio.gather(*beside))
        assert not seen & {*found, *of_others}
        seen |= {*found, *of_others}
        assert {node_id_of(version) for version in found} == {node_id_of(last)}
    assert len(seen) == 4 * (100 + 60)


async def test_who_was_overwritten_is_told_so_when_he_writes_over_his_own_version() -> None:
    """Else an update would be lost: he believes that nobody has written since."""
    cluster, key = await hot()
    found = versions(await asyncio.gather(*begin(cluster, key, 20)))
    for version in found[:-1]:
        mine = Condition(ConditionKind.IF_VERSION, version)
        outcome = await cluster.put(0, key, b"mine", condition=mine)
        assert isinstance(outcome, Conflict)
        assert outcome.version == found[-1]
    assert isinstance(
        await cluster.put(0, key, b"mine", condition=Condition(ConditionKind.IF_VERSION, found[-1])), WriteOk
    )


async def test_what_asks_for_more_goes_by_itself_at_its_place() -> None:
    """Conditions see the write before them, fences and larger quorums are kept, deletions delete."""
    cluster, key = await hot()
    absent = Condition(ConditionKind.IF_ABSENT)
    there = Condition(ConditionKind.IF_EXISTS)
    a, b, c, d, e, f, g = await asyncio.gather(
        cluster.put(0, key, b"a"),
        cluster.put(0, key, None),
        cluster.put(0, key, b"c", condition=absent),
        cluster.put(0, key, b"d", condition=absent),
        cluster.put(0, key, b"e", needed=3),
        cluster.put(0, key, b"f"),
        cluster.put(0, key, b"g", condition=there),
    )
    assert isinstance(d, Conflict)
    written = [a, b, c, e, f, g]
    assert versions(written) == sorted(versions(written))
    assert isinstance(e, WriteOk)
    assert e.acks == 3
    assert await value(cluster, key) == b"g"


def on_version(version: int) -> Condition:
    return Condition(ConditionKind.IF_VERSION, version)


async def test_of_many_who_write_on_one_version_the_first_wins_and_the_others_are_told_of_it_at_once() -> None:
    """A round of votes for each refusal would be what the next winner waits for."""
    cluster, key = await hot()
    for _ in range(3):
        there = await cluster.put(0, key, b"there")
        assert isinstance(there, WriteOk)
        said = watch(cluster)
        won, *lost = await asyncio.gather(*begin(cluster, key, 30, condition=on_version(there.version)))
        assert isinstance(won, WriteOk)
        assert {replace(one, queue_ticket=0) for one in lost} == {Conflict(won.version, won.acks, won.replicas)}
        assert [type(request) for _, request in said] == [AcceptMany] * 2


async def test_nobody_is_refused_before_the_one_ahead_of_him_that_applies() -> None:
    """The first deletes; a condition on what comes after that sees it."""
    cluster, key = await hot()
    there = Condition(ConditionKind.IF_EXISTS)
    deleted, refused, written, after = await asyncio.gather(
        cluster.put(0, key, None),
        cluster.put(0, key, b"refused", condition=there),
        cluster.put(0, key, b"written"),
        cluster.put(0, key, b"after", condition=there),
    )
    assert isinstance(refused, Conflict)
    assert versions([deleted, written, after]) == sorted(versions([deleted, written, after]))
    assert await value(cluster, key) == b"after"


async def test_who_came_after_the_votes_were_asked_for_has_his_own() -> None:
    """The one ahead of him may have been chosen before he came, and another may have written since."""
    cluster, key = await hot()
    there = await cluster.put(0, key, b"there")
    assert isinstance(there, WriteOk)
    cluster.network.treat(Fate.DELIVERED, AcceptMany, answer_after_s=5 * TURN_S)
    first = asyncio.create_task(cluster.put(0, key, b"first"))
    early = begin(cluster, key, 1, condition=on_version(there.version))
    await asyncio.sleep(2 * TURN_S)
    late = begin(cluster, key, 1, condition=on_version(there.version))
    said = watch(cluster)
    written = await first
    assert isinstance(written, WriteOk)
    assert early[0].done()
    assert not late[0].done()
    for refused in (*early, *late):
        outcome = await refused
        assert isinstance(outcome, Conflict)
        assert outcome.version == written.version
    assert {type(request) for _, request in said} == {ReadRecord}


async def test_where_it_expires_each_finds_out_for_himself_whether_it_has() -> None:
    cluster, key = await hot()
    lasting = Condition(ConditionKind.IF_ABSENT)
    first = asyncio.create_task(cluster.put(0, key, b"short", ttl_ms=60_000))
    said = watch(cluster)
    others = await asyncio.gather(*begin(cluster, key, 3, condition=lasting))
    assert isinstance(await first, WriteOk)
    assert all(isinstance(outcome, Conflict) for outcome in others)
    assert len([request for _, request in said if not isinstance(request, AcceptMany)]) >= len(others)


async def test_a_ballot_that_was_promised_while_nobody_waited_has_no_room() -> None:
    """Those that came meanwhile begin with one that goes alone; else their versions were those of older writes."""
    cluster, key = await hot()
    cluster.network.treat(Fate.DELIVERED, answer_after_s=3 * TURN_S)
    for _ in range(3):
        first = begin(cluster, key, 1)
        await asyncio.sleep(TURN_S)  # it is on its way
        behind = begin(cluster, key, 20)
        found = versions(await asyncio.gather(*first, *behind))
        assert found == sorted(set(found))
        assert await value(cluster, key) == b"19"


def silence_behind(cluster: Cluster, first: bytes) -> None:
    """Only what bears this value goes through; all others are sent, and neither arrive nor are answered."""
    rule_for = cluster.network.rule_for

    def silent(source: int, target: int, request: PeerRequest) -> Rule:
        is_first = isinstance(request, AcceptMany) and request.accepts[0].record.value == first
        return rule_for(source, target, request) if is_first else Rule(Fate.SILENT, (), None, None, 0.0)

    cluster.network.rule_for = silent  # type: ignore[method-assign]


async def test_when_nobody_knows_of_the_last_nobody_knows_of_any() -> None:
    """Each is told so by its own deadline, and under which version it may be applied."""
    cluster, key = await hot()
    silence_behind(cluster, b"0")
    first, *behind = begin(cluster, key, 1) + [
        asyncio.create_task(cluster.put(0, key, b"%d" % number, timeout_s=timeout_s))
        for number, timeout_s in enumerate((2.0, 1.8, 2.5, 1.5), 1)
    ]
    outcomes = await asyncio.gather(*behind)
    assert isinstance(await first, WriteOk)
    assert all(isinstance(outcome, Unknown) for outcome in outcomes), outcomes
    told = [outcome.version for outcome in outcomes if isinstance(outcome, Unknown) and outcome.version is not None]
    assert told == sorted(set(told))
    assert len(told) == 4
    assert b"4" in cluster.values_on_disk(key), "on the primary's own"


async def test_two_lost_replicas_on_the_way_change_nothing() -> None:
    """The first message is lost; the conversation that follows has the same origin, and all hear of its end."""
    cluster, key = await hot()
    writes = begin(cluster, key, 1)
    await asyncio.sleep(0)
    for target in (1, 2):
        cluster.network.treat(Fate.LOST, target=target)
    writes += begin(cluster, key, 20)
    await asyncio.sleep(0.3)
    cluster.network.heal()
    outcomes = await asyncio.gather(*writes)
    found = versions(outcomes)
    assert found == sorted(set(found))
    assert await value(cluster, key) == b"19"


async def test_a_weak_write_beside_them_is_ordered_by_its_version() -> None:
    """What is newer of the two stays, wherever it was written."""
    cluster, key = await hot()
    writes = begin(cluster, key, 30)
    weak = await cluster.put(1, key, b"weak", level=Level.WEAK)
    found = versions(await asyncio.gather(*writes))
    assert isinstance(weak, WriteOk)
    await asyncio.sleep(1)
    assert await value(cluster, key) == (b"weak" if weak.version > found[-1] else b"29")


# -- which of them ----------------------------------------------------------------------------------------------------


def write(change: Change | Compute, needed: int = 2, deadline_s: float = 5.0) -> PendingWrite:
    """One in a queue."""
    return batch_of_one(b"key", change, needed, deadline_s, lambda outcome: None).pending()


PLAIN = PutChange(b"value", "")


def along(*behind: PendingWrite, first: PendingWrite | None = None) -> int:
    """How many of those that wait go with the first."""
    waiting = deque(behind)
    coalesce_puts(first or write(PLAIN), waiting, 2, 0.0)
    return len(behind) - len(waiting)


@pytest.mark.parametrize(
    "other",
    [
        write(PutChange(b"value", "", Condition(ConditionKind.IF_ABSENT))),
        write(PutChange(b"value", "", fence=FencingToken("lock", 7))),
        write(PLAIN, needed=3),
        write(ReadBack()),
        write(Compute(lambda value, _: value, 0, "")),
        write(PLAIN, deadline_s=5.1 + DEADLINE_SPREAD_S_MAX),
        write(PLAIN, deadline_s=REMAINING_S_MIN / 2),
    ],
)
def test_a_run_ends_at_what_must_go_by_itself(other: PendingWrite) -> None:
    """And does not begin with it."""
    assert along(write(PLAIN), other, write(PLAIN)) == 1
    assert along(write(PLAIN), first=other) == 0


def test_the_room_is_the_limit() -> None:
    assert along(*[write(PLAIN)] * (RESERVED_BALLOTS + 5)) == RESERVED_BALLOTS
    assert along() == 0


def test_the_outcome_of_an_earlier_one() -> None:
    """Only its version is another."""
    written = WriteOk(ballot_below(1 << 40, 0), 2, ("a", "b"))
    assert outcome_of_earlier(written, 3) == WriteOk(ballot_below(1 << 40, 3), 2, ("a", "b"))
    assert outcome_of_earlier(Unknown(2, 1, ("a",), 1 << 40), 1) == Unknown(2, 1, ("a",), ballot_below(1 << 40, 1))
    for same in (Unknown(2, 0, (), None), ReplicasUnavailable(2, 1, ("a",)), NodeOverloaded(1.0)):
        assert outcome_of_earlier(same, 2) == same
