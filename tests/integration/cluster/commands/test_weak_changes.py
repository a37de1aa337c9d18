"""Tests the order of increments against the weak writes of their session, and against policy changes."""

import asyncio

import pytest

from kvstore.cluster.commands.command import Command, Kind
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationResult, SetAction
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import ReplicasUnavailable
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.protocol.messages.replication import ReadRecord
from tests.support import commands
from tests.support.in_process_cluster import Delivery, form_cluster, until


def increment(key, session=None, level=Level.WEAK):
    needed = 2 if level is Level.STRONG else 1
    return Command(Kind.OPERATION, [(key, AtomicOperation(AddAction()))], level, needed, 5.0, session=session)


@pytest.mark.parametrize("level", [Level.WEAK, Level.STRONG])
async def test_increment_comes_after_the_weak_put_of_its_session(level):
    cluster, session = await form_cluster(), SessionVersions()
    cluster.network.cut_off(0)
    put = Command(Kind.WRITE, [(b"key", AtomicOperation(SetAction(b"10")))], Level.WEAK, 1, 5.0, session=session)
    await commands.submit(cluster.nodes[0], put)

    assert isinstance(await commands.submit(cluster.nodes[1], increment(b"key", session, level)), ReplicasUnavailable)
    assert isinstance(await commands.submit(cluster.nodes[0], increment(b"key", session)), OperationResult)

    cluster.network.rejoin(0)
    await until(lambda: not any(node.outbox.store.requests or len(node.hints) for node in cluster.nodes))
    await commands.submit(cluster.nodes[1], increment(b"key", session, level))
    await until(lambda: not cluster.nodes[1].outbox.store.requests)
    assert (await cluster.get(0, b"key", needed=3)).record.value == b"12"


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
