"""Prepare rounds: plain puts without a prepared ballot ask for promises together, and then for accepts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import pytest

from kvstore.cluster.coordination.writing import primary
from kvstore.cluster.coordination.writing.batch import batch_of_one
from kvstore.cluster.coordination.writing.contention import QUIET_PERIOD_S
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
    WriteOutcome,
)
from kvstore.cluster.protocol.messages import Accept, AcceptMany, Prepare, PrepareMany, PromisedMany, ReadRecord
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record
from tests.integration.cluster.test_fences import grant
from tests.support.in_process_cluster import MANY_KEYS, TURN_S, Cluster, Fate, form_cluster
from tests.support.message_recorder import Said, accepts, watch


def keys_of(cluster: Cluster, count: int, node_id: int = 0) -> list[bytes]:
    """Keys that this node leads, all with the same replicas."""
    node_ids = cluster.topology.replicas_of(cluster.key_led_by(node_id))
    return [key for key in MANY_KEYS if cluster.topology.replicas_of(key) == node_ids][:count]


async def put_all(
    cluster: Cluster, keys: Iterable[bytes], value: bytes, at: int = 0, **choices: object
) -> list[WriteOutcome]:
    """Puts to all of them in one turn of the loop."""
    return await asyncio.gather(*(cluster.put(at, key, value, **choices) for key in keys))  # type: ignore[arg-type]


def kinds(said: Said) -> list[tuple[int, str]]:
    return sorted((target, type(request).__name__) for target, request in said)


def higher(cluster: Cluster, node_id: int) -> int:
    """A ballot of that node above all that were given out."""
    return cluster.nodes[node_id].ballots.next_ballot(max(node.ballots.highest for node in cluster.nodes))


ONE_OF_EACH = [(1, "AcceptMany"), (1, "PrepareMany"), (2, "AcceptMany"), (2, "PrepareMany")]


async def test_first_writes_of_one_turn_share_their_messages() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 20)
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert kinds(said) == ONE_OF_EACH
    prepares = next(asked.prepares for _, asked in said if isinstance(asked, PrepareMany))
    assert [prepare.key for prepare in prepares] == keys
    assert len({prepare.ballot for prepare in prepares}) == len(keys), "each has a ballot of its own"
    assert {accept.key: accept.record.ballot for accept in accepts(said)} == {
        prepare.key: prepare.ballot for prepare in prepares
    }
    await asyncio.sleep(TURN_S)
    assert all(cluster.values_on_disk(key) == [b"first"] * 3 for key in keys)
    said.clear()
    await put_all(cluster, keys, b"second")
    assert kinds(said) == [(1, "AcceptMany"), (2, "AcceptMany")], "the next ballot was promised with them"


async def test_what_is_there_already_is_written_over() -> None:
    """A strong value, a weak one, a deleted one: whose prepared ballot is gone, and who are not in memory."""
    cluster = await form_cluster()
    strong, weak, deleted = keys = keys_of(cluster, 3)
    await put_all(cluster, [strong, deleted], b"before")
    await cluster.put(1, weak, b"before", level=Level.WEAK)
    await cluster.put(0, deleted, None)
    await asyncio.sleep(TURN_S)
    cluster.nodes[0].prepared.clear()
    for node in cluster.nodes:
        for key in keys:
            node.replica.states.cache.remove(key)
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"after")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert kinds(said) == ONE_OF_EACH
    for key in keys:
        found = await cluster.get(2, key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert found.record.value == b"after"


async def test_fences_that_are_there_stay() -> None:
    """A plain put does not lift them: what it would not know of is settled by a conversation of its own."""
    cluster = await form_cluster()
    fenced, plain = keys_of(cluster, 2)
    await grant(cluster, "lock", 5)
    assert isinstance(await cluster.put(0, fenced, b"before", fence=FencingToken("lock", 5)), WriteOk)
    await cluster.put(0, plain, b"before")
    cluster.nodes[0].prepared.clear()
    said = watch(cluster)
    outcomes = await put_all(cluster, [fenced, plain], b"after")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert {asked.key for _, asked in said if isinstance(asked, Prepare)} == {fenced}
    found = await cluster.get(1, fenced)
    assert isinstance(found, ReadOk)
    assert found.record is not None
    assert (found.record.value, found.record.fences) == (b"after", {"lock": 5})


async def test_conditional_writes_share_a_prepare_round_and_a_refusal_needs_no_other() -> None:
    cluster = await form_cluster()
    taken, *free = keys_of(cluster, 4)
    await cluster.put(0, taken, b"before")
    await asyncio.sleep(TURN_S)
    cluster.nodes[0].prepared.clear()
    said = watch(cluster)
    outcomes = await put_all(cluster, [taken, *free], b"first", condition=Condition(ConditionKind.IF_ABSENT))
    assert [type(outcome) for outcome in outcomes] == [Conflict, WriteOk, WriteOk, WriteOk]
    assert kinds(said) == ONE_OF_EACH


async def test_a_primary_that_missed_a_write_holds_a_condition_against_the_newest_value() -> None:
    cluster = await form_cluster()
    (key,) = keys_of(cluster, 1)
    ballot = higher(cluster, 1)
    for node_id in (1, 2):
        await cluster.ask(node_id, Accept(key, Record(ballot, ballot, False, b"missed"), NONE))
    cluster.nodes[0].ballots.absorb(ballot)
    outcome = await cluster.put(0, key, b"first", condition=Condition(ConditionKind.IF_ABSENT))
    assert isinstance(outcome, Conflict)
    assert outcome.version == ballot


async def test_a_key_that_was_prepared_while_absent_is_settled_after_others_have_written_it() -> None:
    cluster = await form_cluster()
    (key,) = keys_of(cluster, 1)
    outcomes: list[object] = []
    deadline_s = asyncio.get_running_loop().time() + 5
    cluster.nodes[0].context.submit(key, READ_BACK, 2, deadline_s, outcomes.append)
    await asyncio.sleep(TURN_S)
    ballot = higher(cluster, 1)
    for node_id in (1, 2):
        await cluster.ask(node_id, Accept(key, Record(ballot, ballot, False, b"new"), NONE))
    cluster.nodes[0].context.submit(key, READ_BACK, 2, deadline_s, outcomes.append)
    await asyncio.sleep(1)
    assert [outcome.record and outcome.record.value for outcome in outcomes] == [None, b"new"]


async def test_one_replica_that_has_promised_to_another_is_not_needed() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 3)
    await cluster.ask(1, Prepare(keys[0], higher(cluster, 1)))
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"first")
    assert {type(asked) for _, asked in said} == {PrepareMany, AcceptMany}
    first, *others = outcomes
    assert isinstance(first, WriteOk)
    assert first.replicas == ("n0", "n2")
    assert all(isinstance(outcome, WriteOk) for outcome in others)


async def test_where_the_third_is_silent_what_one_leaves_out_waits_a_moment_only() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 3)
    await cluster.ask(1, Prepare(keys[0], higher(cluster, 1)))
    cluster.network.treat(Fate.SILENT, target=2)
    began_s = asyncio.get_running_loop().time()
    outcomes = await put_all(cluster, keys, b"first")
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert asyncio.get_running_loop().time() - began_s < 0.5


async def test_promised_and_then_silent_is_unknown() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 3)
    cluster.network.treat(Fate.SILENT, AcceptMany, Accept)
    outcomes = await put_all(cluster, keys, b"maybe", timeout_s=0.5)
    assert all(isinstance(outcome, Unknown) for outcome in outcomes)


async def test_no_replica_promises_before_it_is_on_its_disk() -> None:
    cluster = await form_cluster()
    key, *_ = keys_of(cluster, 1)
    cluster.nodes[1].disk.clear()
    replies: list[object] = []
    ballot = higher(cluster, 0)
    cluster.nodes[1].on_request(PrepareMany([Prepare(key, ballot)]), 0, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(0.5)
    assert not replies
    cluster.nodes[1].disk.set()
    await asyncio.sleep(0.5)
    assert replies == [PromisedMany([])]
    state = cluster.nodes[1].engine.directory.states.get(key)
    assert state is not None
    assert state.promised == ballot


async def test_what_a_replica_says() -> None:
    """Promised is what nobody else was promised and what bears no fences; once for each, in whatever order."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    new = b"new"
    known = b"known"
    promised = b"promised"
    fenced = b"fenced"
    await grant(cluster, "lock", 5)
    await cluster.put(1, fenced, b"x", fence=FencingToken("lock", 5))
    await cluster.ask(1, ReadRecord(known, value=True))
    prepares = [Prepare(key, higher(cluster, 0)) for key in (new, known, promised, fenced)]
    await cluster.ask(1, Prepare(promised, higher(cluster, 2)))
    replies: list[object] = []
    node.on_request(PrepareMany(prepares), 0, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(TURN_S)
    assert [sorted(reply.skipped) for reply in replies if isinstance(reply, PromisedMany)] == [[2, 3]]
    node.on_request(PrepareMany([]), 0, lambda _, reply: replies.append(reply), 0)
    assert replies[-1] == PromisedMany([])


async def test_many_are_asked_for_in_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary, "PREPARES_MAX", 4)
    cluster = await form_cluster()
    keys = keys_of(cluster, 10)
    said = watch(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"first"))
    assert [len(asked.prepares) for target, asked in said if isinstance(asked, PrepareMany) and target == 1] == [
        4,
        4,
        2,
    ]


async def test_two_nodes_that_both_believe_to_be_primary_lose_nothing() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 6)
    works = []
    for number in range(5):
        for node_id in (0, 1):
            for key in keys:
                value = b"%d of %d" % (number, node_id)
                told: asyncio.Future[object] = asyncio.get_running_loop().create_future()
                deadline_s = asyncio.get_running_loop().time() + 5
                cluster.nodes[node_id].primary.submit(
                    batch_of_one(key, PutChange(value, ""), 2, deadline_s, told.set_result)
                )
                works.append(told)
    outcomes = await asyncio.gather(*works)
    assert all(isinstance(outcome, WriteOk | Unknown) for outcome in outcomes), "one that meets the other's can't know"
    for key in keys:
        found = await cluster.get(2, key)
        assert isinstance(found, ReadOk)
        assert cluster.values_on_disk(key).count(found.record and found.record.value) >= 2


async def test_those_that_wait_behind_a_first_write_take_their_turns() -> None:
    cluster = await form_cluster()
    key, *_ = keys_of(cluster, 1)
    outcomes = await asyncio.gather(*(cluster.put(0, key, b"%d" % number) for number in range(100)))
    versions = [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]
    assert len(set(versions)) == 100
    assert versions == sorted(versions)
    assert NONE not in versions
    assert b"99" in cluster.values_on_disk(key)


async def test_a_primary_that_is_alone_asks_nobody_before_a_first_write() -> None:
    cluster = await form_cluster()
    await asyncio.sleep(QUIET_PERIOD_S + TURN_S)
    for keys in (keys_of(cluster, 10), keys_of(cluster, 20)):  # of the latter, half have prepared ballots
        said = watch(cluster)
        assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"first"))
        assert {type(request) for _, request in said} == {AcceptMany}
        assert all(cluster.values_on_disk(key).count(b"first") >= 2 for key in keys)


@pytest.mark.parametrize("others", ["weak writes", "a replica away", "another primary"])
async def test_where_others_may_be_at_work_they_are_asked_first(others: str) -> None:
    cluster = await form_cluster()
    await asyncio.sleep(QUIET_PERIOD_S + TURN_S)
    partition = partition_of(cluster.key_led_by(0), cluster.topology.partitions)
    *keys, other = [key for key in MANY_KEYS if partition_of(key, cluster.topology.partitions) == partition][:11]
    if others == "weak writes":
        await cluster.put(1, other, b"weak", level=Level.WEAK)
    elif others == "a replica away":
        cluster.network.cut_off(2)
        await cluster.put(0, other, b"seen by the way")
        cluster.network.heal()
    else:
        cluster.nodes[1].primary.submit(batch_of_one(keys[0], PutChange(b"its", ""), 2, 1e9, lambda outcome: None))
        keys = keys[:1]
    await asyncio.sleep(TURN_S)
    said = watch(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"first"))
    assert kinds(said) == ONE_OF_EACH


async def test_a_first_weak_write_leaves_no_first_strong_one_unknown() -> None:
    """It has the higher ballot and is there first, and nobody has written weakly for a while."""
    cluster = await form_cluster()
    for keys in (keys_of(cluster, 10), keys_of(cluster, 20)[10:]):
        await asyncio.sleep(QUIET_PERIOD_S + TURN_S)
        weak = (cluster.put(1, key, b"weak", level=Level.WEAK) for key in keys)
        outcomes = await asyncio.gather(*weak, *(cluster.put(0, key, b"strong") for key in keys))
        assert [outcome for outcome in outcomes if not isinstance(outcome, WriteOk)] == []


async def test_ballots_that_are_too_old_are_not_used() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 10)
    await put_all(cluster, keys, b"before")
    await asyncio.sleep(PREPARED_MS_MAX / 1000 + 1)
    said = watch(cluster)
    now = cluster.nodes[0].ballots.ballot_at_age(1_000)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"after"))
    assert all(accept.record.ballot > now for accept in accepts(said))


async def test_so_are_those_that_a_weak_write_went_over() -> None:
    cluster = await form_cluster()
    keys = keys_of(cluster, 10)
    await put_all(cluster, keys, b"strong")
    await put_all(cluster, keys, b"weak", at=1, level=Level.WEAK)
    await asyncio.sleep(TURN_S)
    said = watch(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all(cluster, keys, b"after"))
    assert kinds(said) == ONE_OF_EACH
