"""Tests that a transaction responds after two rounds of disk writes, and is readable before its unlock."""

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from kvstore.cluster.coordination.driver import DEADLINE_CHECK_S
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import CommitOrAbort, ResolveIntent
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, SetAction
from kvstore.cluster.model.requests import ReadOk, TimedOut, Unknown
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptMany,
    DigestRead,
    ForwardMany,
    IsTxnRunning,
    PrepareMany,
    ReadRecord,
)
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.transactions.abandoned import HELD_S_MAX
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted, TxnIdempotencyKey
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent
from tests.integration.cluster.replica_helpers import ballot_above_all
from tests.integration.cluster.request_helpers import keys_with_same_replicas, put_all
from tests.support import commands
from tests.support.in_process_cluster import ROUND_TRIP_S, Cluster, Delivery, form_cluster, until
from tests.support.message_recorder import record_requests
from tests.support.write_requests import ChangeRequest

pytestmark = pytest.mark.usefixtures("stored_order")

SLOW_S = 0.03
"""The time that a reply to a prepare or an accept takes. Everything else is much faster."""


async def with_two_keys() -> tuple[Cluster, list[bytes]]:
    """Return a cluster and two keys with different primaries, which hold b"old"."""
    cluster = await form_cluster()
    keys = sorted([*keys_with_same_replicas(cluster, 1, primary=0), *keys_with_same_replicas(cluster, 1, primary=1)])
    await put_all(cluster, keys, b"old")
    await asyncio.sleep(ROUND_TRIP_S)
    return cluster, keys


async def write_new(cluster: Cluster, keys: list[bytes], needed: int = 2) -> object:
    request = TransactionRequest(
        [(key, AtomicOperation(SetAction(b"new"))) for key in keys], needed, 5.0, TxnIdempotencyKey(b"id", b"", True)
    )
    return await cluster.nodes[0].transactions.execute(request)


def hold_back(cluster: Cluster, kind: type) -> list[tuple]:
    """Keep node 0 from submitting its transaction steps of this kind, and return the list that collects them."""
    coordinator = cluster.nodes[0].coordinator
    held = []
    submit = coordinator.submit
    coordinator.submit = lambda batch, *rest: (
        held.append(batch) if type(batch.changes[0][1]) is kind else submit(batch, *rest)
    )
    return held


async def test_transaction_responds_after_two_rounds() -> None:
    cluster, keys = await with_two_keys()
    cluster.network.add_rule(Delivery.DELIVERED, PrepareMany, AcceptMany, reply_delay_s=SLOW_S)
    recorded = record_requests(cluster)
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    assert isinstance(await write_new(cluster, keys), TxnCompleted)
    assert (now_s() - began_s) // SLOW_S == 2  # The clock is virtual.
    kinds = {type(request).__name__ for _, request in recorded}
    assert kinds - {"Forward", "ForwardBatches"} == {"PrepareMany", "AcceptMany", "DigestRead"}
    await until(lambda: all(cluster.values_on_disk(key) == [b"new"] * 3 for key in keys))


async def test_unlock_is_sent_before_the_response() -> None:
    cluster, keys = await with_two_keys()
    recorded = record_requests(cluster)
    assert isinstance(await write_new(cluster, keys), TxnCompleted)
    accepts = [accept for _, request in recorded if isinstance(request, AcceptMany) for accept in request.accepts]
    assert b"new" in [accept.record.value for accept in accepts]


async def test_retries_of_a_transaction_with_a_dated_key_are_replayed() -> None:
    cluster, keys = await with_two_keys()
    await asyncio.sleep(2)  # A node that has just started may have lent its requests before.
    await put_all(cluster, keys, b"old")
    await asyncio.sleep(ROUND_TRIP_S)
    owner = cluster.nodes[cluster.nodes[0].services.topology().replicas_of(keys[0])[0]]
    key = TxnIdempotencyKey(b"id", b"", True, created_ms=owner.ballots.latest_ms())
    request = TransactionRequest([(key, AtomicOperation(AppendAction(b"+", "", 9))) for key in keys], 2, 5.0, key)
    first = await owner.transactions.execute(request)
    for node in cluster.nodes:
        assert (await node.transactions.execute(request)).result == first.result
    assert [(await cluster.get(2, key)).record.value for key in keys] == [b"old+", b"old+"]


async def test_records_of_concurrent_transactions_get_an_expiry_time_at_every_primary() -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    put = AtomicOperation(SetAction(b"new"))
    keys = [key for primary in range(3) for key in keys_with_same_replicas(cluster, 2, primary=primary)]
    requests = [TransactionRequest([(key, put), (key + b"+", put)], 2, 5.0) for key in keys]
    recorded = record_requests(cluster)
    await asyncio.gather(*map(node.transactions.execute, requests))
    await asyncio.sleep(1.0)  # The clock is virtual.
    assert all(node.replica.peek(request.record_keys[0]).record.expires_at_ms for request in requests)
    assert ForwardMany not in {type(request) for _, request in recorded}  # That message carries only puts.


async def test_transaction_that_needs_more_than_a_majority_responds_after_the_unlock() -> None:
    cluster, keys = await with_two_keys()
    assert isinstance(await write_new(cluster, keys, needed=3), TxnCompleted)
    assert [cluster.values_on_disk(key) for key in keys] == [[b"new"] * 3] * 2


async def test_retry_that_needs_more_than_a_majority_succeeds_only_once_enough_replicas_have_the_values() -> None:
    cluster, keys = await with_two_keys()
    cluster.network.add_rule(Delivery.SILENT, Accept, target=2)
    operations = [(key, AtomicOperation(SetAction(b"new"))) for key in keys]
    request = TransactionRequest(operations, 3, 5.0, TxnIdempotencyKey(b"name", b"fingerprint"))
    for _ in range(2):
        assert isinstance(await commands.submit(cluster.nodes[0], request), Unknown)
    cluster.network.heal()
    retried = await commands.submit(cluster.nodes[0], request)
    assert (retried.is_replay, len(retried.replicas)) == (True, 3)
    assert [cluster.values_on_disk(key) for key in keys] == [[b"new"] * 3] * 2


@pytest.mark.parametrize(("level", "needed"), [(Level.WEAK, 1), (Level.WEAK, 2), (Level.EVENTUAL, 1)])
async def test_weak_read_shows_a_committed_value_before_the_unlock(level: Level, needed: int) -> None:
    cluster, keys = await with_two_keys()
    hold_back(cluster, ResolveIntent)
    assert isinstance(await write_new(cluster, keys), TxnCompleted)
    assert all(is_intent(node.replica.peek(key).record) for node in cluster.nodes for key in keys)
    found = await asyncio.gather(*(cluster.get(2, key, level=level, needed=needed) for key in keys))
    assert [outcome.record.value for outcome in found] == [b"new", b"new"]


async def test_weak_read_of_a_majority_shows_a_committed_value_just_after_a_weak_append() -> None:
    cluster, keys = await with_two_keys()
    node = cluster.nodes[2]
    change = ChangeRequest(keys[0], AppendAction(b"!", "", 100), 0, Level.WEAK, 5.0)
    await await_callback(partial(commands.begin, node, change))
    await until(lambda: cluster.values_on_disk(keys[0]) == [b"old!"] * 3)
    hold_back(cluster, ResolveIntent)
    assert isinstance(await write_new(cluster, keys), TxnCompleted)
    assert (await cluster.get(2, keys[0], level=Level.WEAK, needed=2)).record.value == b"new"


async def test_weak_read_shows_the_old_value_until_the_transaction_commits() -> None:
    cluster, keys = await with_two_keys()
    held = hold_back(cluster, CommitOrAbort)
    writing = asyncio.ensure_future(write_new(cluster, keys))
    await until(lambda: held)
    found = await cluster.get(2, keys[0], level=Level.WEAK)
    assert isinstance(found, ReadOk)
    assert found.record.value == b"old"
    writing.cancel()


@pytest.mark.parametrize(("needed", "expected"), [(1, ReadOk), (2, TimedOut)])
async def test_weak_read_that_cannot_learn_the_outcome_fails_only_if_its_quorum_overlaps(needed, expected) -> None:
    cluster, keys = await with_two_keys()
    hold_back(cluster, ResolveIntent)
    await write_new(cluster, keys)
    cluster.network.add_rule(Delivery.DELIVERED, ReadRecord, reply_delay_s=0.07)
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    assert isinstance(await cluster.get(2, keys[0], level=Level.WEAK, needed=needed, timeout_s=0.09), expected)
    assert now_s() - began_s <= 0.09 + 2 * DEADLINE_CHECK_S  # The lookup is a strong read, which has two stages.


async def test_weak_read_with_an_overlapping_quorum_waits_for_the_outcome_from_distant_replicas() -> None:
    cluster, keys = await with_two_keys()
    hold_back(cluster, ResolveIntent)
    await write_new(cluster, keys)
    cluster.network.add_rule(Delivery.DELIVERED, ReadRecord, reply_delay_s=0.3)
    assert (await cluster.get(2, keys[0], level=Level.WEAK, needed=2)).record.value == b"new"


async def test_attempt_does_not_commit_if_a_write_has_replaced_one_of_its_intents() -> None:
    """Only the other replicas have that write, so the coordinator's own replica still shows the intent."""
    cluster, keys = await with_two_keys()
    ballot = ballot_above_all(cluster, 2) + (1000 << 22)
    overwrite = Accept(keys[0], Record(ballot, ballot, False, b"between"), NONE)
    done = []

    def write_over_the_intent() -> None:
        if not done:
            done.extend(cluster.nodes[node_id].on_request(overwrite, 0, lambda *_: None, 0) for node_id in (1, 2))

    cluster.network.add_rule(Delivery.DELIVERED, DigestRead, on_match=write_over_the_intent)
    assert isinstance(await write_new(cluster, keys), TxnCompleted)
    assert done
    assert [(await cluster.get(1, key)).record.value for key in keys] == [b"new", b"new"]


@pytest.mark.parametrize("reply_delay_s", [0.0, 1.0])
async def test_retry_at_another_node_waits_for_its_slow_first_attempt(reply_delay_s: float) -> None:
    cluster, _ = await with_two_keys()
    cluster.network.add_rule(Delivery.DELIVERED, IsTxnRunning, reply_delay_s=reply_delay_s)
    submit = cluster.nodes[0].coordinator.submit
    held = hold_back(cluster, CommitOrAbort)
    (key,) = keys_with_same_replicas(cluster, 1, primary=1)
    operations = [(key, AtomicOperation(AppendAction(b"+", "text/plain", 100)))]
    request = TransactionRequest(operations, 2, 15.0, TxnIdempotencyKey(b"id", b"", True))
    first = asyncio.ensure_future(cluster.nodes[0].transactions.execute(request))
    await until(lambda: held)
    retry = asyncio.ensure_future(cluster.nodes[2].transactions.execute(request))
    await asyncio.sleep(HELD_S_MAX + 2)  # The clock is virtual.
    assert not retry.done()
    submit(held[0])
    assert [outcome.is_replay for outcome in await asyncio.gather(first, retry)] == [False, True]
    assert (await cluster.get(1, key)).record.value == b"old+"


async def test_coordinator_is_asked_less_often_while_nothing_waits_for_its_keys() -> None:
    cluster, keys = await with_two_keys()
    hold_back(cluster, CommitOrAbort)
    recorded = record_requests(cluster)
    writing = asyncio.ensure_future(write_new(cluster, keys))
    await asyncio.sleep(4.0)  # The clock is virtual.
    assert 0 < sum(type(request) is IsTxnRunning for _, request in recorded) <= 5 * len(keys)
    writing.cancel()


async def test_transaction_with_a_slow_coordinator_is_aborted_only_when_a_request_waits_for_its_key() -> None:
    cluster, keys = await with_two_keys()
    (remote_key,) = keys_with_same_replicas(cluster, 1, primary=1)
    cluster.network.add_rule(Delivery.DELIVERED, IsTxnRunning, reply_delay_s=1.0)
    hold_back(cluster, CommitOrAbort)
    writing = asyncio.ensure_future(write_new(cluster, keys))
    await asyncio.sleep(2.0)  # The clock is virtual.
    assert cluster.nodes[1].transactions.abandoned.resolved == 0
    assert (await cluster.get(1, remote_key, timeout_s=2.0)).record.value == b"old"
    writing.cancel()


async def test_reply_to_an_unlock_has_the_ballot_but_not_the_value() -> None:
    cluster, keys = await with_two_keys()
    held = hold_back(cluster, ResolveIntent)
    assert isinstance(await write_new(cluster, keys), TxnCompleted)
    del cluster.nodes[0].coordinator.submit
    unlock = replace(held[0], on_outcomes=(outcomes := []).extend)
    cluster.nodes[0].coordinator.submit(unlock, range(len(keys)))
    await until(lambda: len(outcomes) == len(keys))
    for index, outcome in outcomes:
        stored = (await cluster.get(0, keys[index])).record
        assert stored.value == b"new"
        assert (outcome.record.ballot, outcome.record.value) == (stored.ballot, None)
