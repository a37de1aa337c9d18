"""A record reaches W replicas although nothing is written: for a replay, and for the listing of a prefix delete."""

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOk, ListRequest, ReadOk, TimedOut
from kvstore.cluster.protocol.messages.replication import Accept
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.support.in_process_cluster import form_cluster


def stored(cluster, node_id, key):
    state = cluster.nodes[node_id].engine.directory.states.get(key)
    return state and state.record


@pytest.mark.parametrize("level", Level)
@pytest.mark.parametrize("has_old_value", [True, False])
async def test_listing_copies_a_tombstone_to_the_replica_that_missed_it(level, has_old_value):
    """A replica without any record needs the tombstone too, because the put may still be on its way there."""
    cluster = await form_cluster(5)
    key = cluster.key_without_replica_on(0)
    behind = cluster.topology.replicas_of(key)[-1]
    if has_old_value:
        await cluster.put(0, key, b"old", needed=3)
    cluster.network.cut_off(behind)
    deleted = await cluster.put(0, key, None)
    cluster.network.rejoin(behind)

    page = await cluster.nodes[0].lister.page(ListRequest(key, None, 10, False, level, 3, 5.0, replicates=True))

    assert isinstance(page, ListOk)
    assert page.entries == []
    assert (stored(cluster, behind, key).version, stored(cluster, behind, key).value) == (deleted.version, None)


async def test_weak_write_counts_as_copied_only_once_its_one_replica_is_reachable():
    cluster = await form_cluster()
    await cluster.put(0, b"key", b"old", level=Level.WEAK, needed=3)
    version = cluster.nodes[2].ballots.next_ballot(stored(cluster, 2, b"key").ballot)
    await cluster.send(2, Accept(b"key", Record(version, version, True, b"new"), NONE))
    cluster.network.cut_off(2)
    assert isinstance(await cluster.nodes[0].router.replicate(b"key", 2, 1.0, version), TimedOut)

    cluster.network.rejoin(2)
    assert isinstance(await cluster.nodes[0].router.replicate(b"key", 2, 1.0, version), ReadOk)
    assert cluster.values_on_disk(b"key").count(b"new") >= 2
