"""Tests the same failures on every path on which requests share messages.

The paths have separate code, but must handle these failures alike. A test that applies to only one path belongs in the
test file of that path.
"""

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
)
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany, DigestRead, Prepare, PrepareMany
from kvstore.storage.ballot import NONE, ballot_of
from tests.integration.cluster.request_helpers import keys_with_same_replicas
from tests.support import commands
from tests.support.in_process_cluster import (
    ROUND_TRIP_S,
    BatchOutcomes,
    Cluster,
    Delivery,
    form_cluster,
    until,
)
from tests.support.message_recorder import batched_accepts, record_requests
from tests.support.write_requests import WriteRequest

COUNT = 12
FAULTS = [Delivery.UNSENT, Delivery.LOST, Delivery.SILENT, Delivery.REPLY_LOST]
FAST_S = 0.5
"""A request that finishes within this time did not wait for a silent replica."""


@dataclass(frozen=True)
class RequestPath:
    """A kind of request that has its own code for sharing messages."""

    name: str
    is_new: bool = False
    """True if the keys were never written, so that a prepare round comes first."""
    is_batch: bool = False
    is_read: bool = False
    level: Level = Level.STRONG

    @property
    def first_request_type(self) -> type:
        """Return the type of the first peer request on this path."""
        return DigestRead if self.is_read else PrepareMany if self.is_new else AcceptMany

    async def set_up(self) -> tuple[Cluster, list[bytes]]:
        """Return a cluster and keys that have the same replicas and node 0 as their primary."""
        cluster = await form_cluster()
        keys = keys_with_same_replicas(cluster, COUNT)
        if not self.is_new:
            before = (cluster.put(0, key, b"before", needed=3, level=self.level) for key in keys)
            assert all(isinstance(outcome, WriteOk) for outcome in await asyncio.gather(*before))
            await asyncio.sleep(ROUND_TRIP_S)
        return cluster, keys

    async def execute(
        self,
        cluster: Cluster,
        keys: list[bytes],
        value: bytes = b"after",
        timeout_s: float = 5.0,
        condition: Condition = ALWAYS,
    ) -> list[object]:
        """Send a request for each key in the same event loop iteration, and return the outcomes."""
        if self.is_read:
            return list(await asyncio.gather(*(cluster.get(0, key, timeout_s=timeout_s) for key in keys)))
        if not self.is_batch:
            options = {"level": self.level, "needed": 2, "timeout_s": timeout_s, "condition": condition}
            return list(await asyncio.gather(*(cluster.put(0, key, value, **options) for key in keys)))  # type: ignore[arg-type]
        reported = BatchOutcomes()
        requests = [WriteRequest(key, value, "", self.level, 2, timeout_s, condition) for key in keys]
        commands.begin_group(cluster.nodes[0], requests, timeout_s, reported)
        await until(lambda: len(reported) == len(keys), timeout_s + 0.5)
        return [reported[index] for index in range(len(keys))]


KNOWN = RequestPath("known keys")
NEW = RequestPath("new keys", is_new=True)
BATCH = RequestPath("a batch", is_batch=True)
NEW_BATCH = RequestPath("a batch of new keys", is_new=True, is_batch=True)
WEAK = RequestPath("weak writes", level=Level.WEAK)
READS = RequestPath("reads", is_read=True)
WRITES = [KNOWN, NEW, BATCH, NEW_BATCH, WEAK]
STRONG_WRITES = [KNOWN, NEW, BATCH, NEW_BATCH]


def for_each(*paths: RequestPath) -> pytest.MarkDecorator:
    """Run the decorated test once for each of the paths."""
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.name)


def all_succeeded(outcomes: list[object]) -> bool:
    return all(isinstance(outcome, WriteOk | ReadOk) for outcome in outcomes)


@for_each(*WRITES, READS)
@pytest.mark.parametrize("delivery", FAULTS)
async def test_request_succeeds_quickly_with_one_of_three_replicas_failing(
    path: RequestPath, delivery: Delivery
) -> None:
    cluster, keys = await path.set_up()
    cluster.network.add_rule(delivery, target=1)
    began_s = asyncio.get_running_loop().time()
    assert all_succeeded(await path.execute(cluster, keys))
    assert asyncio.get_running_loop().time() - began_s < FAST_S


@for_each(*WRITES, READS)
@pytest.mark.parametrize("delivery", [Delivery.UNSENT, Delivery.LOST, Delivery.REPLY_LOST])
async def test_request_lost_to_all_replicas_is_retried(path: RequestPath, delivery: Delivery) -> None:
    """A retried write keeps its version, so a replica that already has the write does not apply it twice."""
    cluster, keys = await path.set_up()
    cluster.network.add_rule(delivery, path.first_request_type)
    recorded = record_requests(cluster)
    assert all_succeeded(await path.execute(cluster, keys))
    retries = [request for _, request in recorded if isinstance(request, Accept)]
    for key in keys:
        assert len(
            {accept.record.version for accept in (*batched_accepts(recorded), *retries) if accept.key == key}
        ) == (0 if path.is_read else 1)
    found = await asyncio.gather(*(cluster.get(1, key) for key in keys))
    assert {outcome.record.value for outcome in found if isinstance(outcome, ReadOk) and outcome.record} == {
        b"before" if path.is_read else b"after"
    }


@for_each(*WRITES, READS)
async def test_silent_replicas_give_the_correct_failure_at_the_deadline(path: RequestPath) -> None:
    """A write whose accept was sent is unknown. A write that sent only a prepare is not applied."""
    cluster, keys = await path.set_up()
    cluster.network.add_rule(Delivery.SILENT, source=0)
    outcomes = await path.execute(cluster, keys, b"lost", timeout_s=0.5)
    assert {type(outcome) for outcome in outcomes} == {
        TimedOut if path.is_read else ReplicasUnavailable if path.is_new else Unknown
    }
    cluster.network.heal()
    await asyncio.sleep(2.0)
    assert not path.is_new or not any(value for key in keys for value in cluster.values_on_disk(key))
    assert all_succeeded(await path.execute(cluster, keys)), "the keys must not stay blocked"


@for_each(*WRITES, READS)
async def test_replica_does_not_count_while_its_unhealthy_state_is_still_unannounced(path: RequestPath) -> None:
    cluster, keys = await path.set_up()
    cluster.nodes[1].health.set_flag(HealthFlag.UNVERIFIED if path.is_read else HealthFlag.READ_ONLY, "for the test")
    outcomes = await path.execute(cluster, keys)
    assert {cast(WriteOk | ReadOk, outcome).replicas for outcome in outcomes} == {("n0", "n2")}


@for_each(*WRITES, READS)
async def test_request_fails_without_quorum_before_anything_is_sent(path: RequestPath) -> None:
    cluster, keys = await path.set_up()
    cluster.network.cut_off(1)
    cluster.network.cut_off(2)
    recorded = record_requests(cluster)
    assert {type(outcome) for outcome in await path.execute(cluster, keys)} == {ReplicasUnavailable}
    assert recorded == []


@for_each(*STRONG_WRITES)
async def test_key_promised_to_another_proposer_falls_back_and_keeps_its_version(path: RequestPath) -> None:
    cluster, keys = await path.set_up()
    higher_ballot = cluster.nodes[2].ballots.next_ballot(ballot_of(cluster.nodes[0].ballots.now_ms() + 1_000, 0, 2))
    for node_id in (1, 2):
        await cluster.send(node_id, Prepare(keys[3], higher_ballot))
    recorded = record_requests(cluster)
    outcomes = await path.execute(cluster, keys)
    assert all_succeeded(outcomes)
    assert {request.key for _, request in recorded if isinstance(request, Prepare)} == {keys[3]}
    sent = {accept.record.version for accept in batched_accepts(recorded) if accept.key == keys[3]}
    assert sent <= {cast(WriteOk, outcomes[3]).version}


@for_each(KNOWN, BATCH)
async def test_next_ballot_is_not_used_unless_a_majority_promised_it(path: RequestPath) -> None:
    """One replica already has the record and a higher promise, so it grants the accept but not the next ballot."""
    cluster, keys = await path.set_up()
    recorded = record_requests(cluster)

    def overtake() -> None:
        accept = batched_accepts(recorded)[3]
        node = cluster.nodes[1]
        node.on_request(Accept(accept.key, accept.record, NONE), 0, lambda *_: None, 0)
        node.on_request(Prepare(accept.key, node.ballots.next_ballot(accept.next_ballot)), 0, lambda *_: None, 0)

    cluster.network.add_rule(Delivery.SILENT, target=2)
    cluster.network.add_rule(Delivery.DELIVERED, AcceptMany, target=1, on_match=overtake)
    assert all_succeeded(await path.execute(cluster, keys, b"second"))
    cluster.network.heal()
    recorded.clear()
    assert all_succeeded(await path.execute(cluster, keys, b"third"))
    prepare_rounds = [request.prepares for _, request in recorded if isinstance(request, PrepareMany)]
    assert [[prepare.key for prepare in prepares] for prepares in prepare_rounds] == [[keys[3]]] * 2


@for_each(KNOWN, BATCH)
async def test_failed_condition_does_not_use_up_the_prepared_ballot(path: RequestPath) -> None:
    cluster, keys = await path.set_up()
    recorded = record_requests(cluster)
    outcomes = await path.execute(cluster, keys, condition=Condition(ConditionKind.IF_ABSENT))
    assert {type(outcome) for outcome in outcomes} == {Conflict}
    assert batched_accepts(recorded) == []
    assert all_succeeded(await path.execute(cluster, keys))
    assert not [request for _, request in recorded if isinstance(request, Prepare | PrepareMany)]
