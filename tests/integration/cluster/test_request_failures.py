"""What goes wrong on the way, for each way that requests go.

Requests of one turn share their messages, on five ways that have code of their own; what troubles one troubles all. A
test here holds for each way that it names; what only one of them knows stands in that one's file.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import cast

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    Conflict,
    ReadOk,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
    WriteRequest,
)
from kvstore.cluster.protocol.messages import Accept, AcceptMany, DigestRead, Prepare, PrepareMany
from kvstore.storage.ballot import NONE, ballot_of
from tests.support.in_process_cluster import MANY_KEYS, TURN_S, Cluster, Fate, Told, form_cluster, until
from tests.support.message_recorder import accepts, watch

COUNT = 12
FATES = [Fate.UNSENT, Fate.LOST, Fate.SILENT, Fate.ANSWER_LOST]
AT_ONCE_S = 0.5
"""Nobody who is silent was waited for."""


@dataclass(frozen=True)
class Way:
    """How requests go."""

    name: str
    is_new: bool = False
    """Nobody has heard of the keys: promises are asked for first."""
    is_batch: bool = False
    is_read: bool = False
    level: Level = Level.STRONG

    @property
    def first(self) -> type:
        """The message that goes first."""
        return DigestRead if self.is_read else PrepareMany if self.is_new else AcceptMany

    async def ready(self) -> tuple[Cluster, list[bytes]]:
        """Three nodes, and keys that node 0 leads, all with the same replicas."""
        cluster = await form_cluster()
        node_ids = cluster.topology.replicas_of(cluster.key_led_by(0))
        keys = [key for key in MANY_KEYS if cluster.topology.replicas_of(key) == node_ids][:COUNT]
        if not self.is_new:
            before = (cluster.put(0, key, b"before", needed=3, level=self.level) for key in keys)
            assert all(isinstance(outcome, WriteOk) for outcome in await asyncio.gather(*before))
            await asyncio.sleep(TURN_S)
        return cluster, keys

    async def ask(
        self,
        cluster: Cluster,
        keys: list[bytes],
        value: bytes = b"after",
        timeout_s: float = 5.0,
        condition: Condition = ALWAYS,
    ) -> list[object]:
        """Asks for all of them in one turn of the loop; what came of each."""
        if self.is_read:
            return list(await asyncio.gather(*(cluster.get(0, key, timeout_s=timeout_s) for key in keys)))
        if not self.is_batch:
            how = {"level": self.level, "needed": 2, "timeout_s": timeout_s, "condition": condition}
            return list(await asyncio.gather(*(cluster.put(0, key, value, **how) for key in keys)))  # type: ignore[arg-type]
        told = Told()
        requests = [WriteRequest(key, value, "", self.level, 2, timeout_s, condition) for key in keys]
        cluster.nodes[0].begin_writes(requests, timeout_s, told)
        await until(lambda: len(told) == len(keys), timeout_s + 0.5)
        return [told[place] for place in range(len(keys))]


KNOWN = Way("known keys")
NEW = Way("new keys", is_new=True)
BATCH = Way("a batch", is_batch=True)
NEW_BATCH = Way("a batch of new keys", is_new=True, is_batch=True)
WEAK = Way("weak writes", level=Level.WEAK)
READS = Way("reads", is_read=True)
WRITES = [KNOWN, NEW, BATCH, NEW_BATCH, WEAK]
STRONG_WRITES = [KNOWN, NEW, BATCH, NEW_BATCH]


def for_each(*ways: Way) -> pytest.MarkDecorator:
    """Runs the test once for each way."""
    return pytest.mark.parametrize("way", ways, ids=lambda way: way.name)


def are_done(outcomes: list[object]) -> bool:
    return all(isinstance(outcome, WriteOk | ReadOk) for outcome in outcomes)


@for_each(*WRITES, READS)
@pytest.mark.parametrize("fate", FATES)
async def test_one_replica_of_three_is_not_needed(way: Way, fate: Fate) -> None:
    cluster, keys = await way.ready()
    cluster.network.treat(fate, target=1)
    began_s = asyncio.get_running_loop().time()
    assert are_done(await way.ask(cluster, keys))
    assert asyncio.get_running_loop().time() - began_s < AT_ONCE_S


@for_each(*WRITES, READS)
@pytest.mark.parametrize("fate", [Fate.UNSENT, Fate.LOST, Fate.ANSWER_LOST])
async def test_what_all_replicas_have_lost_is_asked_for_again(way: Way, fate: Fate) -> None:
    """A write under its first origin: whoever has it already does not apply it twice."""
    cluster, keys = await way.ready()
    cluster.network.treat(fate, way.first)
    said = watch(cluster)
    assert are_done(await way.ask(cluster, keys))
    again = [request for _, request in said if isinstance(request, Accept)]
    for key in keys:
        assert len({accept.record.version for accept in (*accepts(said), *again) if accept.key == key}) == (
            0 if way.is_read else 1
        )
    found = await asyncio.gather(*(cluster.get(1, key) for key in keys))
    assert {outcome.record.value for outcome in found if isinstance(outcome, ReadOk) and outcome.record} == {
        b"before" if way.is_read else b"after"
    }


@for_each(*WRITES, READS)
async def test_silence_is_told_at_the_deadline_for_what_it_is(way: Way) -> None:
    """An accept that was sent may be applied. Where only promises were asked for nothing can be."""
    cluster, keys = await way.ready()
    cluster.network.treat(Fate.SILENT, source=0)
    outcomes = await way.ask(cluster, keys, b"lost", timeout_s=0.5)
    assert {type(outcome) for outcome in outcomes} == {
        TimedOut if way.is_read else ReplicasUnavailable if way.is_new else Unknown
    }
    cluster.network.heal()
    await asyncio.sleep(2.0)
    assert not way.is_new or not any(value for key in keys for value in cluster.values_on_disk(key))
    assert are_done(await way.ask(cluster, keys)), "their keys are free"


@for_each(*WRITES, READS)
async def test_nobody_counts_on_an_unfit_replica_though_that_has_not_been_heard_yet(way: Way) -> None:
    cluster, keys = await way.ready()
    cluster.nodes[1].health.set_flag(HealthFlag.UNVERIFIED if way.is_read else HealthFlag.READ_ONLY, "for the test")
    outcomes = await way.ask(cluster, keys)
    assert {cast(WriteOk | ReadOk, outcome).replicas for outcome in outcomes} == {("n0", "n2")}


@for_each(*WRITES, READS)
async def test_a_lost_majority_is_told_before_anything_is_sent(way: Way) -> None:
    cluster, keys = await way.ready()
    cluster.network.cut_off(1)
    cluster.network.cut_off(2)
    said = watch(cluster)
    assert {type(outcome) for outcome in await way.ask(cluster, keys)} == {ReplicasUnavailable}
    assert said == []


@for_each(*STRONG_WRITES)
async def test_what_was_promised_to_another_goes_its_own_way_under_its_first_origin(way: Way) -> None:
    cluster, keys = await way.ready()
    higher = cluster.nodes[2].ballots.next_ballot(ballot_of(cluster.nodes[0].ballots.now_ms() + 1_000, 0, 2))
    for node_id in (1, 2):
        await cluster.ask(node_id, Prepare(keys[3], higher))
    said = watch(cluster)
    outcomes = await way.ask(cluster, keys)
    assert are_done(outcomes)
    assert {request.key for _, request in said if isinstance(request, Prepare)} == {keys[3]}
    sent = {accept.record.version for accept in accepts(said) if accept.key == keys[3]}
    assert sent <= {cast(WriteOk, outcomes[3]).version}


@for_each(KNOWN, BATCH)
async def test_a_next_ballot_that_no_majority_promised_is_not_used(way: Way) -> None:
    """The record reached a replica by another way, and that has promised more since: `granted`, and no more."""
    cluster, keys = await way.ready()
    said = watch(cluster)

    def overtake() -> None:
        accept = accepts(said)[3]
        node = cluster.nodes[1]
        node.on_request(Accept(accept.key, accept.record, NONE), 0, lambda *_: None, 0)
        node.on_request(Prepare(accept.key, node.ballots.next_ballot(accept.next_ballot)), 0, lambda *_: None, 0)

    cluster.network.treat(Fate.SILENT, target=2)
    cluster.network.treat(Fate.DELIVERED, AcceptMany, target=1, then=overtake)
    assert are_done(await way.ask(cluster, keys, b"second"))
    cluster.network.heal()
    said.clear()
    assert are_done(await way.ask(cluster, keys, b"third"))
    asked = [request.prepares for _, request in said if isinstance(request, PrepareMany)]
    assert [[prepare.key for prepare in prepares] for prepares in asked] == [[keys[3]]] * 2


@for_each(KNOWN, BATCH)
async def test_a_condition_that_fails_costs_no_ballot(way: Way) -> None:
    cluster, keys = await way.ready()
    said = watch(cluster)
    outcomes = await way.ask(cluster, keys, condition=Condition(ConditionKind.IF_ABSENT))
    assert {type(outcome) for outcome in outcomes} == {Conflict}
    assert accepts(said) == []
    assert are_done(await way.ask(cluster, keys))
    assert not [request for _, request in said if isinstance(request, Prepare | PrepareMany)]
