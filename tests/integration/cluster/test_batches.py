"""Puts of a batch: those of one primary are handed to it together, and each is a write for itself all the same."""

from __future__ import annotations

import asyncio
import json
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from kvstore.cluster.admission.controller import SHORT_QUEUE, WINDOW_S
from kvstore.cluster.coordination import coordinator
from kvstore.cluster.coordination.writing.primary_handoff import REDIRECT_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    Conflict,
    NodeOverloaded,
    ReadOk,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
    WriteOutcome,
    WriteOutcomes,
    WriteRequest,
)
from kvstore.cluster.protocol.messages import (
    Accept,
    Forward,
    ForwardMany,
    ForwardManyReply,
    PeerReply,
    Prepare,
    Unhealthy,
    has_more,
)
from kvstore.server.auth.keyring import AUTH_DISABLED
from kvstore.server.http.handlers import batch_run
from kvstore.server.http.handlers.batch_parsing import parse_batch
from kvstore.server.http.handlers.batch_run import BatchRun
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.pipeline.service import HttpService
from tests.support.in_process_cluster import MANY_KEYS, TURN_S, Cluster, Fate, Told, form_cluster
from tests.support.message_recorder import Said, watch

KEYS = MANY_KEYS[:30]


def begin(
    cluster: Cluster,
    at: int,
    keys: list[bytes],
    value: bytes = b"new",
    *,
    needed: int = 2,
    timeout_s: float = 5.0,
    conditions: dict[bytes, Condition] | None = None,
) -> Told:
    told = Told()
    requests = [
        WriteRequest(key, value, "", Level.STRONG, needed, 99.0, (conditions or {}).get(key, ALWAYS)) for key in keys
    ]
    cluster.nodes[at].begin_writes(requests, timeout_s, told)
    return told


async def put(
    cluster: Cluster,
    at: int,
    keys: list[bytes],
    value: bytes = b"new",
    *,
    needed: int = 2,
    timeout_s: float = 5.0,
    conditions: dict[bytes, Condition] | None = None,
) -> list[WriteOutcome]:
    """What became of each, all by the deadline."""
    told = begin(cluster, at, keys, value, needed=needed, timeout_s=timeout_s, conditions=conditions)
    latest_s = asyncio.get_running_loop().time() + timeout_s + 0.1
    while len(told) < len(keys):
        assert asyncio.get_running_loop().time() < latest_s, f"{len(told)} of {len(keys)} were told in time"
        await asyncio.sleep(TURN_S)
    return [told[place] for place in range(len(keys))]


def handed_over(said: Said) -> list[tuple[int, list[bytes]]]:
    return [(target, [key for key, _ in asked.puts]) for target, asked in said if isinstance(asked, ForwardMany)]


def led_by(cluster: Cluster, node_id: int, keys: list[bytes] = KEYS) -> list[bytes]:
    return [key for key in keys if cluster.topology.replicas_of(key)[0] == node_id]


async def test_what_has_one_primary_goes_to_it_together() -> None:
    cluster = await form_cluster()
    said = watch(cluster)
    outcomes = await put(cluster, 0, KEYS)
    assert sorted(handed_over(said)) == [(node_id, led_by(cluster, node_id)) for node_id in (1, 2)]
    assert not [asked for _, asked in said if isinstance(asked, Forward)]
    assert cluster.nodes[0].coordinator.forwarded == len(led_by(cluster, 1)) + len(led_by(cluster, 2))
    versions = [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]
    assert len(set(versions)) == len(KEYS), "each has a version of its own"
    for key, outcome in zip(KEYS, outcomes, strict=True):
        found = await cluster.get(1, key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert isinstance(outcome, WriteOk)
        assert (found.record.value, found.record.version) == (b"new", outcome.version)


async def test_each_has_its_own_outcome() -> None:
    """A condition that does not hold is that key's matter alone."""
    cluster = await form_cluster()
    there = KEYS[::3]
    await put(cluster, 1, there, b"old")
    absent = dict.fromkeys(KEYS, Condition(ConditionKind.IF_ABSENT))
    outcomes = await put(cluster, 0, KEYS, conditions=absent)
    for key, outcome in zip(KEYS, outcomes, strict=True):
        assert isinstance(outcome, Conflict if key in there else WriteOk), key
        assert cluster.values_on_disk(key).count(b"old" if key in there else b"new") >= 2


async def test_a_large_value_is_handed_over_by_itself() -> None:
    cluster = await form_cluster()
    said = watch(cluster)
    value = bytes(coordinator.BATCHED_VALUE_BYTES_MAX + 1)
    assert all(isinstance(outcome, WriteOk) for outcome in await put(cluster, 0, KEYS, value))
    assert not handed_over(said)
    assert len([asked for _, asked in said if isinstance(asked, Forward)]) == cluster.nodes[0].coordinator.forwarded


async def test_what_was_not_sent_goes_on_to_others() -> None:
    """The connection to a primary is down and nobody has noticed: its keys are written all the same."""
    cluster = await form_cluster()
    await asyncio.sleep(REDIRECT_S)  # nodes that have just met pass writes on to their primaries
    cluster.network.treat(Fate.UNSENT, ForwardMany, source=0, target=1)
    cluster.network.treat(Fate.UNSENT, Forward, source=0, target=1)
    said = watch(cluster)
    outcomes = await put(cluster, 0, KEYS)
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert not [target for target, asked in said if isinstance(asked, Forward) and target == 1], "not asked again"


@pytest.mark.parametrize("bar", [HealthFlag.READ_ONLY, HealthFlag.RECOVERING])
async def test_what_the_primary_refuses_goes_on_to_others(bar: HealthFlag) -> None:
    cluster = await form_cluster()
    cluster.nodes[1].health.set_flag(bar, "for the test")  # nobody has heard of it yet
    outcomes = await put(cluster, 0, KEYS)
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)


async def test_nobody_is_left_to_take_it() -> None:
    cluster = await form_cluster()
    cluster.network.treat(Fate.UNSENT, ForwardMany, Forward, Prepare, Accept, source=0)
    keys = led_by(cluster, 1)
    outcomes = await put(cluster, 0, keys, timeout_s=1.0)
    assert all(isinstance(outcome, ReplicasUnavailable) for outcome in outcomes)
    cluster.network.heal()
    await asyncio.sleep(2.0)
    assert all(cluster.values_on_disk(key) == [None, None, None] for key in keys)


@pytest.mark.parametrize(("fate", "is_there"), [(Fate.LOST, False), (Fate.ANSWER_LOST, True), (Fate.SILENT, False)])
async def test_what_may_have_arrived_is_unknown_and_handed_to_nobody_else(fate: Fate, is_there: bool) -> None:
    cluster = await form_cluster()
    cluster.network.treat(fate, ForwardMany, source=0, target=1)
    said = watch(cluster)
    outcomes = await put(cluster, 0, KEYS, timeout_s=1.0)
    for key, outcome in zip(KEYS, outcomes, strict=True):
        is_lost = cluster.topology.replicas_of(key)[0] == 1
        assert isinstance(outcome, Unknown if is_lost else WriteOk)
        assert (b"new" in cluster.values_on_disk(key)) == (is_there or not is_lost)
    assert not [asked for _, asked in said if isinstance(asked, Forward)]
    assert len(handed_over(said)) == 2


async def test_a_lost_majority_is_told_for_each_before_anything_is_sent() -> None:
    cluster = await form_cluster()
    cluster.network.cut_off(1)
    cluster.network.cut_off(2)
    said = watch(cluster)
    outcomes = await put(cluster, 0, KEYS)
    assert [outcome for outcome in outcomes if not isinstance(outcome, ReplicasUnavailable)] == []
    assert not [asked for _, asked in said if isinstance(asked, Forward | ForwardMany | Prepare)]


async def test_more_replicas_than_a_majority_may_be_asked_for() -> None:
    cluster = await form_cluster()
    outcomes = await put(cluster, 0, KEYS, needed=3)
    assert {outcome.acks for outcome in outcomes if isinstance(outcome, WriteOk)} == {3}
    assert all(cluster.values_on_disk(key) == [b"new"] * 3 for key in KEYS)


async def test_they_have_the_time_that_is_left_to_the_batch() -> None:
    """Not what each request says of itself, which is 99 seconds here."""
    cluster = await form_cluster()
    cluster.network.treat(Fate.SILENT)
    outcomes = await put(cluster, 0, KEYS, timeout_s=0.5)
    assert all(isinstance(outcome, Unknown | ReplicasUnavailable) for outcome in outcomes)


async def test_a_callback_that_fails_keeps_nobody_from_hearing() -> None:
    cluster = await form_cluster()
    told = Told()

    def tell(outcomes: WriteOutcomes) -> None:
        told(outcomes)
        raise RuntimeError("this callback fails")

    requests = [WriteRequest(key, b"new", "", Level.STRONG, 2, 5.0) for key in KEYS]
    cluster.nodes[0].begin_writes(requests, 5.0, tell)
    await asyncio.sleep(1.0)
    assert len(told) == len(KEYS)
    assert all(isinstance(outcome, WriteOk) for outcome in told.values())


# -- at the primary ----------------------------------------------------------------------------------------------


async def ask(
    cluster: Cluster, node_id: int, puts: list[tuple[bytes, PutChange]], budget_ms: int, age_ms: int = 0
) -> list[PeerReply]:
    """What that node replies, until it says that there is no more."""
    replies: list[PeerReply] = []
    answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def respond(token: int, reply: PeerReply) -> None:
        assert token == 10
        replies.append(reply)
        if not has_more(reply):
            answered.set_result(None)

    cluster.nodes[node_id].on_request(ForwardMany(puts, 2, budget_ms), age_ms, respond, 10)
    await answered
    return replies


async def test_what_comes_too_late_is_not_begun() -> None:
    """Whoever asked has told its client by now that nobody knows."""
    cluster = await form_cluster()
    keys = led_by(cluster, 1)
    replies = await ask(cluster, 1, [(key, PutChange(b"new", "")) for key in keys], budget_ms=100, age_ms=100)
    assert all(isinstance(reply, Unhealthy) for reply in replies)
    await asyncio.sleep(1.0)
    assert all(cluster.values_on_disk(key) == [None, None, None] for key in keys)


async def test_what_can_not_make_its_deadline_is_refused_and_counted() -> None:
    cluster = await form_cluster()
    admission = cluster.nodes[1].forward_handler.admission
    now_s = asyncio.get_running_loop().time()
    admission.advance(now_s)
    admission.begin(SHORT_QUEUE + 1)
    admission.end(1.0, True)  # the last took a second
    admission.advance(now_s + WINDOW_S)
    keys = led_by(cluster, 1)
    outcomes = await put(cluster, 0, keys, timeout_s=0.5)
    assert all(isinstance(outcome, NodeOverloaded) for outcome in outcomes)
    assert all(cluster.values_on_disk(key) == [None, None, None] for key in keys)
    assert admission.rejected == len(keys)
    assert admission.in_flight == SHORT_QUEUE, "those that were refused are not under way"


async def test_all_of_them_count_as_under_way_until_they_have_ended() -> None:
    cluster = await form_cluster()
    keys = led_by(cluster, 1)
    admission = cluster.nodes[1].forward_handler.admission
    cluster.network.treat(Fate.SILENT, source=1)
    told = begin(cluster, 0, keys, timeout_s=1.0)
    await asyncio.sleep(0.1)
    assert admission.in_flight == len(keys)
    await asyncio.sleep(2.0)
    assert admission.in_flight == 0
    assert len(told) == len(keys)


async def test_a_node_without_a_replica_refuses_all_of_it() -> None:
    cluster = await form_cluster(5)
    key = cluster.key_without(1)
    others = led_by(cluster, 1)
    replies = await ask(cluster, 1, [(one, PutChange(b"new", "")) for one in (*others, key)], budget_ms=1_000)
    assert all(isinstance(reply, Unhealthy) for reply in replies)
    await asyncio.sleep(1.0)
    assert not any(b"new" in cluster.values_on_disk(one) for one in others)


async def test_two_puts_of_one_key_take_turns() -> None:
    """No batch sends such, but the protocol allows it."""
    cluster = await form_cluster()
    key = cluster.key_led_by(1)
    replies = await ask(cluster, 1, [(key, PutChange(b"first", "")), (key, PutChange(b"second", ""))], budget_ms=1_000)
    told = Told()
    for reply in replies:
        assert isinstance(reply, ForwardManyReply)
        told(reply.outcomes)
    first = told[0]
    second = told[1]
    assert isinstance(first, WriteOk)
    assert isinstance(second, WriteOk)
    assert first.version < second.version
    assert cluster.values_on_disk(key).count(b"second") >= 2


def hang(cluster: Cluster, key: bytes) -> None:
    """Two of its replicas take part in nothing for it."""
    for node_id in (1, 2):
        cluster.nodes[node_id].replica.states.mark_corrupt(key, "damaged")


async def test_one_that_hangs_holds_up_none_of_the_others() -> None:
    """They were told when it had ended, at its deadline or, where that came too late, as unknown."""
    cluster = await form_cluster()
    keys = led_by(cluster, 1)
    hang(cluster, keys[3])
    told = begin(cluster, 0, keys, timeout_s=0.3)
    await asyncio.sleep(5 * TURN_S)
    assert sorted(told) == [place for place in range(len(keys)) if place != 3]
    assert all(isinstance(outcome, WriteOk) for outcome in told.values())
    await asyncio.sleep(0.4)
    assert isinstance(told[3], Unknown | ReplicasUnavailable)


async def test_nor_does_it_make_the_primary_seem_slow() -> None:
    cluster = await form_cluster()
    keys = led_by(cluster, 1)
    admission = cluster.nodes[1].forward_handler.admission
    hang(cluster, keys[3])
    await put(cluster, 0, keys, timeout_s=1.0)
    admission.begin(SHORT_QUEUE)
    admission.advance(asyncio.get_running_loop().time())
    assert admission.can_finish_within(0.5)


ROOM = SimpleNamespace(reads=None, writes=None, can_meet_deadline=lambda *_: True)
"""An Overload (kvstore/server/http/admission/overload.py) that lets all in."""


async def test_a_batch_goes_on_while_some_of_it_hang() -> None:
    """So many hung with them that nothing more of the batch was begun."""
    cluster = await form_cluster()
    for node_id in (1, 2):
        hang(cluster, led_by(cluster, node_id, MANY_KEYS[:100])[0])
    body = {"operations": [{"op": "put", "key": key.decode(), "value": "new"} for key in MANY_KEYS]}
    service = SimpleNamespace(
        backend=cluster.nodes[0],
        value_bytes_max=1 << 20,
        view=SimpleNamespace(node_name="n0", topology=cluster.topology),
        overload=ROOM,
        access=None,
    )
    run = BatchRun(cast(HttpService, service), QueryParams(Level.STRONG, 2, 2, 0.5), "id", AUTH_DISABLED)
    results = await run.results(parse_batch(json.dumps(body).encode()))
    assert [result["status"] for result in results].count(200) == len(MANY_KEYS) - 2


@pytest.mark.parametrize("seed", range(8))
async def test_operations_of_one_key_take_effect_in_their_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """As if they came one by one, however many are under way at once."""
    random = Random(seed)
    cluster = await form_cluster(3 if seed % 2 else 5)
    monkeypatch.setattr(batch_run, "IN_FLIGHT_MAX", random.choice([1, 2, 7, 128]))
    backend = cluster.nodes[0]
    there = dict[str, str]()
    service = SimpleNamespace(
        backend=backend,
        value_bytes_max=1 << 20,
        view=SimpleNamespace(node_name="n0", topology=cluster.topology),
        wall_ms=backend.ballots.now_ms,
        overload=ROOM,
        access=None,
    )
    for number in range(4):
        operations: list[dict[str, object]] = []
        expected: list[tuple[int, str | None]] = []
        for place in range(random.choice([1, 40, 300])):
            key = f"k{random.randrange(random.choice([1, 8, 60]))}"
            value = f"{number}-{place}"
            kind = random.choice(["put", "put", "get", "delete", "create", "senseless"])
            if kind == "get":
                operations.append({"op": "get", "key": key})
                expected.append((200, there[key]) if key in there else (404, None))
            elif kind == "delete":
                operations.append({"op": "delete", "key": key})
                expected.append((200, None))
                there.pop(key, None)
            elif kind == "senseless":
                operations.append({"op": "put", "key": key})
                expected.append((400, None))
            else:
                is_refused = kind == "create" and key in there
                operations.append({"op": "put", "key": key, "value": value, "create": kind == "create"})
                expected.append((412 if is_refused else 200, None))
                there[key] = there[key] if is_refused else value
        run = BatchRun(
            cast(HttpService, service), QueryParams(Level.STRONG, 2, random.choice([2, 3]), 20.0), "id", AUTH_DISABLED
        )
        results = await run.results(parse_batch(json.dumps({"operations": operations}).encode()))
        assert [(result["status"], result.get("value")) for result in results] == expected
