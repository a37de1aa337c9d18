"""Tests that a write reads its key's history from the coordinator's replica, and loses no entry if that is stale."""

import asyncio

from kvstore.cluster.model.history import history_key
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany, DigestRead, ReadRecord
from tests.integration.cluster.history.test_retention import KEY, with_policy, write
from tests.support.in_process_cluster import ROUND_TRIP_S, Delivery
from tests.support.message_recorder import record_requests


async def test_write_does_not_ask_other_replicas_for_the_history() -> None:
    cluster = await with_policy(Policy(keep_versions=10))
    await write(cluster, b"a")
    await asyncio.sleep(5 * ROUND_TRIP_S)  # The clock is virtual.
    recorded = record_requests(cluster)
    await write(cluster, b"b")
    assert not {type(request) for _, request in recorded} & {DigestRead, ReadRecord}


async def test_write_keeps_the_entries_that_the_replica_of_its_coordinator_has_missed() -> None:
    cluster = await with_policy(Policy(keep_versions=10))
    await write(cluster, b"a")
    await asyncio.sleep(5 * ROUND_TRIP_S)
    primary, _, behind = cluster.nodes[0].services.topology().replicas_of(history_key(KEY))
    stale = cluster.nodes[behind].replica.peek(history_key(KEY)).record
    cluster.network.add_rule(Delivery.UNSENT, Accept, AcceptMany, target=behind)
    await write(cluster, b"bb", primary)
    assert cluster.nodes[behind].replica.peek(history_key(KEY)).record == stale
    await write(cluster, b"ccc", behind)
    entries, _ = await cluster.nodes[1].history.entries(KEY, 0, None, 10, 5.0)
    assert [entry.size for entry in entries] == [3_000, 2_000, 1_000]
