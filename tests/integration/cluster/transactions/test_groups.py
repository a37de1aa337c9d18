"""Tests that concurrent transactions on distinct keys share a transaction record, and do not harm each other."""

import asyncio
from collections.abc import Sequence

from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.coverage import FOREVER, Coverage, Period
from kvstore.cluster.model.history import Author, History, history_key
from kvstore.cluster.model.intents import (
    CommitOrAbort,
    ResolveIntent,
    TxnApplied,
    TxnAttempt,
    TxnRecord,
    WriteIntent,
    intent_of,
    txn_record_of,
)
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, SetAction
from kvstore.cluster.protocol.messages.replication import IsTxnRunning
from kvstore.cluster.transactions.outcomes import Recording, TransactionRequest, TxnCompleted
from tests.integration.cluster.request_helpers import keys_with_same_replicas
from tests.integration.cluster.transactions.test_batches import run_all
from tests.integration.cluster.transactions.test_transaction_rounds import hold_back
from tests.support.in_process_cluster import MANY_KEYS, Cluster, Delivery, form_cluster, until
from tests.support.message_recorder import record_requests

APPEND = AtomicOperation(AppendAction(b"x", "", 99))


def appending(*keys: bytes) -> TransactionRequest:
    return TransactionRequest([(key, APPEND) for key in keys], 2, 5.0)


def pairs(count: int) -> list[TransactionRequest]:
    return [appending(b"a%d" % number, b"b%d" % number) for number in range(count)]


async def run_as_group(cluster: Cluster, requests: Sequence[TransactionRequest]) -> list:
    """A transaction that finds its coordinator idle runs alone, so another one goes first."""
    return (await run_all(cluster, [appending(b"first", b"second"), *requests]))[1:]


async def values_of(cluster: Cluster, requests: Sequence[TransactionRequest], level: Level = Level.STRONG) -> list:
    found = [await cluster.get(1, key, level=level, needed=2) for request in requests for key, _ in request.operations]
    return [each.record and each.record.value for each in found]


async def record_of(cluster: Cluster, request: TransactionRequest) -> TxnRecord:
    return txn_record_of((await cluster.get(1, request.record_keys[0])).record)


async def test_members_share_a_record_that_leaves_out_the_failing_one() -> None:
    cluster = await form_cluster()
    requests = pairs(3)
    requests[1] = replace(requests[1], operations=[(b"a1", APPEND), (b"b1", replace(APPEND, equals=b"other"))])
    results = [outcome.result for outcome in await run_as_group(cluster, requests)]
    assert isinstance(results[0], TxnApplied)
    assert results[1].index == 1
    assert len({key for request in requests for key in request.record_keys}) == 1
    assert await values_of(cluster, requests) == [b"x", b"x", None, None, b"x", b"x"]
    await asyncio.sleep(1)
    record = await record_of(cluster, requests[0])
    assert record.outcome.versions.keys() == {b"a0", b"b0", b"a2", b"b2"}
    assert not record.has_open_intents


async def test_member_that_meets_a_locked_key_runs_alone_afterwards() -> None:
    cluster = await form_cluster()
    requests = pairs(3)
    submit = cluster.nodes[0].coordinator.submit
    unlocks = hold_back(cluster, ResolveIntent)
    await run_all(cluster, [appending(b"b1", b"c")])
    cluster.nodes[0].coordinator.submit = submit
    asyncio.get_running_loop().call_later(0.1, submit, unlocks[0], (0, 1))
    await run_all(cluster, [appending(b"first", b"second"), *requests], node=1)
    assert requests[0].record_keys == requests[2].record_keys == requests[1].record_keys[:1]
    assert len(requests[1].record_keys) == 2
    assert await values_of(cluster, requests) == [b"x", b"x", b"x", b"xx", b"x", b"x"]


async def test_transaction_waits_alone_for_its_only_key_if_that_is_locked() -> None:
    cluster = await form_cluster()
    commits = hold_back(cluster, CommitOrAbort)
    holder = asyncio.ensure_future(run_all(cluster, [appending(b"a", b"b")]))
    await until(lambda: commits)
    del cluster.nodes[0].coordinator.submit
    cluster.nodes[0].coordinator.submit(commits[0])
    requests = [appending(b"first", b"second"), appending(b"a", b"a"), appending(b"c", b"c"), appending(b"d", b"d")]
    await run_all(cluster, requests, node=1)
    await holder
    assert requests[2].record_keys == requests[3].record_keys
    assert set(requests[1].record_keys).isdisjoint(requests[2].record_keys)


async def test_transaction_that_reads_a_key_of_a_member_does_not_join() -> None:
    cluster = await form_cluster()
    reader = TransactionRequest([(b"a0", AtomicOperation(None)), (b"c", APPEND)], 2, 5.0)
    await run_as_group(cluster, requests := [*pairs(1), reader])
    assert set(reader.record_keys).isdisjoint(requests[0].record_keys)
    assert await values_of(cluster, requests) == [b"x"] * 4


async def test_batch_is_a_member_of_a_group() -> None:
    cluster = await form_cluster()
    requests = [*pairs(3), *pairs(3), *pairs(3)]
    await run_as_group(cluster, requests)
    assert len({request.record_keys[0] for request in requests[3:]}) < 3
    assert await values_of(cluster, requests[:3]) == [b"xxx"] * 6


async def test_members_with_history_get_their_own_entries() -> None:
    cluster = await form_cluster()
    coverage, now_ms = Coverage.of([Period(b"", 0, FOREVER, 20, 0)]), cluster.nodes[0].ballots.now_ms
    keys = [b"a", b"b", b"c"]
    requests = [replace(appending(key), history=Recording({key: coverage}, Author(str(key)), now_ms)) for key in keys]
    outcomes = await run_as_group(cluster, requests)
    assert len({key for request in requests for key in request.record_keys}) == 1
    for key, outcome in zip(keys, outcomes, strict=True):
        (entry,) = History.decode(key, (await cluster.get(1, history_key(key))).record.value).entries
        assert (entry.token, entry.version) == (str(key), outcome.result.results[0].version)


async def test_other_nodes_finish_a_group_whose_coordinator_died_after_the_commit() -> None:
    cluster = await form_cluster()
    hold_back(cluster, ResolveIntent)
    await run_as_group(cluster, requests := pairs(3))
    await asyncio.sleep(0.15)
    assert (await record_of(cluster, requests[0])).has_open_intents
    await cluster.kill(0)
    assert await values_of(cluster, requests, Level.WEAK) == [b"x"] * 6
    assert await values_of(cluster, requests) == [b"x"] * 6


async def test_other_nodes_roll_back_a_group_whose_coordinator_died_before_the_commit() -> None:
    cluster = await form_cluster()
    commits = hold_back(cluster, CommitOrAbort)
    running = asyncio.ensure_future(run_as_group(cluster, requests := pairs(3)))
    await until(lambda: len(commits) == 2)
    await cluster.kill(0)
    running.cancel()
    assert await values_of(cluster, requests) == [None] * 6


async def test_silent_replica_set_fails_only_the_members_that_need_it() -> None:
    cluster = await form_cluster(7)
    replicas_of = cluster.topology.replicas_of
    keys = sorted(MANY_KEYS)
    healthy = next(set(replicas_of(key)) for key in keys if 0 in replicas_of(key))
    lost = next(set(replicas_of(key)) for key in keys if len(healthy.intersection(replicas_of(key))) <= 1) - healthy
    good = [key for key in keys if set(replicas_of(key)) == healthy]
    bad = [key for key in keys if lost <= set(replicas_of(key))]
    for node_id in lost:
        cluster.network.add_rule(Delivery.SILENT, target=node_id)
    requests = [appending(bad[-2], bad[-3]), appending(bad[0], bad[1]), appending(good[0], bad[-1])]
    requests.append(appending(good[1], good[2]))
    *doomed, unaffected = [asyncio.ensure_future(cluster.nodes[0].transactions.execute(each)) for each in requests]
    async with asyncio.timeout(0.2):
        assert isinstance((await unaffected).result, TxnApplied)
    assert requests[2].record_keys[0] == requests[3].record_keys[0]
    assert not any(isinstance(outcome, TxnCompleted) for outcome in await asyncio.gather(*doomed))


async def test_primary_asks_once_about_all_keys_of_a_slow_transaction() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 8, primary=0)
    coordinator = cluster.nodes[1].coordinator
    submit = coordinator.submit
    coordinator.submit = lambda batch, *rest: type(batch.changes[0][1]) is CommitOrAbort or submit(batch, *rest)
    recorded = record_requests(cluster)
    writing = asyncio.ensure_future(run_all(cluster, [appending(*keys)], node=1))
    await until(lambda: any(type(request) is IsTxnRunning for _, request in recorded))
    await asyncio.sleep(0.1)  # The clock is virtual.
    assert sum(type(request) is IsTxnRunning for _, request in recorded) == 1 < len(keys)
    assert cluster.nodes[0].transactions.abandoned.resolved == 0
    writing.cancel()


async def test_forwarded_lock_returns_the_values_of_a_key_but_not_those_of_its_history() -> None:
    cluster = await form_cluster()
    value = b"v" * 1000
    attempt = TxnAttempt(b"\0decision/a", 2, 0, cluster.nodes[0].services.context.ballots.now_ms())
    step = WriteIntent(attempt, (AtomicOperation(SetAction(value)),))
    for key, forwarded_copies in ((b"a", 2), (history_key(b"a"), 0)):
        records = []
        for node_id in range(3):  # Locking again changes nothing.
            services = cluster.nodes[node_id].services
            records.append((await services.propose(key, step, services.context.clock.monotonic_s() + 1)).record)
        assert len({(intent.attempt, intent.version) for intent in map(intent_of, records)}) == 1
        assert sum(value in record.value for record in records) == 1 + forwarded_copies
