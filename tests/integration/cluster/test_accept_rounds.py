"""Accept rounds: what goes straight goes together, and whatever does not is settled by a conversation of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from typing import TypeVar

import pytest

from kvstore.cluster.coordination.writing import rounds
from kvstore.cluster.coordination.writing.batch import batch_of_one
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
    WriteOutcome,
)
from kvstore.cluster.protocol.messages import (
    Accept,
    AcceptedMany,
    AcceptMany,
    ChangeOutcome,
    Prepare,
    PrepareMany,
    ReadRecord,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState
from kvstore.storage.record import Record, ReplicaState
from tests.support.in_process_cluster import MANY_KEYS, TURN_S, Cluster, Fate, form_cluster, until
from tests.support.message_recorder import Said, accepts, watch

Answer = TypeVar("Answer")


def keys_of(cluster: Cluster, count: int) -> list[bytes]:
    """Keys that node 0 leads, all with the same replicas: their writes can go together."""
    node_ids = cluster.topology.replicas_of(cluster.key_led_by(0))
    return [key for key in MANY_KEYS if cluster.topology.replicas_of(key) == node_ids][:count]


async def prepared(count: int) -> tuple[Cluster, list[bytes]]:
    """Three nodes, and so many keys for each of which node 0 has a prepared ballot."""
    cluster = await form_cluster()
    keys = keys_of(cluster, count)
    assert len(keys) == count
    await put_all(cluster, keys, b"before", needed=3)
    return cluster, keys


async def put_all(cluster: Cluster, keys: Iterable[bytes], value: bytes, **choices: object) -> list[WriteOutcome]:
    """Puts to all of them in one turn of the loop."""
    return await asyncio.gather(*(cluster.put(0, key, value, **choices) for key in keys))  # type: ignore[arg-type]


def kinds(said: Said) -> list[tuple[int, type]]:
    return sorted(((target, type(request)) for target, request in said), key=str)


def versions(outcomes: Iterable[WriteOutcome]) -> list[int]:
    """All of them are written; under which origins."""
    found = list(outcomes)
    assert all(isinstance(outcome, WriteOk) for outcome in found), found
    return [outcome.version for outcome in found if isinstance(outcome, WriteOk)]


async def values(cluster: Cluster, at: int, keys: Iterable[bytes]) -> list[bytes | None]:
    outcomes = await asyncio.gather(*(cluster.get(at, key) for key in keys))
    return [outcome.record.value for outcome in outcomes if isinstance(outcome, ReadOk) and outcome.record is not None]


async def timed(work: Awaitable[Answer]) -> tuple[float, Answer]:
    """How long it took, and what came of it."""
    began_s = asyncio.get_running_loop().time()
    outcome = await work
    return asyncio.get_running_loop().time() - began_s, outcome


# -- where nothing stands in the way -----------------------------------------------------------------------------


async def test_writes_of_one_turn_are_one_message_to_each_replica() -> None:
    """And each has its own receipt: its own version, on a majority of disks."""
    cluster, keys = await prepared(20)
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"after")
    assert kinds(said) == [(1, AcceptMany), (2, AcceptMany)]
    sent = {accept.key: accept.record.version for accept in accepts(said)}
    assert versions(outcomes) == [sent[key] for key in keys]
    assert len(set(sent.values())) == 20
    assert all(isinstance(outcome, WriteOk) and outcome.acks == 2 for outcome in outcomes)
    assert all(sum(value == b"after" for value in cluster.values_on_disk(key)) >= 2 for key in keys)
    assert await values(cluster, 1, keys) == [b"after"] * 20


async def test_replicas_share_a_round_in_whatever_order_they_are_preferred() -> None:
    cluster = await form_cluster(partitions=64)
    by_order = {cluster.topology.replicas_of(key): key for key in MANY_KEYS}
    keys = [key for node_ids, key in by_order.items() if node_ids[0] == 0]
    assert len(keys) == 2
    await put_all(cluster, keys, b"before", needed=3)
    said = watch(cluster)
    versions(await put_all(cluster, keys, b"after"))
    assert kinds(said) == [(1, AcceptMany), (2, AcceptMany)]
    assert {accept.key for accept in accepts(said)} == set(keys)


async def test_the_ballot_that_was_promised_with_a_round_serves_the_next() -> None:
    cluster, keys = await prepared(5)
    said = watch(cluster)
    await put_all(cluster, keys, b"second")
    first = {accept.key: accept.next_ballot for accept in accepts(said)}
    await asyncio.sleep(TURN_S)
    said.clear()
    await put_all(cluster, keys, b"third")
    assert kinds(said) == [(1, AcceptMany), (2, AcceptMany)]
    assert {accept.key: accept.record.ballot for accept in accepts(said)} == first


async def test_a_conditional_write_without_a_prepared_ballot_is_prepared_first() -> None:
    cluster, keys = await prepared(3)
    new = next(key for key in keys_of(cluster, 10) if key not in keys)
    said = watch(cluster)
    absent = cluster.put(0, new, b"after", condition=Condition(ConditionKind.IF_ABSENT))
    *others, outcome = await asyncio.gather(*(cluster.put(0, key, b"after") for key in keys), absent)
    versions([*others, outcome])
    assert {accept.key for accept in accepts(said)} == {*keys, new}
    assert {one.key for _, request in said if isinstance(request, PrepareMany) for one in request.prepares} == {new}


async def test_a_write_to_all_replicas_spreads_after_the_round() -> None:
    cluster, keys = await prepared(3)
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"after", needed=3)
    assert {accept.key for accept in accepts(said)} == set(keys)
    versions(outcomes)
    assert [outcome.replicas for outcome in outcomes if isinstance(outcome, WriteOk)] == [("n0", "n1", "n2")] * 3
    assert all(cluster.values_on_disk(key) == [b"after"] * 3 for key in keys)


async def test_a_write_to_all_replicas_says_how_many_have_it_when_one_is_silent() -> None:
    cluster, keys = await prepared(2)
    cluster.network.treat(Fate.SILENT, target=2)
    said = watch(cluster)
    all_of_them, two_of_them = await asyncio.gather(
        cluster.put(0, keys[0], b"after", needed=3, timeout_s=1), cluster.put(0, keys[1], b"after", timeout_s=1)
    )
    assert isinstance(two_of_them, WriteOk)
    version = next(accept.record.version for accept in accepts(said) if accept.key == keys[0])
    assert all_of_them == Unknown(3, 2, ("n0", "n1"), version)


# -- what replicas leave out -------------------------------------------------------------------------------------


async def test_what_a_replica_says_of_a_round() -> None:
    """It grants what it can, once all of it is in memory, and is truthful about the rest and about the next ballot."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    other = cluster.nodes[2]
    plain = b"plain"
    cold = b"cold"
    promised = b"promised"
    again = b"again"
    for key in (plain, promised, again):
        await cluster.ask(1, ReadRecord(key, value=True))  # which brings it into memory
    sent = []
    for key in (plain, cold, promised, again):
        ballot = node.ballots.next_ballot()
        sent.append(Accept(key, Record(ballot, ballot, False, b"value"), node.ballots.next_ballot()))
    higher = other.ballots.next_ballot(sent[-1].next_ballot)
    await cluster.ask(1, Prepare(promised, higher))
    await cluster.ask(1, Accept(again, sent[3].record, NONE))
    await cluster.ask(1, Prepare(again, higher))
    assert await cluster.ask(1, AcceptMany(sent)) == AcceptedMany([2], [3])  # type: ignore[arg-type]
    held = {key: cluster.values_on_disk(key)[1] for key in (plain, cold, promised, again)}
    assert held == {plain: b"value", cold: b"value", promised: None, again: b"value"}


async def test_what_leaves_memory_before_a_round_is_decided_gets_to_disk_all_the_same() -> None:
    """Though its replica leaves it out: nobody may ask for it again."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    node.replica.states.cache._bytes_max = 1
    node.replica.states.cache.key_filter.is_complete = False  # so that keys are looked for on disk
    keys = MANY_KEYS[:10]
    ballots = [node.ballots.next_ballot() for _ in keys]
    records = [Record(ballot, ballot, False, b"value") for ballot in ballots]
    sent = [Accept(key, record, NONE) for key, record in zip(keys, records, strict=True)]
    load = node.engine.load

    async def load_slowly(wanted: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        await asyncio.sleep(TURN_S * len(wanted))
        return await load(wanted)

    node.engine.load = load_slowly  # type: ignore[method-assign]
    early = asyncio.create_task(cluster.ask(1, ReadRecord(keys[3], value=True)))
    await asyncio.sleep(TURN_S / 2)  # it is being read, and will be gone when the others are there
    taken = await cluster.ask(1, AcceptMany(sent))  # type: ignore[arg-type]
    assert isinstance(taken, AcceptedMany)
    assert taken.skipped == [3]
    await early
    await asyncio.sleep(3 * TURN_S)
    assert {cluster.values_on_disk(key)[1] for key in keys} == {b"value"}


async def test_no_replica_says_taken_before_it_is_on_its_disk() -> None:
    cluster, keys = await prepared(4)
    for node_id in (1, 2):
        cluster.nodes[node_id].disk.clear()
    writes = [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys]
    await asyncio.sleep(1)
    assert not any(write.done() for write in writes)
    cluster.nodes[2].disk.set()
    versions(await asyncio.gather(*writes))
    assert all(cluster.values_on_disk(key) == [b"after", b"before", b"after"] for key in keys)
    cluster.nodes[1].disk.set()


async def test_a_majority_without_this_node_is_one() -> None:
    cluster, keys = await prepared(4)
    cluster.nodes[0].disk.clear()
    outcomes = await put_all(cluster, keys, b"after", timeout_s=1)
    versions(outcomes)
    assert {outcome.replicas for outcome in outcomes if isinstance(outcome, WriteOk)} == {("n1", "n2")}
    cluster.nodes[0].disk.set()


async def test_what_one_replica_has_not_in_memory_waits_for_the_others() -> None:
    """They are a majority. And it gets there all the same."""
    cluster, keys = await prepared(5)
    cluster.nodes[1].replica.states.cache.remove(keys[3])
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"after")
    versions(outcomes)
    assert kinds(said) == [(1, AcceptMany), (2, AcceptMany)]
    assert isinstance(outcomes[3], WriteOk)
    assert outcomes[3].replicas == ("n0", "n2")
    await asyncio.sleep(TURN_S)
    assert all(cluster.values_on_disk(key) == [b"after"] * 3 for key in keys)


async def test_what_a_replica_has_not_in_memory_is_not_asked_for_again_where_the_third_is_silent() -> None:
    """Its answer comes when all of the round is there, and counts for all of it."""
    cluster, keys = await prepared(5)
    cluster.network.treat(Fate.SILENT, target=2)
    cluster.nodes[1].replica.states.cache.remove(keys[3])
    said = watch(cluster)
    began_s = asyncio.get_running_loop().time()
    versions(await put_all(cluster, keys, b"after"))
    assert asyncio.get_running_loop().time() - began_s < 0.2, "the silent one may be paused"
    assert kinds(said) == [(1, AcceptMany), (2, AcceptMany)]
    assert all(cluster.values_on_disk(key)[:2] == [b"after"] * 2 for key in keys)


async def test_a_replica_that_left_a_write_out_is_not_counted() -> None:
    """It is full, and nobody has heard of it yet; with the third silent there is no majority."""
    cluster, keys = await prepared(3)
    cluster.network.treat(Fate.SILENT, target=2)
    cluster.nodes[1].health.set_flag(HealthFlag.READ_ONLY, "its disk is full")
    outcomes = await put_all(cluster, keys, b"after", timeout_s=1)
    assert all(isinstance(outcome, Unknown) and outcome.needed == 2 for outcome in outcomes)
    assert all(cluster.values_on_disk(key) == [b"after", b"before", b"before"] for key in keys)


# -- what is lost ------------------------------------------------------------------------------------------------


async def test_each_write_of_a_round_has_its_own_deadline() -> None:
    """The answers come after that of one and before that of another."""
    cluster, keys = await prepared(2)
    cluster.network.treat(Fate.DELIVERED, AcceptMany, answer_after_s=2)
    hasty, patient = await asyncio.gather(
        timed(cluster.put(0, keys[0], b"hasty", timeout_s=1)), timed(cluster.put(0, keys[1], b"patient", timeout_s=5))
    )
    assert isinstance(hasty[1], Unknown)
    assert (hasty[1].needed, hasty[1].got) == (2, 1)
    assert 1 <= hasty[0] < 1.1
    assert isinstance(patient[1], WriteOk)
    assert 1.9 < patient[0] < 2.1
    cluster.network.heal()
    versions(await put_all(cluster, keys, b"next"))
    assert await values(cluster, 1, keys) == [b"next"] * 2


async def test_silence_is_told_to_each_write_of_a_round_at_its_own_deadline() -> None:
    cluster, keys = await prepared(3)
    cluster.network.treat(Fate.SILENT)
    told = await asyncio.gather(
        *(timed(cluster.put(0, key, b"after", timeout_s=time_s)) for key, time_s in zip(keys, (3, 1, 2), strict=True))
    )
    assert all(isinstance(outcome, Unknown) for _, outcome in told)
    assert [int(elapsed_s) for elapsed_s, _ in told] == [3, 1, 2]


async def test_no_ballot_leaves_before_a_ceiling_above_it_is_on_disk() -> None:
    """After a power cut this node could give out the same one again."""
    cluster, keys = await prepared(3)
    cluster.nodes[0].disk.clear()
    await asyncio.sleep(5)
    said = watch(cluster)
    writes = [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys]
    await asyncio.sleep(1)
    assert said == []
    cluster.nodes[0].disk.set()
    versions(await asyncio.gather(*writes))
    assert {accept.key for accept in accepts(said)} == set(keys)


async def test_what_its_deadline_has_passed_for_never_leaves() -> None:
    """All of a round was called unknown while its ballots could not leave: nobody wants it sent any more."""
    cluster, keys = await prepared(3)
    cluster.nodes[0].disk.clear()
    await asyncio.sleep(5)
    said = watch(cluster)
    outcomes = await put_all(cluster, keys, b"after", timeout_s=1)
    assert all(isinstance(outcome, Unknown) and outcome.got == 0 for outcome in outcomes)
    cluster.nodes[0].disk.set()
    await asyncio.sleep(1)
    assert said == []
    versions(await put_all(cluster, keys, b"next"))


async def test_who_waits_for_a_key_begins_when_the_round_ends() -> None:
    """However it ended: taken, or its time over."""
    cluster, keys = await prepared(2)
    twice = [*keys, *keys]
    versions(await put_all(cluster, twice, b"after"))
    cluster.network.treat(Fate.SILENT)
    first = [asyncio.create_task(cluster.put(0, key, b"first", timeout_s=1)) for key in keys]
    await asyncio.sleep(0)
    second = [asyncio.create_task(cluster.put(0, key, b"second", timeout_s=3)) for key in keys]
    await asyncio.sleep(0.5)
    cluster.network.heal()
    assert [type(outcome) for outcome in await asyncio.gather(*first)] == [Unknown] * 2
    versions(await asyncio.gather(*second))


async def test_too_few_replicas_when_its_turn_comes_is_not_applied() -> None:
    cluster, keys = await prepared(1)
    cluster.network.treat(Fate.SILENT)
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
    versions([await cluster.put(0, keys[0], b"third")])


async def test_a_round_ends_with_its_last_write() -> None:
    """Nothing is watched any longer, and a replica that never answers holds on to no values."""
    cluster, keys = await prepared(5)
    cluster.network.treat(Fate.SILENT, target=2)
    sweeper = cluster.nodes[0].context.deadlines
    under_way = []
    add = sweeper.add
    sweeper.add = lambda item: (under_way.append(item), add(item))  # type: ignore[method-assign,assign,func-returns-value]
    versions(await put_all(cluster, keys, b"after"))
    assert len(sweeper) == 0
    assert [type(item) for item in under_way] == [AcceptRound]
    assert not vars(under_way[0]).keys() & {"request", "writes"}


# -- what fails --------------------------------------------------------------------------------------------------


async def test_a_function_that_fails_does_not_hold_up_the_others() -> None:
    """They were gathered and never sent, and their keys closed for ever. It alone waits for its deadline."""
    cluster, keys = await prepared(5)
    primary = cluster.nodes[0].primary
    loop = asyncio.get_running_loop()
    ended: list[ComputeResult | ReplicasUnavailable | NodeOverloaded | Unknown] = []

    def fail(value: bytes | None, now_ms: int) -> bytes | None:
        raise RuntimeError("this function fails")

    writes = [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys[:2]]
    await asyncio.sleep(0)
    primary.submit(batch_of_one(keys[2], Compute(fail, 0, ""), 2, loop.time() + 1, ended.append))
    writes += [asyncio.create_task(cluster.put(0, key, b"after")) for key in keys[3:]]
    elapsed_s, outcomes = await timed(asyncio.gather(*writes))
    versions(outcomes)
    assert elapsed_s < 0.1
    await until(lambda: ended, 2)
    assert isinstance(ended[0], ReplicasUnavailable), "nothing was sent"
    versions([await cluster.put(0, keys[2], b"after")])
    assert await values(cluster, 1, keys) == [b"after"] * 5


async def test_a_function_that_does_not_fail_goes_with_the_others() -> None:
    cluster, keys = await prepared(3)
    said = watch(cluster)
    ended: list[ComputeResult | ReplicasUnavailable | NodeOverloaded | Unknown] = []
    deadline_s = asyncio.get_running_loop().time() + 1
    compute = Compute(lambda value, now_ms: (value or b"") + b"+", 0, "")
    cluster.nodes[0].primary.submit(batch_of_one(keys[0], compute, 2, deadline_s, ended.append))
    versions(await put_all(cluster, keys[1:], b"after"))
    await until(lambda: ended, 2)
    assert isinstance(ended[0], ComputeResult)
    assert ended[0].is_new
    assert ended[0].record is not None
    assert ended[0].record.value == b"before+"
    assert {accept.key for accept in accepts(said)} == set(keys)
    assert {kind for _, kind in kinds(said)} == {AcceptMany}


async def test_a_callback_that_fails_does_not_hold_up_the_others() -> None:
    cluster, keys = await prepared(4)
    deadline_s = asyncio.get_running_loop().time() + 5

    def fail(outcome: ChangeOutcome) -> None:
        raise RuntimeError("this callback fails")

    cluster.nodes[0].primary.submit(batch_of_one(keys[0], PutChange(b"after", ""), 2, deadline_s, fail))
    elapsed_s, outcomes = await timed(put_all(cluster, keys, b"after"))
    versions(outcomes)
    assert elapsed_s < 0.1


async def test_a_write_whose_next_step_fails_does_not_hold_up_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, keys = await prepared(3)
    cluster.network.treat(Fate.SILENT, target=2)
    cluster.nodes[1].replica.states.mark_corrupt(keys[0], "its record is damaged")

    def fail(*_: object) -> None:
        raise RuntimeError("this one fails")

    monkeypatch.setattr(Primary, "run_full_paxos", fail)
    primary = cluster.nodes[0].primary
    deadline_s = asyncio.get_running_loop().time() + 1
    primary.submit(batch_of_one(keys[0], PutChange(b"after", ""), 2, deadline_s, lambda outcome: None))
    versions(await put_all(cluster, keys[1:], b"after", timeout_s=1))
    assert all(cluster.values_on_disk(key)[:2] == [b"after"] * 2 for key in keys[1:])


# -- how much goes together --------------------------------------------------------------------------------------


async def test_a_round_is_cut_where_its_values_are_large() -> None:
    cluster, keys = await prepared(8)
    said = watch(cluster)
    versions(await put_all(cluster, keys, bytes(300_000)))
    sizes = [len(request.accepts) for target, request in said if isinstance(request, AcceptMany) and target == 1]
    assert sizes == [4, 4]
    assert await values(cluster, 1, keys) == [bytes(300_000)] * 8


async def test_what_is_no_value_counts_as_well(monkeypatch: pytest.MonkeyPatch) -> None:
    """Content types and fences may be longer than values: thousands of them would not fit a frame."""
    monkeypatch.setattr(rounds, "ROUND_BYTES_MAX", 10_000)
    cluster, keys = await prepared(40)
    primary = cluster.nodes[0].primary
    deadline_s = asyncio.get_running_loop().time() + 5
    said = watch(cluster)
    ended = list[ChangeOutcome]()
    for key in keys:
        primary.submit(batch_of_one(key, PutChange(b"", "x" * 1_000), 2, deadline_s, ended.append))
    await until(lambda: len(ended) == 40, 2)
    assert all(isinstance(outcome, WriteOk) for outcome in ended)
    rounds_sent = [request for target, request in said if isinstance(request, AcceptMany) and target == 1]
    assert len(rounds_sent) > 3
    for request in rounds_sent:
        frame = encode(RequestFrame(1, 1, 1, [(1, request)]))
        assert len(frame) < 10_000 + 1_200
        assert decode_requests(frame).items == [(1, request)]
