"""Tests that the Bloom filters forget keys that are gone, and no others."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvstore.cluster.protocol.messages.replication import ReadRecord
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S, PURGE_AFTER_S
from kvstore.cluster.replica.filters import key_filter, large_values, refills
from kvstore.storage.engine import StorageError
from tests.support.in_process_cluster import form_cluster

LARGE = b"x" * (large_values.SMALL_VALUE_BYTES_MAX + 1)


def empty_cache(node):
    node.replica.states.cache._bytes_max = 1
    node.replica.states.shrink()


async def read_new_names(cluster, count):
    for number in range(count):
        await cluster.send(0, ReadRecord(b"absent/%d" % number, value=True))
    await asyncio.sleep(1)


@pytest.mark.extended
async def test_purged_key_becomes_new_again_although_the_first_refill_fails(monkeypatch):
    monkeypatch.setattr(key_filter, "REFILL_KEYS_MIN", 100)
    cluster = await form_cluster(1, replicas=1)
    node = cluster.nodes[0]
    known = node.replica.states.cache.key_filter
    await cluster.put(0, b"kept", b"value")
    await cluster.put(0, b"purged", None)
    await asyncio.sleep(PURGE_AFTER_S + 4 * PASS_INTERVAL_S)
    empty_cache(node)

    async def fail(*_):
        raise StorageError("Disk error")

    with monkeypatch.context() as failing:
        failing.setattr(node.engine, "keys", fail)
        await read_new_names(cluster, 100)
    assert known.are_new([b"kept", b"purged", b"other"]) == [False, False, True]
    await asyncio.sleep(refills.RETRY_S)
    assert known.are_new([b"kept", b"purged", b"absent/0"]) == [False, True, True]


async def test_keys_that_are_written_behind_the_scan_of_a_refill_stay_readable(monkeypatch):
    cluster = await form_cluster(1, replicas=1)
    node = cluster.nodes[0]
    cache = node.replica.states.cache
    keys = [b"cached", b"evicted", b"new"]
    await cluster.put(0, b"z", b"value")
    for key in keys[:2]:
        await cluster.send(0, ReadRecord(key, value=True))
    cache.remove(b"evicted")
    monkeypatch.setattr(key_filter, "PAUSE_S", 10)
    refill = asyncio.create_task(cache.key_filter.fill(node.engine, cache))
    await asyncio.sleep(15)
    for key in keys:
        await cluster.put(0, key, key)
    await refill
    empty_cache(node)
    assert [(await cluster.get(0, key)).record.value for key in keys] == keys


async def test_key_that_a_corrupt_index_hid_from_a_refill_is_found_after_a_repair(monkeypatch):
    cluster = await form_cluster()
    node = cluster.nodes[0]
    cache = node.replica.states.cache
    for key in (b"corrupt", b"hidden"):
        await cluster.put(0, key, b"value")
    await asyncio.sleep(1)
    empty_cache(node)
    with monkeypatch.context() as corrupt_index:
        corrupt_index.setattr(node.engine, "keys", AsyncMock(return_value=[]))
        await cache.key_filter.fill(node.engine, cache)
    node.engine.corrupt_row(b"corrupt", "its checksum is wrong")
    await node.state_loss.scrubber.sweep()
    await asyncio.sleep(1)
    assert cache.key_filter.are_new([b"hidden", b"other"]) == [False, True]


async def test_value_that_has_shrunk_counts_as_small_after_a_refill(monkeypatch):
    monkeypatch.setattr(large_values, "REFILL_KEYS_MIN", 20)
    cluster = await form_cluster(1, replicas=1)
    node = cluster.nodes[0]
    is_small = node.replica.states.cache.large_values.is_small
    for value in (LARGE, b"small"):
        await cluster.put(0, b"shrunk", value)
        empty_cache(node)
    assert not is_small(b"shrunk")
    keys = [b"large/%d" % number for number in range(30)]
    for key in keys:
        await cluster.put(0, key, LARGE)
        empty_cache(node)
    assert list(filter(is_small, [b"shrunk", *keys])) == [b"shrunk"]
