"""Tests the outcome of a lock release that one manager may have applied, and that the next manager rejects."""

from kvstore.cluster.model.locks.outcomes import LockGranted
from kvstore.cluster.model.requests import Unknown
from kvstore.cluster.protocol.messages.locks import LockStep
from kvstore.cluster.protocol.messages.replication import Prepare, ReadRecord
from tests.integration.cluster.lock_clients import LockClient, lock_managed_by
from tests.support.in_process_cluster import Delivery, form_cluster


async def test_release_stays_unknown_when_the_next_manager_has_no_quorum() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    client = LockClient(cluster, "a", ttl_s=60)
    assert isinstance(await client.acquire(1, lock), LockGranted)
    cluster.network.add_rule(Delivery.REPLY_LOST, LockStep, target=0)
    for node_id in (1, 2):
        cluster.network.add_rule(Delivery.UNSENT, Prepare, ReadRecord, source=node_id)
    assert isinstance(await cluster.nodes[1].locks.release(lock, client.token, 5.0), Unknown)
