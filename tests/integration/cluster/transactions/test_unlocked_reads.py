"""Tests the keys that a transaction only compares or reads, which it does not lock."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AtomicOperation, GetAction, OperationFailed, SetAction
from kvstore.cluster.model.requests import Condition, ConditionKind
from kvstore.cluster.protocol.messages.replication import AcceptMany, DigestRead
from kvstore.cluster.transactions.outcomes import TransactionRequest
from tests.support.in_process_cluster import ROUND_TRIP_S, Cluster, Delivery, form_cluster, until
from tests.support.message_recorder import record_requests

SLOW_S = 0.03
EXISTS = AtomicOperation(None, Condition(ConditionKind.IF_EXISTS))
ABSENT = AtomicOperation(None, Condition(ConditionKind.IF_ABSENT))
WRITE = AtomicOperation(SetAction(b"new"))


async def transact(cluster: Cluster, *operations: tuple[bytes, AtomicOperation], node: int = 0) -> object:
    return (await cluster.nodes[node].transactions.execute(TransactionRequest(operations, 2, 5.0))).result


async def with_guard(**fields: int) -> Cluster:
    cluster = await form_cluster()
    await cluster.put(0, b"guard", b"held", **fields)
    await asyncio.sleep(ROUND_TRIP_S)
    return cluster


async def transact_with_event(
    cluster: Cluster, comparison: tuple[bytes, AtomicOperation], event: Callable[[], Awaitable[object]]
) -> object:
    """Run a transaction, with an event after it has read the compared key and before it has locked the other key."""
    coordinator = cluster.nodes[0].coordinator
    submit = coordinator.submit
    held = []
    coordinator.submit = lambda *arguments: held.append(arguments)
    running = asyncio.ensure_future(transact(cluster, comparison, (b"written", WRITE)))
    await until(lambda: held)
    await asyncio.sleep(SLOW_S)  # The clock is virtual.
    coordinator.submit = submit
    await event()
    for arguments in held:
        submit(*arguments)
    return await running


@pytest.mark.parametrize("comparison", [(b"guard", EXISTS), (b"missing", ABSENT)])
async def test_transactions_that_compare_the_same_key_run_side_by_side(comparison: tuple) -> None:
    cluster = await with_guard()
    cluster.network.add_rule(Delivery.DELIVERED, AcceptMany, reply_delay_s=SLOW_S)
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    results = await asyncio.gather(*(transact(cluster, comparison, (b"%d" % n, WRITE), node=n % 3) for n in range(20)))
    assert {type(result) for result in results} == {TxnApplied}
    assert (now_s() - began_s) // SLOW_S == 2


async def test_read_only_transaction_writes_nothing() -> None:
    cluster = await with_guard()
    recorded = record_requests(cluster)
    result = await transact(cluster, (b"guard", AtomicOperation(GetAction())), (b"missing", ABSENT))
    assert result.results[0].returned_value.value == b"held"
    assert {type(request) for _, request in recorded} == {DigestRead}


async def test_writer_of_a_compared_key_does_not_wait_and_the_transaction_sees_its_write() -> None:
    cluster = await with_guard()
    result = await transact_with_event(cluster, (b"guard", EXISTS), lambda: cluster.put(1, b"guard", None))
    assert isinstance(result, OperationFailed)
    assert (await cluster.get(1, b"written")).record.value is None


async def test_comparison_fails_if_the_value_expires_before_the_other_keys_are_locked() -> None:
    cluster = await with_guard(ttl_ms=200)
    assert isinstance(
        await transact_with_event(cluster, (b"guard", EXISTS), lambda: asyncio.sleep(0.2)), OperationFailed
    )


async def test_absent_key_is_read_again_by_a_new_attempt_if_a_purge_may_have_hidden_a_change() -> None:
    cluster = await with_guard()
    node = cluster.nodes[0]
    attempts = []
    new_attempt = node.transactions._new_attempt
    node.transactions._new_attempt = lambda *args, **kwargs: attempts.append(args) or new_attempt(*args, **kwargs)

    async def end_barrier() -> None:
        node.replica.barriers.commit(0, 1)

    assert isinstance(await transact_with_event(cluster, (b"missing", ABSENT), end_barrier), TxnApplied)
    assert len(attempts) == 2


async def test_constant_writes_of_a_compared_key_do_not_starve_a_transaction() -> None:
    cluster = await with_guard()
    running = asyncio.ensure_future(transact(cluster, (b"guard", EXISTS), (b"written", WRITE)))

    async def keep_writing() -> None:
        while not running.done():
            await cluster.put(1, b"guard", b"held")

    await asyncio.gather(*(keep_writing() for _ in range(4)))
    assert isinstance(running.result(), TxnApplied)
