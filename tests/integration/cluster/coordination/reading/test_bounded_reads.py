"""Tests reads with a bound on staleness, in virtual time."""

import asyncio

import pytest
import pytest_asyncio

from kvstore.cluster.coordination.reading import bounded_reads
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadRequest, ReplicasUnavailable, TimedOut
from kvstore.cluster.protocol.messages.replication import ReadRecord
from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S
from tests.support.in_process_cluster import DEFAULT_RULE, Cluster, form_cluster, until

pytestmark = pytest.mark.usefixtures("slow_background_checks")

KEY = b"flag"
MIB = 1 << 20


@pytest_asyncio.fixture
async def cluster() -> Cluster:
    cluster = await form_cluster()
    await cluster.put(1, KEY, b"old")
    await asyncio.sleep(0.1)
    return cluster


async def read(cluster: Cluster, bound_s: float, key: bytes = KEY, *, timeout_s: float = 5.0, **options):
    request = ReadRequest(key, Level.STRONG, 2, timeout_s, max_staleness_s=bound_s, **options)
    return await cluster.nodes[0].router.read(request)


async def value(cluster: Cluster, bound_s: float, key: bytes = KEY, **options) -> bytes | None:
    found = await read(cluster, bound_s, key, **options)
    assert isinstance(found, ReadOk), found
    assert found.age_s <= bound_s
    return found.record and found.record.value


def cache_of(cluster: Cluster) -> bounded_reads.BoundedReads:
    return cluster.nodes[0].router.bounded_reads


def delay_reads(cluster: Cluster, delay_s: float) -> None:
    cluster.network.add_rule(DEFAULT_RULE.delivery, ReadRecord, source=0, reply_delay_s=delay_s)


@pytest.mark.parametrize(("key", "before"), [(KEY, b"old"), (b"absent", None)])
async def test_result_is_served_only_to_bounds_that_reach_back_to_its_read(cluster, key, before):
    assert await value(cluster, 10, key) == before
    await cluster.put(1, key, b"new")
    await asyncio.sleep(1)
    found = await read(cluster, 10, key)
    assert (found.record and found.record.value) == before
    assert 1 < found.age_s < 1.2
    assert await value(cluster, 0.9, key) == b"new"


async def test_cut_off_node_without_a_replica_serves_until_the_bound_has_passed():
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(0)
    await cluster.put(1, key, b"v")
    await value(cluster, 2, key)
    cluster.network.cut_off(0)
    await asyncio.sleep(1.8)
    assert await value(cluster, 2, key) == b"v"
    await asyncio.sleep(0.2)
    assert isinstance(await read(cluster, 2, key), ReplicasUnavailable | TimedOut)


async def test_time_in_a_suspended_machine_counts(cluster):
    await value(cluster, 10)
    await cluster.put(1, KEY, b"new")
    cluster.nodes[0].clock.suspended_s += 10
    assert await value(cluster, 10) == b"new"


async def test_expired_value_is_read_again_because_it_may_have_been_renewed(cluster):
    await cluster.put(1, KEY, b"first", ttl_ms=1_000)
    assert await value(cluster, 60) == b"first"
    await cluster.put(1, KEY, b"renewed", ttl_ms=3_000)
    await asyncio.sleep(1.1)
    assert await value(cluster, 60) == b"renewed"
    await asyncio.sleep(2)
    assert await value(cluster, 60) is None


async def test_value_expires_although_the_wall_clock_is_set_back(cluster):
    await cluster.put(1, KEY, b"v", ttl_ms=1_000)
    await value(cluster, 60)
    cluster.network.cut_off(0)
    cluster.nodes[0].clock.wall_step_ms -= 3_000
    await asyncio.sleep(1.1)
    assert isinstance(await read(cluster, 60), ReplicasUnavailable | TimedOut)


async def test_readers_share_only_a_quorum_read_that_began_within_their_bound(cluster):
    delay_reads(cluster, 0.2)
    first = asyncio.create_task(read(cluster, 1))
    await asyncio.sleep(0.02)
    await cluster.put(1, KEY, b"new")
    await asyncio.sleep(0.05)
    sharing = asyncio.gather(*(read(cluster, 1) for _ in range(50)))
    await asyncio.sleep(0.001)
    assert await value(cluster, 0.01) == b"new"
    shared = (await first).record
    assert all(found.record is shared and found.age_s > 0.07 for found in await sharing)


async def test_reader_outlasts_a_shared_read_with_a_shorter_timeout(cluster):
    delay_reads(cluster, 0.5)
    hasty, patient = await asyncio.gather(read(cluster, 1, timeout_s=0.05), value(cluster, 1))
    assert isinstance(hasty, TimedOut)
    assert patient == b"old"


async def test_minimum_version_overrides_the_cached_result(cluster):
    await value(cluster, 60)
    written = await cluster.put(1, KEY, b"new")
    assert await value(cluster, 60, at_least=written.version) == b"new"


async def delete_and_purge(cluster: Cluster, key: bytes) -> None:
    await cluster.put(1, key, None)
    await asyncio.sleep(PURGE_AFTER_S)
    await until(lambda: all(key not in node.engine.directory.states for node in cluster.nodes))


@pytest.mark.parametrize("is_replica", [True, False])
async def test_session_does_not_get_a_value_whose_tombstone_was_purged(is_replica):
    cluster = await form_cluster(4)
    key = cluster.key_with_primary(0) if is_replica else cluster.key_without_replica_on(0)
    await cluster.put(1, key, b"old")
    await value(cluster, 3600, key)
    await delete_and_purge(cluster, key)
    assert await value(cluster, 3600, key) == b"old"
    assert await value(cluster, 3600, key, in_session=True) is None


async def test_cut_off_replica_serves_a_session_after_the_purge_of_another_key(cluster):
    await value(cluster, 3600)
    await delete_and_purge(cluster, b"other")
    cluster.network.cut_off(0)
    assert await value(cluster, 3600, in_session=True) == b"old"


async def test_refreshes_keep_reads_local_and_end_with_them(cluster):
    delay_reads(cluster, 0.08)
    for number in range(30):
        await cluster.put(1, KEY, b"%d" % number)
        await value(cluster, 1)
        await asyncio.sleep(0.1)
    cache = cache_of(cluster)
    refreshes = cache.refreshes
    assert (cache.misses, cache.hits) == (1, 29)
    assert 5 < refreshes < 15
    await asyncio.sleep(bounded_reads.SWEEP_INTERVAL_S + 1)
    assert (cache.refreshes, cache.cached_bytes) == (refreshes, 0)


async def test_least_recently_read_keys_are_evicted(cluster):
    large = bytes(MIB)
    for number in range(bounded_reads.CACHE_BYTES_MAX // MIB + 2):
        await cluster.put(1, b"%d" % number, large)
        await value(cluster, 600, b"%d" % number)
        await value(cluster, 600)
    cache = cache_of(cluster)
    assert cache.cached_bytes <= bounded_reads.CACHE_BYTES_MAX
    assert [cache.cached_size(key) for key in (b"0", b"10", KEY)] == [None, MIB, 3]


async def test_erasure_at_another_node_drops_the_cached_value(cluster):
    await value(cluster, 600)
    await cluster.put(1, KEY, b"new")
    await cluster.nodes[1].history.erase(KEY, 5.0)
    assert await value(cluster, 600) == b"new"


async def test_restore_drops_the_cached_results(cluster):
    await value(cluster, 600)
    cluster.nodes[0].restore_status.merge(2)
    assert cache_of(cluster).cached_bytes == 0
