"""Tests that transactions which wait for the same keys share a run, and keep their own outcomes."""

import asyncio

from msgspec.structs import replace

from kvstore.cluster.model.coverage import FOREVER, Coverage, Period
from kvstore.cluster.model.history import Author, History, history_key
from kvstore.cluster.model.intents import CommitOrAbort, TxnApplied
from kvstore.cluster.model.operations import AddAction, AtomicOperation
from kvstore.cluster.model.requests import NodeOverloaded
from kvstore.cluster.transactions.outcomes import Recording, TransactionRequest, TxnIdempotencyKey
from tests.integration.cluster.transactions.test_transaction_rounds import hold_back
from tests.support.in_process_cluster import Cluster, form_cluster


def transfer(number: int, amount: int = 1, timeout_s: float = 5.0) -> TransactionRequest:
    operations = [
        (b"a", AtomicOperation(AddAction(str(amount)))),
        (b"b", AtomicOperation(AddAction(str(-amount), minimum="-50"))),
    ]
    return TransactionRequest(operations, 2, timeout_s, TxnIdempotencyKey(b"%d" % number, b"", True))


async def run_all(cluster: Cluster, requests: list[TransactionRequest], node: int = 0) -> list:
    return await asyncio.gather(*map(cluster.nodes[node].transactions.execute, requests))


async def test_members_share_a_decision_and_only_the_failing_one_fails() -> None:
    cluster = await form_cluster()
    requests = [transfer(number, amount) for number, amount in enumerate((1, 1, 99, 1, 99))]
    results = [outcome.result for outcome in await run_all(cluster, requests)]
    assert len({request.record_keys[-1] for request in requests[1:]}) == 1
    assert [results[2].index, results[4].index] == [1, 1]
    applied = [result.results[0] for result in results if isinstance(result, TxnApplied)]
    assert [each.returned_value.value for each in applied] == [b"1", b"2", b"3"]
    assert applied[0].version < applied[1].version < applied[2].version
    record = (await cluster.get(1, b"a")).record
    assert (record.value, record.version) == (b"3", applied[2].version)
    assert [outcome.result for outcome in await run_all(cluster, requests, node=2)] == results


async def test_retry_in_a_batch_is_replayed_and_the_others_still_share_a_run() -> None:
    cluster = await form_cluster()
    (first,) = await run_all(cluster, [transfer(0)])
    requests = [transfer(number) for number in (1, 2, 0, 3)]
    assert (await run_all(cluster, requests))[2].result == first.result
    assert requests[1].record_keys[-1] == requests[3].record_keys[-1]
    assert (await cluster.get(1, b"a")).record.value == b"4"


async def test_each_member_gets_a_history_entry_with_its_own_author_and_version() -> None:
    cluster = await form_cluster()
    coverage = {b"a": Coverage.of([Period(b"", 0, FOREVER, 20, 0)])}
    now_ms = cluster.nodes[0].ballots.now_ms
    requests = [replace(transfer(n), history=Recording(coverage, Author(str(n)), now_ms, True)) for n in range(5)]
    versions = [outcome.result.results[0].version for outcome in await run_all(cluster, requests)]
    entries = History.decode(b"a", (await cluster.get(1, history_key(b"a"))).record.value).entries
    assert [(entry.token, entry.version, entry.value) for entry in reversed(entries)] == [
        (str(n), versions[n], b"%d" % (n + 1)) for n in range(5)
    ]


async def test_transaction_that_waits_too_long_is_rejected_as_overloaded() -> None:
    cluster = await form_cluster()
    hold_back(cluster, CommitOrAbort)
    stuck = asyncio.ensure_future(cluster.nodes[0].transactions.execute(transfer(0)))
    (outcome,) = await run_all(cluster, [transfer(1, timeout_s=1.0)])
    assert isinstance(outcome, NodeOverloaded)
    stuck.cancel()
