"""Tests that every kind of read with R + W > N finds a weak write that the replicas' newest record does not show."""

import asyncio

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import FencingToken, ListOk, ListRequest, ReadRequest, Unknown, WriteOk
from kvstore.cluster.protocol.limits import LACKING_KEYS_MAX
from kvstore.cluster.protocol.messages.replication import Accept, Forward, Prepare, StoreDeferred
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.integration.cluster.coordination.test_fenced_reads import grant_three_fences
from tests.integration.cluster.coordination.weak_writing.hint_helpers import (
    DELIVERY_WAIT_S,
    block_anti_entropy,
    non_replica_of,
    with_all_replicas_down,
)
from tests.integration.cluster.request_helpers import reject_as_overloaded
from tests.support.in_process_cluster import Delivery, form_cluster
from tests.support.snapshot_listings import snapshot_page
from tests.support.tiers import extended

KEY = b"in/key"


async def with_old_value(count=4):
    cluster = await form_cluster(count)
    block_anti_entropy(cluster)
    assert isinstance(await cluster.put(0, KEY, b"old", needed=cluster.topology.n), WriteOk)
    await asyncio.sleep(0.01)
    return cluster


async def put_without_merge(cluster, via, value):
    """Write with w=1, and lose the first attempt to merge the write."""
    context = cluster.nodes[via].context
    submit, context.submit = context.submit, reject_as_overloaded
    written = await cluster.put(via, KEY, value, level=Level.WEAK)
    context.submit = submit
    assert (written.deferred, written.unreplicated) == (True, False)
    assert set(written.replicas) < set(cluster.topology.names(cluster.topology.replicas_of(KEY)))


def new_weak_record(cluster, value):
    ballot = cluster.nodes[0].ballots.next_ballot(max(node.ballots.next_ballot() for node in cluster.nodes))
    return Record(ballot, ballot, True, value)


def with_new_ttl(cluster, record):
    ballot = new_weak_record(cluster, None).ballot
    return replace(record, ballot=ballot, version=ballot).derived_from(record, 0, keeps_value=True)


# Each of these functions hides a write, and returns the lowest `r` that must find it.


async def deferred_at_a_replica(cluster, value):
    await put_without_merge(cluster, cluster.topology.replicas_of(KEY)[2], value)
    return 3


async def deferred_at_another_node(cluster, value):
    await put_without_merge(cluster, non_replica_of(cluster, KEY), value)
    return 3


async def deferred_before_a_restart(cluster, value):
    await deferred_at_a_replica(cluster, value)
    cluster.network.add_rule(Delivery.LOST, Forward, Prepare)
    await cluster.restart_all()
    cluster.network.heal()
    return 3


async def accepted_by_one_replica(cluster, value):
    await cluster.send(cluster.topology.replicas_of(KEY)[2], Accept(KEY, new_weak_record(cluster, value), NONE))
    return 3


async def behind_a_new_ttl(cluster, value, touched=2):
    replicas = cluster.topology.replicas_of(KEY)
    old = cluster.nodes[replicas[0]].replica.peek(KEY).record
    await accepted_by_one_replica(cluster, value)
    record = with_new_ttl(cluster, old)
    for node_id in replicas[:touched]:
        await cluster.send(node_id, Accept(KEY, record, NONE))
    return 3


async def displaced_by_a_new_ttl(cluster, value):
    return await behind_a_new_ttl(cluster, value, touched=3)


async def displaced_after_two_acknowledgements(cluster, value):
    """The second replica acknowledged the write because it had a newer one, and a delayed proposal then arrives."""
    first, second, third = cluster.topology.replicas_of(KEY)
    old = cluster.nodes[first].replica.peek(KEY).record
    write, delayed, newer = (new_weak_record(cluster, value) for _ in range(3))
    for node_id in (second, third):
        await cluster.send(node_id, Prepare(KEY, delayed.ballot))
    await cluster.send(second, Accept(KEY, newer, NONE))
    await cluster.send(first, Accept(KEY, write, NONE))
    for node_id in (first, third):
        await cluster.send(node_id, Accept(KEY, old.with_ballot(delayed.ballot, False), NONE))
    return 2


async def get(cluster, via, level, needed):
    return (await cluster.get(via, KEY, level=level, needed=needed)).record.value


async def listing(cluster, via, level, needed):
    page = await cluster.nodes[via].lister.page(ListRequest(b"in/", None, 10, True, level, needed, 5.0))
    return next((row.value for row in page.entries), None)


async def count(cluster, via, level, needed):
    page = await cluster.nodes[via].lister.page(ListRequest(b"in/", None, 0, False, level, needed, 5.0))
    return {0: None, 1: b"some value"}[page.count]


async def snapshot(cluster, via, level, needed):
    page = await snapshot_page(cluster.nodes[via], ListRequest(b"in/", None, 10, True, level, needed, 5.0))
    return next((row.value for row in page.entries), None)


@pytest.mark.parametrize(
    "hide",
    [
        deferred_at_a_replica,
        deferred_at_another_node,
        extended(deferred_before_a_restart),
        extended(accepted_by_one_replica),
        behind_a_new_ttl,
        extended(displaced_by_a_new_ttl),
        displaced_after_two_acknowledgements,
    ],
)
@pytest.mark.parametrize(
    ("read", "level", "value"),
    [
        (get, Level.WEAK, b"new"),
        extended(get, Level.EVENTUAL, None),
        (get, Level.STRONG, b"new"),
        (listing, Level.WEAK, b"new"),
        extended(listing, Level.STRONG, b"new"),
        extended(count, Level.WEAK, None),
        (count, Level.STRONG, None),
        (snapshot, Level.STRONG, b"new"),
    ],
)
@pytest.mark.parametrize("position", [0, extended(1), extended(2), extended(3)])
async def test_read_finds_a_hidden_write(hide, read, level, value, position):
    cluster = await with_old_value()
    needed = await hide(cluster, value)
    via = (*cluster.topology.replicas_of(KEY), non_replica_of(cluster, KEY))[position]
    assert await read(cluster, via, level, needed) == value


@pytest.mark.parametrize("reverse", [False, extended(True)])
async def test_listing_finds_more_deferred_writes_than_one_reply_names(reverse):
    cluster = await form_cluster()
    keys = [b"in/%04d" % number for number in range(LACKING_KEYS_MAX + 50)]
    for key in keys:
        assert isinstance(await cluster.put(0, key, b"old", needed=3), WriteOk)
    cluster.nodes[2].context.submit = reject_as_overloaded
    for key in keys:
        assert (await cluster.put(2, key, b"new", level=Level.WEAK)).deferred
    request = ListRequest(b"in/", None, len(keys), True, Level.WEAK, 3, 5.0, reverse=reverse)
    page = await cluster.nodes[0].lister.page(request)
    assert isinstance(page, ListOk)
    assert [row.value for row in page.entries] == [b"new"] * len(keys)


@pytest.mark.parametrize("read", [get, listing, snapshot])
async def test_strong_read_of_a_majority_does_not_wait_for_a_deferred_write_of_another_node(read):
    cluster = await with_old_value(3)
    primary, other, _ = cluster.topology.replicas_of(KEY)
    await deferred_at_a_replica(cluster, b"new")
    cluster.network.cut_off(other)
    cluster.network.add_rule(Delivery.SILENT, Forward, Prepare, Accept)
    assert await read(cluster, primary, Level.STRONG, 2) == b"old"


@pytest.mark.parametrize("read", [get, listing, snapshot])
async def test_default_strong_read_of_two_replicas_finds_a_deferred_write(read):
    cluster = await with_old_value(2)
    primary, other = cluster.topology.replicas_of(KEY)
    await put_without_merge(cluster, other, b"new")
    assert await read(cluster, primary, Level.STRONG, 2) == b"new"


async def test_displaced_write_stays_visible_after_a_deferred_one_has_replaced_it_on_disk():
    cluster = await with_old_value(3)
    first, second, third = cluster.topology.replicas_of(KEY)
    await displaced_after_two_acknowledgements(cluster, b"new")
    await cluster.send(first, StoreDeferred(KEY, new_weak_record(cluster, b"new")))
    cluster.network.cut_off(second)
    assert await get(cluster, third, Level.STRONG, 2) == b"new"


@pytest.mark.usefixtures("stored_order")
async def test_replica_shows_a_merged_write_until_its_own_record_has_it():
    cluster = await with_old_value(3)
    via = cluster.topology.replicas_of(KEY)[2]
    cluster.network.add_rule(Delivery.LOST, Prepare, Accept, target=via)
    assert (await cluster.put(via, KEY, b"new", level=Level.WEAK)).deferred
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert sorted(cluster.values_on_disk(KEY)) == [b"new", b"new", b"old"]
    assert await get(cluster, via, Level.WEAK, 1) == b"new"
    cluster.network.heal()
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert cluster.values_on_disk(KEY) == [b"new"] * 3
    assert not any(node.engine.directory.displaced_writes for node in cluster.nodes)
    assert not any(node.replica.states.displaced.newest for node in cluster.nodes)


async def test_write_that_was_handed_over_leaves_no_copy_and_no_promise():
    cluster = await with_old_value()
    via = non_replica_of(cluster, KEY)
    cluster.network.add_rule(Delivery.DELIVERED, Forward, reply_delay_s=0.01)
    assert (await cluster.put(via, KEY, b"new", level=Level.WEAK)).deferred
    await asyncio.sleep(DELIVERY_WAIT_S)
    assert not any(node.engine.directory.displaced_writes for node in cluster.nodes)
    assert not (await cluster.put(via, KEY, b"newer", level=Level.WEAK)).hinted


async def test_write_that_no_replica_stores_is_acknowledged_only_as_unreplicated():
    cluster = await with_old_value()
    via = non_replica_of(cluster, KEY)
    cluster.network.add_rule(Delivery.SILENT, StoreDeferred, Forward)
    assert isinstance(await cluster.put(via, KEY, b"new", level=Level.WEAK), Unknown)
    written = await cluster.put(via, KEY, b"newer", level=Level.EVENTUAL)
    assert (written.hinted, written.deferred, written.unreplicated) == (True, False, True)


async def test_hint_is_unreplicated_only_if_no_replica_has_the_write():
    cluster, key, coordinator = await with_all_replicas_down()
    assert (await cluster.put(coordinator.node_id, key, b"new", level=Level.EVENTUAL)).unreplicated
    cluster.network.rejoin(cluster.topology.replicas_of(key)[0])
    written = await cluster.put(coordinator.node_id, key, b"newer", level=Level.EVENTUAL)
    assert (written.hinted, written.unreplicated) == (True, False)


async def test_fenced_read_of_all_replicas_finds_a_deferred_write():
    cluster = await with_old_value()
    await grant_three_fences(cluster, "lock")
    await deferred_at_a_replica(cluster, b"new")
    found = await cluster.get(cluster.topology.replicas_of(KEY)[0], KEY, needed=3, fence=FencingToken("lock", 3))
    assert found.record.value == b"new"


async def test_read_of_a_minimum_version_does_not_prefer_an_old_value_with_a_new_ttl():
    cluster = await with_old_value()
    await displaced_by_a_new_ttl(cluster, b"new")
    node = cluster.nodes[cluster.topology.replicas_of(KEY)[0]]
    touched = node.replica.peek(KEY).version
    found = await node.router.read(ReadRequest(KEY, Level.WEAK, 3, 5.0, at_least=touched))
    assert (found.record.value, found.record.version > touched) == (b"new", True)
