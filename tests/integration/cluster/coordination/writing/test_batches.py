"""Tests batches of puts. Puts with the same primary are forwarded together, but each put has its own outcome."""

import asyncio
from random import Random

import pytest

from kvstore.cluster.admission.controller import SHORT_QUEUE, WINDOW_S
from kvstore.cluster.commands import batches
from kvstore.cluster.coordination.forwarding.forwarder import BATCHED_VALUE_BYTES_MAX
from kvstore.cluster.coordination.forwarding.primary_handoff import REDIRECT_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation, GetAction, SetAction
from kvstore.cluster.model.requests import (
    ALWAYS,
    IF_ABSENT,
    Condition,
    ConditionKind,
    Conflict,
    NodeOverloaded,
    ReadOk,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
    WriteOutcome,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Forward,
    ForwardBatches,
    ForwardMany,
    ForwardManyReply,
    PeerReply,
    Prepare,
    Unhealthy,
    has_more,
)
from tests.support import commands
from tests.support.in_process_cluster import MANY_KEYS, ROUND_TRIP_S, BatchOutcomes, Cluster, Delivery, form_cluster
from tests.support.message_recorder import RecordedRequests, record_requests
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteOutcomes, WriteRequest

KEYS = MANY_KEYS[:30]


def start_batch(
    cluster: Cluster,
    via: int,
    keys: list[bytes],
    value: bytes = b"new",
    *,
    needed: int = 2,
    timeout_s: float = 5.0,
    conditions: dict[bytes, Condition] | None = None,
) -> BatchOutcomes:
    reported = BatchOutcomes()
    requests = [
        WriteRequest(key, value, "", Level.STRONG, needed, 99.0, (conditions or {}).get(key, ALWAYS)) for key in keys
    ]
    commands.begin_group(cluster.nodes[via], requests, timeout_s, reported)
    return reported


async def put_batch(
    cluster: Cluster,
    via: int,
    keys: list[bytes],
    value: bytes = b"new",
    *,
    needed: int = 2,
    timeout_s: float = 5.0,
    conditions: dict[bytes, Condition] | None = None,
) -> list[WriteOutcome]:
    """Write the keys as one batch and return the outcomes, which must all arrive by the deadline."""
    reported = start_batch(cluster, via, keys, value, needed=needed, timeout_s=timeout_s, conditions=conditions)
    latest_s = asyncio.get_running_loop().time() + timeout_s + 0.1
    while len(reported) < len(keys):
        assert asyncio.get_running_loop().time() < latest_s, f"{len(reported)} of {len(keys)} outcomes arrived in time"
        await asyncio.sleep(ROUND_TRIP_S)
    return [reported[index] for index in range(len(keys))]


def forwarded_batches(recorded: RecordedRequests) -> list[tuple[int, list[bytes]]]:
    return [
        (target, [key for part in request.batches for key, _ in part.changes])
        for target, request in recorded
        if isinstance(request, ForwardBatches)
    ]


def keys_with_primary(cluster: Cluster, node_id: int, keys: list[bytes] = KEYS) -> list[bytes]:
    return [key for key in keys if cluster.topology.replicas_of(key)[0] == node_id]


@pytest.mark.usefixtures("stored_order")
async def test_puts_with_the_same_primary_are_forwarded_together() -> None:
    cluster = await form_cluster()
    recorded = record_requests(cluster)
    outcomes = await put_batch(cluster, 0, KEYS)
    assert sorted(forwarded_batches(recorded)) == [(node_id, keys_with_primary(cluster, node_id)) for node_id in (1, 2)]
    assert not [request for _, request in recorded if isinstance(request, Forward)]
    assert cluster.nodes[0].coordinator.forwarded == len(keys_with_primary(cluster, 1)) + len(
        keys_with_primary(cluster, 2)
    )
    versions = [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]
    assert len(set(versions)) == len(KEYS), "each put must get its own version"
    for key, outcome in zip(KEYS, outcomes, strict=True):
        found = await cluster.get(1, key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert isinstance(outcome, WriteOk)
        assert (found.record.value, found.record.version) == (b"new", outcome.version)


async def test_failed_condition_affects_only_its_own_put() -> None:
    cluster = await form_cluster()
    existing = KEYS[::3]
    await put_batch(cluster, 1, existing, b"old")
    absent = dict.fromkeys(KEYS, Condition(ConditionKind.IF_ABSENT))
    outcomes = await put_batch(cluster, 0, KEYS, conditions=absent)
    for key, outcome in zip(KEYS, outcomes, strict=True):
        assert isinstance(outcome, Conflict if key in existing else WriteOk), key
        assert cluster.values_on_disk(key).count(b"old" if key in existing else b"new") >= 2


async def test_large_value_is_forwarded_alone() -> None:
    cluster = await form_cluster()
    recorded = record_requests(cluster)
    value = bytes(BATCHED_VALUE_BYTES_MAX + 1)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_batch(cluster, 0, KEYS, value))
    assert not forwarded_batches(recorded)
    assert (
        len([request for _, request in recorded if isinstance(request, Forward)])
        == cluster.nodes[0].coordinator.forwarded
    )


async def test_unsent_batch_is_forwarded_to_another_replica() -> None:
    """The connection to the primary is down, but the primary is still considered alive."""
    cluster = await form_cluster()
    await asyncio.sleep(REDIRECT_S)  # Right after startup, nodes redirect writes to the primary.
    cluster.network.add_rule(Delivery.UNSENT, ForwardMany, source=0, target=1)
    cluster.network.add_rule(Delivery.UNSENT, Forward, source=0, target=1)
    recorded = record_requests(cluster)
    outcomes = await put_batch(cluster, 0, KEYS)
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)
    assert not [target for target, request in recorded if isinstance(request, Forward) and target == 1], (
        "node 1 must not be tried again"
    )


@pytest.mark.parametrize("flag", [HealthFlag.READ_ONLY, HealthFlag.RECOVERING])
async def test_batch_rejected_by_an_unhealthy_primary_is_forwarded_to_another_replica(flag: HealthFlag) -> None:
    cluster = await form_cluster()
    cluster.nodes[1].health.set_flag(flag, "for the test")  # The other nodes do not know this yet.
    outcomes = await put_batch(cluster, 0, KEYS)
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes)


async def test_batch_is_not_applied_when_no_replica_is_reachable() -> None:
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.UNSENT, ForwardMany, Forward, Prepare, Accept, source=0)
    keys = keys_with_primary(cluster, 1)
    outcomes = await put_batch(cluster, 0, keys, timeout_s=1.0)
    assert all(isinstance(outcome, ReplicasUnavailable) for outcome in outcomes)
    cluster.network.heal()
    await asyncio.sleep(2.0)
    assert all(cluster.values_on_disk(key) == [None, None, None] for key in keys)


@pytest.mark.parametrize(
    ("delivery", "is_applied"), [(Delivery.LOST, False), (Delivery.REPLY_LOST, True), (Delivery.SILENT, False)]
)
@pytest.mark.usefixtures("stored_order")
async def test_batch_that_may_have_arrived_is_unknown_and_not_forwarded_again(
    delivery: Delivery, is_applied: bool
) -> None:
    cluster = await form_cluster()
    cluster.network.add_rule(delivery, ForwardMany, source=0, target=1)
    recorded = record_requests(cluster)
    outcomes = await put_batch(cluster, 0, KEYS, timeout_s=1.0)
    for key, outcome in zip(KEYS, outcomes, strict=True):
        is_lost = cluster.topology.replicas_of(key)[0] == 1
        assert isinstance(outcome, Unknown if is_lost else WriteOk)
        assert (b"new" in cluster.values_on_disk(key)) == (is_applied or not is_lost)
    assert not [request for _, request in recorded if isinstance(request, Forward)]
    assert len(forwarded_batches(recorded)) == 2


async def test_every_put_fails_without_quorum_before_anything_is_sent() -> None:
    cluster = await form_cluster()
    cluster.network.cut_off(1)
    cluster.network.cut_off(2)
    recorded = record_requests(cluster)
    outcomes = await put_batch(cluster, 0, KEYS)
    assert [outcome for outcome in outcomes if not isinstance(outcome, ReplicasUnavailable)] == []
    assert not [
        request for _, request in recorded if isinstance(request, Forward | ForwardMany | ForwardBatches | Prepare)
    ]


async def test_batch_can_require_all_replicas() -> None:
    cluster = await form_cluster()
    outcomes = await put_batch(cluster, 0, KEYS, needed=3)
    assert {outcome.acks for outcome in outcomes if isinstance(outcome, WriteOk)} == {3}
    assert all(cluster.values_on_disk(key) == [b"new"] * 3 for key in KEYS)


async def test_puts_use_the_timeout_of_the_batch() -> None:
    """The timeout in each request, 99 seconds here, is ignored."""
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.SILENT)
    outcomes = await put_batch(cluster, 0, KEYS, timeout_s=0.5)
    assert all(isinstance(outcome, Unknown | ReplicasUnavailable) for outcome in outcomes)


async def test_failing_callback_does_not_lose_other_outcomes() -> None:
    cluster = await form_cluster()
    reported = BatchOutcomes()

    def report(outcomes: WriteOutcomes) -> None:
        reported(outcomes)
        raise RuntimeError("this callback fails")

    requests = [WriteRequest(key, b"new", "", Level.STRONG, 2, 5.0) for key in KEYS]
    commands.begin_group(cluster.nodes[0], requests, 5.0, report)
    await asyncio.sleep(1.0)
    assert len(reported) == len(KEYS)
    assert all(isinstance(outcome, WriteOk) for outcome in reported.values())


# -- On the primary ----------------------------------------------------------------------------------------------------


async def forward_batch(
    cluster: Cluster, node_id: int, puts: list[tuple[bytes, PutChange]], budget_ms: int, age_ms: int = 0
) -> list[PeerReply]:
    """Send a ForwardMany request to a node and return all its replies."""
    replies: list[PeerReply] = []
    replied: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def respond(token: int, reply: PeerReply) -> None:
        assert token == 10
        replies.append(reply)
        if not has_more(reply):
            replied.set_result(None)

    cluster.nodes[node_id].on_request(ForwardMany(puts, 2, budget_ms), age_ms, respond, 10)
    await replied
    return replies


async def test_primary_does_not_start_a_batch_that_arrives_after_its_deadline() -> None:
    """The coordinator has already reported an unknown outcome to the client."""
    cluster = await form_cluster()
    keys = keys_with_primary(cluster, 1)
    replies = await forward_batch(cluster, 1, [(key, PutChange(b"new", "")) for key in keys], budget_ms=100, age_ms=100)
    assert all(isinstance(reply, Unhealthy) for reply in replies)
    await asyncio.sleep(1.0)
    assert all(cluster.values_on_disk(key) == [None, None, None] for key in keys)


@pytest.mark.usefixtures("stored_order")
async def test_primary_rejects_and_counts_puts_that_cannot_meet_their_deadline() -> None:
    cluster = await form_cluster()
    admission = cluster.nodes[1].forward_handler.admission
    now_s = asyncio.get_running_loop().time()
    admission.advance(now_s)
    admission.begin(SHORT_QUEUE + 1)
    admission.end(1.0, True)  # The last write took one second.
    admission.advance(now_s + WINDOW_S)
    keys = keys_with_primary(cluster, 1)
    outcomes = await put_batch(cluster, 0, keys, timeout_s=0.5)
    assert all(isinstance(outcome, NodeOverloaded) for outcome in outcomes)
    assert all(cluster.values_on_disk(key) == [None, None, None] for key in keys)
    assert admission.rejected == len(keys)
    assert admission.in_flight == SHORT_QUEUE, "rejected puts must not count as in flight"


@pytest.mark.usefixtures("stored_order")
async def test_each_put_counts_as_in_flight_until_it_ends() -> None:
    cluster = await form_cluster()
    keys = keys_with_primary(cluster, 1)
    admission = cluster.nodes[1].forward_handler.admission
    cluster.network.add_rule(Delivery.SILENT, source=1)
    reported = start_batch(cluster, 0, keys, timeout_s=1.0)
    await asyncio.sleep(0.1)
    assert admission.in_flight == len(keys)
    await asyncio.sleep(2.0)
    assert admission.in_flight == 0
    assert len(reported) == len(keys)


async def test_node_rejects_the_whole_batch_if_it_is_no_replica_of_one_key() -> None:
    cluster = await form_cluster(5)
    key = cluster.key_without_replica_on(1)
    others = keys_with_primary(cluster, 1)
    replies = await forward_batch(
        cluster, 1, [(other, PutChange(b"new", "")) for other in (*others, key)], budget_ms=1_000
    )
    assert all(isinstance(reply, Unhealthy) for reply in replies)
    await asyncio.sleep(1.0)
    assert not any(b"new" in cluster.values_on_disk(other) for other in others)


@pytest.mark.usefixtures("stored_order")
async def test_two_forwarded_puts_of_one_key_are_applied_in_order() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(1)
    replies = await forward_batch(
        cluster, 1, [(key, PutChange(b"first", "")), (key, PutChange(b"second", ""))], budget_ms=1_000
    )
    reported = BatchOutcomes()
    for reply in replies:
        assert isinstance(reply, ForwardManyReply)
        reported(reply.outcomes)
    first = reported[0]
    second = reported[1]
    assert isinstance(first, WriteOk)
    assert isinstance(second, WriteOk)
    assert first.version < second.version
    assert cluster.values_on_disk(key).count(b"second") >= 2


def make_writes_hang(cluster: Cluster, key: bytes) -> None:
    """Mark the key as corrupt on two replicas, so that writes of the key cannot reach a quorum."""
    for node_id in (1, 2):
        cluster.nodes[node_id].replica.states.mark_corrupt(key, "its record is corrupt")


async def test_hanging_put_does_not_delay_the_other_outcomes() -> None:
    cluster = await form_cluster()
    keys = keys_with_primary(cluster, 1)
    make_writes_hang(cluster, keys[3])
    reported = start_batch(cluster, 0, keys, timeout_s=0.3)
    await asyncio.sleep(5 * ROUND_TRIP_S)
    assert sorted(reported) == [index for index in range(len(keys)) if index != 3]
    assert all(isinstance(outcome, WriteOk) for outcome in reported.values())
    await asyncio.sleep(0.4)
    assert isinstance(reported[3], Unknown | ReplicasUnavailable)


async def test_hanging_put_does_not_make_admission_control_reject_other_writes() -> None:
    cluster = await form_cluster()
    keys = keys_with_primary(cluster, 1)
    admission = cluster.nodes[1].forward_handler.admission
    make_writes_hang(cluster, keys[3])
    await put_batch(cluster, 0, keys, timeout_s=1.0)
    admission.begin(SHORT_QUEUE)
    admission.advance(asyncio.get_running_loop().time())
    assert admission.can_finish_within(0.5)


async def test_batch_continues_while_some_puts_hang() -> None:
    cluster = await form_cluster()
    for node_id in (1, 2):
        make_writes_hang(cluster, keys_with_primary(cluster, node_id, MANY_KEYS[:100])[0])
    puts = [(key, AtomicOperation(SetAction(b"new"))) for key in MANY_KEYS]
    outcomes = await commands.run_batch(cluster.nodes[0], puts, Level.STRONG, 2, 0.5)
    assert [*map(type, outcomes)].count(WriteOk) == len(MANY_KEYS) - 2


@pytest.mark.parametrize("seed", quick_first(2, range(8)))
async def test_batch_applies_the_operations_of_a_key_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The results must equal those of sequential execution, however many operations run concurrently."""
    random = Random(seed)
    cluster = await form_cluster(3 if seed % 2 else 5)
    monkeypatch.setattr(batches, "IN_FLIGHT_MAX", random.choice([1, 2, 7, 128]))
    existing = {}
    for number in range(4):
        operations, expected = [], []
        for index in range(random.choice([1, 40, 300])):
            key = b"k%d" % random.randrange(random.choice([1, 8, 60]))
            kind = random.choice(["put", "put", "get", "delete", "create"])
            value = None if kind == "delete" else b"%d-%d" % (number, index)
            if kind == "get":
                operations.append((key, AtomicOperation(GetAction())))
                expected.append((ReadOk, existing.get(key)))
                continue
            operations.append((key, AtomicOperation(SetAction(value), IF_ABSENT if kind == "create" else ALWAYS)))
            is_refused = kind == "create" and existing.get(key) is not None
            expected.append((Conflict if is_refused else WriteOk, None))
            existing[key] = existing[key] if is_refused else value
        outcomes = await commands.run_batch(cluster.nodes[0], operations, Level.STRONG, random.choice([2, 3]), 20.0)
        records = [getattr(outcome, "record", None) for outcome in outcomes]
        assert [
            (type(each), record and record.value) for each, record in zip(outcomes, records, strict=True)
        ] == expected
