"""Tests the scan and the cache that a node shares among the mirrors of a prefix."""

import asyncio
from unittest.mock import Mock

import pytest

from kvstore.cluster.protocol.messages.ranges import ReadRange
from kvstore.cluster.protocol.messages.replication import Scan
from kvstore.cluster.watching import prefix_cache, prefix_scan
from kvstore.cluster.watching.prefix_cache import IDLE_S, CacheDeclined, CacheLoading, CacheScope
from kvstore.storage.ranges import END_OF_KEYS, KeyRange
from tests.support.in_process_cluster import Delivery, form_cluster

SCOPE = CacheScope(b"app/", (KeyRange(b"", END_OF_KEYS),), 0)


async def test_mirrors_share_one_scan_and_one_listing():
    cluster = await form_cluster()
    await cluster.put(0, b"app/key", b"value")
    cluster.network.add_rule(Delivery.DELIVERED, ReadRange, Scan, target=1, on_match=(reads := Mock()))
    caches = cluster.nodes[0].watches.caches
    (cache,) = set(await asyncio.gather(*(caches.current(SCOPE) for _ in range(50))))
    assert reads.call_count == 2
    assert await caches.current(SCOPE._replace(restore_state=2)) is not cache
    await asyncio.sleep(2 * IDLE_S)
    assert (caches._slots, caches._bytes, cluster.nodes[0].watches._running_feed()) == ({}, 0, None)


async def test_slow_load_is_reported_and_goes_on():
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.DELIVERED, ReadRange, reply_delay_s=1.0)
    with pytest.raises(CacheLoading):
        await cluster.nodes[0].watches.caches.current(SCOPE)
    await asyncio.sleep(3)
    await cluster.nodes[0].watches.caches.current(SCOPE)


async def test_prefix_that_outgrows_the_limit_is_declined(monkeypatch):
    monkeypatch.setattr(prefix_cache, "BYTES_MAX", 100_000)
    cluster = await form_cluster()
    await (caches := cluster.nodes[0].watches.caches).current(SCOPE)
    await cluster.put(0, b"app/large", bytes(100_000))
    with pytest.raises(CacheDeclined):
        await caches.current(SCOPE)


async def test_value_that_has_just_expired_is_left_out():
    cluster = await form_cluster()
    await cluster.put(0, b"app/key", b"value", ttl_ms=2_000)
    watches = cluster.nodes[0].watches
    cache = await watches.caches.current(SCOPE)
    await asyncio.sleep((cache.expiries_ms[b"app/key"] + 1 - watches.requester.now_ms()) / 1000)
    assert not any((await watches.caches.current(SCOPE)).digests)


@pytest.mark.parametrize(("nodes", "every"), [(3, 1), (3, 50), (5, 1), (5, 50)])
async def test_scan_finds_exactly_the_undecided_records(monkeypatch, nodes, every):
    monkeypatch.setattr(prefix_scan, "BLOCK_KEYS", 70)
    monkeypatch.setattr(prefix_scan, "PAGE_KEYS", 30)
    cluster = await form_cluster(nodes)
    keys = [b"app/", *(b"app/%d" % number for number in range(160))]
    await asyncio.gather(*(cluster.put(0, key, b"committed", needed=3) for key in keys))
    for key in keys[::every]:
        await cluster.accept_on_one_replica(cluster.topology.replicas_of(key)[1], key, b"undecided")
    watches = cluster.nodes[0].watches
    await watches.subscribe_with_progress(b"app/", "id", Mock(), 5)
    assert watches._progress._coverages[b"app/"]._undecided.keys() == set(keys[::every])
