"""Tests weak writes that need several replicas but no majority, on a key whose last write was strong."""

import asyncio

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.replication import Forward, ForwardMany, StoreDeferred
from kvstore.cluster.protocol.versions import PREVIOUS_PROTOCOL
from tests.support.in_process_cluster import MANY_KEYS, Delivery, form_cluster, until


async def cluster_whose_merges_hang(*, is_replica=True, **options):
    """Node 0 coordinates, and cannot reach the key's primary with a merge."""
    cluster = await form_cluster(6, replicas=5, **options)
    keys = (key for key in MANY_KEYS if (0 in cluster.topology.replicas_of(key)) is is_replica)
    key = next(key for key in keys if cluster.primary_of(key) != 0)
    assert isinstance(await cluster.put(0, key, b"strong", needed=5), WriteOk)
    await asyncio.sleep(0.01)  # The versions of one millisecond are ordered by node id.
    cluster.network.add_rule(Delivery.SILENT, Forward, ForwardMany, source=0)
    return cluster, key


def holders(cluster, key):
    return [
        node_id
        for node_id in cluster.topology.replicas_of(key)
        if key in cluster.nodes[node_id].replica.states.displaced.newest
    ]


@pytest.mark.parametrize("is_replica", [True, False])
async def test_two_replicas_store_the_write_and_overlapping_reads_find_it(is_replica):
    cluster, key = await cluster_whose_merges_hang(is_replica=is_replica)
    outcome = await cluster.put(0, key, b"weak", level=Level.WEAK, needed=2)
    assert isinstance(outcome, WriteOk)
    assert (outcome.deferred, outcome.acks) == (True, 2)
    assert outcome.replicas == cluster.topology.names(holders(cluster, key))
    reader = next(node_id for node_id in range(1, 6) if node_id not in holders(cluster, key))
    for level in (Level.WEAK, Level.STRONG):
        assert (await cluster.get(reader, key, level=level, needed=4)).record.value == b"weak"


async def test_write_survives_the_loss_of_its_coordinator():
    cluster, key = await cluster_whose_merges_hang()
    assert isinstance(await cluster.put(0, key, b"weak", level=Level.WEAK, needed=2), WriteOk)
    cluster.network.cut_off(0)
    await until(lambda: cluster.values_on_disk(key).count(b"weak") == 4)


async def test_write_is_not_acknowledged_while_only_its_coordinator_has_it():
    cluster, key = await cluster_whose_merges_hang()
    cluster.network.add_rule(Delivery.SILENT, StoreDeferred)
    assert not isinstance(await cluster.put(0, key, b"weak", level=Level.WEAK, needed=2, timeout_s=1.0), WriteOk)


async def test_copies_are_removed_after_the_merge():
    cluster, key = await cluster_whose_merges_hang()
    cluster.network.heal()
    assert isinstance(await cluster.put(0, key, b"weak", level=Level.WEAK, needed=2), WriteOk)
    await asyncio.sleep(3)
    assert (holders(cluster, key), cluster.values_on_disk(key).count(b"weak")) == ([], 5)


@pytest.mark.parametrize(("needed", "protocols"), [(3, {}), (2, {5: PREVIOUS_PROTOCOL})])
async def test_write_to_a_majority_or_beside_the_previous_release_is_not_deferred(needed, protocols):
    cluster, key = await cluster_whose_merges_hang(protocols=protocols)
    cluster.network.heal()
    outcome = await cluster.put(0, key, b"weak", level=Level.WEAK, needed=needed)
    assert not outcome.deferred
    assert cluster.values_on_disk(key).count(b"weak") >= 3
