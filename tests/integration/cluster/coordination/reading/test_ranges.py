"""Tests listings and counts that read key ranges by digest, on replicas that agree and on replicas that differ."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from kvstore.cluster.coordination.reading import range_reader
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import Condition, ConditionKind, ListOk, ListRequest, WriteOk
from kvstore.cluster.protocol.messages.ranges import ReadRange
from kvstore.cluster.protocol.messages.replication import Accept, Scan
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState
from tests.support.in_process_cluster import Delivery, form_cluster
from tests.support.tiers import extended

pytestmark = pytest.mark.usefixtures("slow_background_checks")
EVERYTHING = ListRequest(b"", None, 1_000, True, Level.STRONG, 2, 5.0)


async def all_pages(node, request):
    pages = []
    while True:
        page = await node.lister.page(request)
        assert isinstance(page, ListOk), page
        assert len(page.entries) <= request.limit
        pages.append(page)
        if page.next_after is None:
            return pages
        assert page.next_after != request.after
        request = replace(request, after=page.next_after)


async def listed(node, request):
    return [(row.key, row.value) for page in await all_pages(node, request) for row in page.entries]


def expected(values, request):
    items = {}
    for key in sorted(values, reverse=request.reverse):
        if values[key] is not None and key.startswith(request.prefix) and request.start <= key < (request.end or b"~"):
            head, found, _ = key[len(request.prefix) :].partition(request.delimiter or b"~")
            items[request.prefix + head + found] = None if found else values[key]
    return list(items.items())


def store(cluster, node_ids, keys, value, expires_at_ms=0):
    """Put records directly on the disks of some nodes, which is much faster than writing them."""
    for key, ballot in zip(keys, cluster.nodes[0].ballots.next_ballots(len(keys)), strict=True):
        for node_id in node_ids:
            record = Record(ballot, ballot, False, value, "", expires_at_ms)
            cluster.nodes[node_id].engine.directory.states[key] = ReplicaState(ballot, record)
            cluster.nodes[node_id].replica.states.cache.key_filter.is_complete = False


@pytest.mark.parametrize(("count", "fault"), [(3, ""), extended(3, "missed"), extended(5, ""), extended(5, "missed")])
async def test_ranges_directions_and_delimiters_match_a_model(count, fault):
    rng = random.Random(f"{count} {fault}")
    cluster = await form_cluster(count)
    keys = sorted({"".join(rng.choices("ab/", k=rng.randrange(1, 7))).encode() for _ in range(400)})
    values = {}
    for step in range(3):
        if fault == "missed":
            cluster.network.heal()
            cluster.network.add_rule(Delivery.LOST, Accept, target=step)
        for key in rng.sample(keys, len(keys) * 2 // 3):
            values[key] = rng.choice([None, rng.randbytes(3)])
            assert isinstance(await cluster.put(0, key, values[key]), WriteOk)
    cluster.network.heal()
    for _ in range(25):
        node = cluster.nodes[rng.randrange(count)]
        level, needed = rng.choice([(Level.STRONG, 2), (Level.WEAK, 2)])
        request = ListRequest(rng.choice([b"", b"a", b"a/"]), None, rng.choice([3, 40]), True, level, needed, 5.0)
        pages = await all_pages(node, replace(request, limit=0, values=False))
        assert sum(page.count for page in pages) == len(expected(values, request))
        start, end = rng.choice([(b"", b""), sorted(rng.sample(keys, 2))])
        reverse = rng.random() < 0.5
        request = replace(request, start=start, end=end, reverse=reverse, delimiter=rng.choice([b"", b"/", b"//"]))
        assert await listed(node, request) == expected(values, request), request


async def test_delete_that_reached_one_replica_is_committed_before_a_listing_omits_the_key():
    cluster = await form_cluster()
    store(cluster, [0, 2], [b"key"], b"value")
    ballot = cluster.nodes[0].ballots.next_ballot()
    await cluster.send(0, Accept(b"key", Record(ballot, ballot, False, None), NONE))
    cluster.network.cut_off(2)
    assert await listed(cluster.nodes[0], EVERYTHING) == []
    cluster.network.rejoin(2)
    cluster.network.cut_off(0)
    assert (await cluster.get(2, b"key")).record.value is None


@pytest.mark.parametrize("is_behind", [False, True])
async def test_dead_keys_cost_few_requests_even_if_the_replicas_differ(is_behind, monkeypatch):
    monkeypatch.setattr(range_reader, "COMPARED_ROWS", 32)
    cluster = await form_cluster()
    dead = [b"jobs/%04d" % number for number in range(2_000)]
    store(cluster, [0], dead, b"value")
    store(cluster, [1, 2] if is_behind else [0, 1, 2], dead, None)
    store(cluster, [0, 2], [b"jobs/last"], b"value")
    requests = []
    cluster.network.add_rule(Delivery.DELIVERED, ReadRange, Scan, on_match=lambda: requests.append(1))
    assert await listed(cluster.nodes[0], replace(EVERYTHING, limit=1)) == [(b"jobs/last", b"value")]
    assert len(requests) < 30, "comparing all keys would take more than 120 requests"


async def test_delimiter_skips_subtrees_without_reading_them():
    cluster = await form_cluster()
    store(cluster, [0, 1, 2], [b"%d/%04d" % (top, number) for top in range(3) for number in range(1_000)], b"value")
    requests = []
    cluster.network.add_rule(Delivery.DELIVERED, ReadRange, on_match=lambda: requests.append(1))
    assert await listed(cluster.nodes[0], replace(EVERYTHING, delimiter=b"/")) == [(b"%d/" % n, None) for n in range(3)]
    assert len(requests) == 4


@pytest.mark.parametrize("delimiter", [b"", b"/"])
@pytest.mark.parametrize("limit", [0, 1])
async def test_page_that_runs_out_of_time_returns_a_cursor(limit, delimiter):
    """Every key needs its own read, because the only two reachable replicas have different tombstones."""
    cluster = await form_cluster(down=[2])
    dead = [b"%04d/" % number for number in range(300)]
    store(cluster, [0], dead, None)
    store(cluster, [1], dead, None)
    store(cluster, [0, 1], [b"0299/x"], b"value")
    cluster.network.add_rule(Delivery.DELIVERED, Accept, reply_delay_s=0.05)
    request = replace(EVERYTHING, limit=limit, timeout_s=0.7, delimiter=delimiter if limit else b"")
    pages = await all_pages(cluster.nodes[0], request)
    assert sum(page.count for page in pages) == 1
    assert len(pages) > 1


@pytest.mark.parametrize("limit", [0, 1])
async def test_many_expired_values_are_skipped_and_stay_expired_on_a_slower_clock(limit):
    cluster = await form_cluster(wall_steps_ms={0: -2_000, 2: 2_000})
    keys = [b"%04d" % number for number in range(500)]
    store(cluster, [0, 1, 2], keys, b"value", cluster.nodes[2].clock.wall_ms() + 1_000)
    await asyncio.sleep(1.1)
    assert (await cluster.get(0, keys[0])).record.value == b"value"
    assert [page.count for page in await all_pages(cluster.nodes[2], replace(EVERYTHING, limit=limit))] == [0]
    assert cluster.values_on_disk(keys[-1]) == [b"value"] * 3
    assert (await cluster.get(0, keys[-1])).record.value is None


@pytest.mark.usefixtures("stored_order")
async def test_values_are_not_skipped_by_a_time_that_the_other_members_refuse():
    """The node has not compared its clock with theirs yet."""
    cluster = await form_cluster()
    keys = [key for key in (b"%04d" % n for n in range(100)) if cluster.topology.replicas_of(key)[0] != 0]
    store(cluster, [0, 1, 2], keys, b"value", cluster.nodes[0].clock.wall_ms() + 60_000)
    node = cluster.nodes[0]
    node.clock_monitor.check = lambda: None
    node.clock.wall_step_ms = 3_600_000
    node.ballots.sync_with_wall_clock(0, is_shared=True)
    assert await listed(node, EVERYTHING) == [(key, b"value") for key in keys]


@pytest.mark.usefixtures("stored_order")
async def test_listing_that_skips_expired_values_does_not_miss_a_renewal_in_flight():
    cluster = await form_cluster()
    key = cluster.key_with_primary(2)
    written = await cluster.put(2, key, b"old", ttl_ms=1_000, needed=3)
    store(cluster, [0, 1, 2], [b"%04d" % n for n in range(50)], b"value", cluster.nodes[0].clock.wall_ms() + 1)
    await asyncio.sleep(0.9)
    cluster.network.add_rule(Delivery.SILENT, Accept, source=2)
    renewal = cluster.put(2, key, b"renewed", condition=Condition(ConditionKind.IF_VERSION, written.version))
    renewing = asyncio.ensure_future(renewal)
    await asyncio.sleep(0.2)
    cluster.network.heal()
    found = await listed(cluster.nodes[0], replace(EVERYTHING, timeout_s=20.0))
    await renewing
    assert dict(found).get(key) == (await cluster.get(2, key, needed=3)).record.value
