"""Tests two rules that weak increments do not meet. The simulator's command clients leave these cases out."""

import asyncio

import pytest

from kvstore.cluster.commands.command import Command, Kind
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationResult, SetAction
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.protocol.messages.replication import ReadRecord
from kvstore.cluster.runtime.tasks import poll_until
from tests.support import commands
from tests.support.in_process_cluster import Delivery, form_cluster, until


def increment(key, session=None):
    return Command(Kind.OPERATION, [(key, AtomicOperation(AddAction()))], Level.WEAK, 1, 5.0, session=session)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="A delivery ignores the session's version of the key.")
async def test_weak_increment_comes_after_the_weak_put_of_its_session():
    cluster, session = await form_cluster(), SessionVersions()
    cluster.network.cut_off(0)
    put = Command(Kind.WRITE, [(b"key", AtomicOperation(SetAction(b"10")))], Level.WEAK, 1, 5.0, session=session)
    await commands.submit(cluster.nodes[0], put)
    outcome = await commands.submit(cluster.nodes[1], increment(b"key", session))
    await poll_until(lambda: not cluster.nodes[1].outbox.store.requests, 5.0)
    cluster.network.rejoin(0)
    await until(lambda: not any(node.outbox.store.requests or len(node.hints) for node in cluster.nodes))

    found = await cluster.get(0, b"key", needed=3)
    assert found.record.value == (b"11" if isinstance(outcome, OperationResult) else b"10")


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="A member does not wait for its running weak changes.")
async def test_running_weak_increment_is_not_acknowledged_after_writes_need():
    cluster = await form_cluster(5)
    node, key, is_reading = cluster.nodes[0], cluster.key_without_replica_on(0), asyncio.Event()
    cluster.network.add_rule(Delivery.DELIVERED, ReadRecord, source=0, reply_delay_s=0.5, on_match=is_reading.set)
    running = asyncio.create_task(commands.submit(node, increment(key)))
    await is_reading.wait()
    cluster.network.heal()
    await node.policies.change(key, Policy(writes_need="strong"), 5.0)
    unconfirmed = await node.policies.announce(5.0)

    assert unconfirmed or running.done() or not isinstance(await running, OperationResult)
