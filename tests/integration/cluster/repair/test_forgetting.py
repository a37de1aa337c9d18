"""Tests that free locks, old fencing tokens and expired values take no space, and that no stale holder gets in."""

import asyncio

import pytest

from kvstore.cluster.coordination.writing.fast_path_rules import FastPathRules
from kvstore.cluster.locks import listing
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.forgetting import RETENTION_MS
from kvstore.cluster.model.locks.state import (
    LockRequest,
    LockState,
    after_acquire,
    decode,
    encode,
    lock_key,
)
from kvstore.cluster.model.requests import Conflict, FencingToken, InvalidFence, ReplicasUnavailable, WriteOk
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY
from kvstore.cluster.protocol.messages.locks import ListHeldLocks
from kvstore.cluster.protocol.messages.ranges import ReadRange
from kvstore.cluster.protocol.messages.repair import Purge
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S
from kvstore.cluster.replica import fenced_rows
from kvstore.cluster.replica.purging import Purger
from kvstore.storage.request_log import RequestId
from tests.integration.cluster.lock_clients import LockClient, lock_managed_by
from tests.support import commands
from tests.support.in_process_cluster import Delivery, form_cluster
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteRequest

pytestmark = pytest.mark.usefixtures("slow_background_checks")


async def skip_days(cluster, days, passes=3):
    for node in cluster.nodes:
        node.clock.wall_step_ms += int(days * RETENTION_MS)
    await asyncio.sleep(passes * PASS_INTERVAL_S)


def rows(cluster):
    return {key for node in cluster.nodes for key in node.engine.directory.states} - {RESTORE_KEY}


async def acquire(cluster, name="lock", permits=1):
    """Return the fencing token of a new holder, and a function that releases it."""
    client = LockClient(cluster, "client", ttl_s=3600, permits=permits)
    granted = await client.acquire(0, name)
    return FencingToken(name, granted.fence), lambda: cluster.nodes[0].locks.release(name, client.token, 5)


async def use_once(cluster, key=b"key", name="lock", permits=1):
    """Delete the key under a new token through every node, so that all of them cache it. Return the token."""
    fence, release = await acquire(cluster, name, permits)
    for via in range(3):
        assert isinstance(await cluster.put(via, key, None, fence=fence), WriteOk)
    await release()
    return fence


async def assert_refused(cluster, fence):
    for via in range(3):
        for outcome in await cluster.put(via, b"key", b"v", fence=fence), await cluster.get(via, b"key", fence=fence):
            assert isinstance(outcome, Conflict)
            assert outcome.fence > fence.number


@pytest.mark.parametrize("days_back", quick_first(1, [0, 5]))
async def test_lock_and_token_are_forgotten_after_a_day_whatever_the_clocks_do(days_back):
    cluster = await form_cluster()
    stale, last = await use_once(cluster), await use_once(cluster)
    await skip_days(cluster, 0.9)
    assert rows(cluster) == {b"key", lock_key("lock")}
    await skip_days(cluster, 0.2)
    assert rows(cluster) == set()
    assert not any(node.trees.sum_of(node.trees.leaf_of(b"key")) for node in cluster.nodes)
    await skip_days(cluster, -days_back)
    await assert_refused(cluster, stale)
    assert isinstance(await cluster.put(0, b"other", b"v", fence=FencingToken("lock", 7)), InvalidFence)
    assert (await use_once(cluster)).number > last.number


async def test_key_stores_the_token_that_it_reports_when_it_refuses_a_forgotten_one():
    cluster = await form_cluster()
    stale, _ = await use_once(cluster), await use_once(cluster)
    await skip_days(cluster, 2)
    refusal = await cluster.put(0, b"key", b"v", fence=stale)
    assert (await cluster.get(0, b"key")).record.fences == {"lock": refusal.fence}


async def test_forgotten_token_is_not_called_invented_while_its_key_cannot_be_read():
    cluster = await form_cluster()
    stale, _ = await use_once(cluster), await use_once(cluster)
    await skip_days(cluster, 2)
    for node in cluster.nodes[1:]:
        node.replica.states.mark_corrupt(b"key", "its checksum is wrong")
    assert isinstance(await cluster.put(0, b"key", b"v", fence=stale), ReplicasUnavailable)


async def test_token_rises_when_another_node_than_the_primary_grants_a_forgotten_lock():
    cluster = await form_cluster()
    last = await use_once(cluster, name=lock_managed_by(cluster, 0))
    await skip_days(cluster, 2)
    await skip_days(cluster, -5)

    def grant(value, now_ms):
        return encode(after_acquire(decode(value), LockRequest("", b"", 1000), (), now_ms))

    changed = await cluster.nodes[1].locks.registers.of(lock_key(last.lock)).change(grant, 5)
    assert decode(changed.value).fence > last.number


@pytest.mark.extended
async def test_leader_keeps_its_token_for_months_and_its_deleted_keys_are_purged(monkeypatch):
    monkeypatch.setattr(fenced_rows, "PAGE_ROWS", 4)
    cluster = await form_cluster(partitions=2)
    stale = await use_once(cluster)
    leader, _ = await acquire(cluster)
    for _ in range(2):
        for key in (b"key", *(b"key%d" % number for number in range(12))):
            assert isinstance(await cluster.put(1, key, None, fence=leader), WriteOk)
        await skip_days(cluster, 40, passes=6)
        assert rows(cluster) == {lock_key("lock")}
        await assert_refused(cluster, stale)


async def test_key_keeps_its_token_while_an_older_holder_of_the_semaphore_remains():
    cluster = await form_cluster()
    older, release = await acquire(cluster, permits=2)
    await use_once(cluster, permits=2)
    await skip_days(cluster, 2)
    await assert_refused(cluster, older)
    assert isinstance(await cluster.put(0, b"own", b"v", fence=older), WriteOk)
    await release()
    await skip_days(cluster, 0.1)
    assert b"key" not in rows(cluster)
    await assert_refused(cluster, older)


async def test_write_that_was_checked_before_the_purge_is_refused_after_it():
    cluster = await form_cluster()
    stale, _ = await use_once(cluster), await use_once(cluster)
    await skip_days(cluster, 2)
    await cluster.restart_all()  # This also sets the clocks back.
    assert rows(cluster) == set()
    node = cluster.nodes[0]
    outcome = await node.services.propose(b"key", PutChange(b"v", "", fence=stale), node.clock.monotonic_s() + 5)
    assert isinstance(outcome, Conflict)


async def test_purge_waits_for_a_proposal_with_an_old_token():
    cluster = await form_cluster()
    stale, _ = await use_once(cluster), await use_once(cluster)
    primary = cluster.nodes[cluster.topology.replicas_of(b"key")[0]]
    held_back = []
    primary.hooks.may_propose = lambda write: write.key != b"key" or bool(held_back.append(write))
    writing = asyncio.create_task(cluster.put(primary.node_id, b"key", b"v", fence=stale, timeout_s=60))
    await asyncio.sleep(1)
    await skip_days(cluster, 2)
    assert b"key" in rows(cluster)
    primary.hooks.may_propose = None
    primary.primary.resume(*held_back)
    assert isinstance(await writing, Conflict)


@pytest.mark.usefixtures("stored_order")
async def test_confirmed_purge_spares_a_key_that_is_about_to_refuse_a_retired_token(monkeypatch):
    """Safety must not depend on the expiry of prepared ballots, with which a read alone confirms the key's token."""
    monkeypatch.setattr(FastPathRules, "_expired_up_to", lambda _: 0)
    monkeypatch.setattr(FastPathRules, "evict_expired_ballots", lambda _: None)
    monkeypatch.setattr(FastPathRules, "discard_prepared", lambda _: None)
    may_purge, purge = asyncio.Event(), Purger.purge

    async def purge_later(*arguments):
        await may_purge.wait()
        return await purge(*arguments)

    monkeypatch.setattr(Purger, "purge", purge_later)
    cluster = await form_cluster(partitions=1)
    stale = await use_once(cluster)
    leader, _ = await acquire(cluster)
    assert isinstance(await cluster.put(0, b"key", None, fence=leader), WriteOk)
    await skip_days(cluster, 2, passes=2)
    primary = cluster.nodes[cluster.topology.replicas_of(b"key")[0]]
    held_back = []
    primary.hooks.may_propose = lambda write: type(write.change) is not PutChange or bool(held_back.append(write))
    put = PutChange(b"v", "", fence=stale)
    writing = asyncio.create_task(primary.services.propose(b"key", put, primary.clock.monotonic_s() + 5))
    await asyncio.sleep(1)
    may_purge.set()
    await asyncio.sleep(1)
    primary.hooks.may_propose = None
    primary.primary.resume(*held_back)
    assert isinstance(await writing, Conflict)


async def test_retry_gets_its_result_although_its_token_was_retired_in_between():
    cluster = await form_cluster()
    await use_once(cluster, b"other")
    leader, release = await acquire(cluster)
    await skip_days(cluster, 2)
    request_id = RequestId(1, 1, cluster.nodes[0].ballots.now_ms(), 0)
    request = WriteRequest(b"key", b"v", "", Level.STRONG, 2, 5, fence=leader, request_id=request_id)
    primary, other, _ = cluster.topology.replicas_of(b"key")
    first = await commands.submit(cluster.nodes[primary], request)
    await release()
    await acquire(cluster)
    assert isinstance(await cluster.put(other, b"new", b"v", fence=leader), Conflict)
    retry = await commands.submit(cluster.nodes[other], request)
    assert (type(retry), retry.version) == (WriteOk, first.version)


async def test_replica_that_missed_the_purge_catches_up():
    cluster = await form_cluster(anti_entropy_interval_s=5)
    await use_once(cluster)
    cluster.network.add_rule(Delivery.LOST, Purge, target=cluster.topology.replicas_of(b"key")[1])
    await skip_days(cluster, 2)
    cluster.network.heal()
    await skip_days(cluster, 0.1)
    assert rows(cluster) == set()


@pytest.mark.parametrize("down", [[], [2]])
async def test_expired_values_are_freed_although_their_rows_must_stay(down):
    cluster = await form_cluster()
    stale = await use_once(cluster)
    fence, _ = await acquire(cluster)
    for node_id in down:
        await cluster.kill(node_id)
    await cluster.put(0, b"key", b"v", ttl_ms=1000, fence=fence)
    await cluster.put(0, b"plain", b"v", ttl_ms=1000)
    await cluster.put(0, b"live", b"v", ttl_ms=RETENTION_MS, fence=fence)
    await skip_days(cluster, 0.1)
    assert cluster.values_on_disk(b"key") == cluster.values_on_disk(b"plain") == [None] * 3
    assert cluster.values_on_disk(b"live")[:2] == [b"v"] * 2
    assert isinstance(await cluster.put(0, b"key", b"v", fence=stale), Conflict)


async def test_abandoned_lock_and_free_lock_without_an_expiry_time_are_forgotten():
    cluster = await form_cluster()
    await LockClient(cluster, "crashed").acquire(0, "abandoned")
    await cluster.put(0, lock_key("old"), encode(LockState(cluster.nodes[0].ballots.now_ms())), needed=3)
    await cluster.restart_all()
    await skip_days(cluster, 0)
    assert rows(cluster) == {lock_key("abandoned"), lock_key("old")}
    await skip_days(cluster, 1.1)
    assert rows(cluster) == set()


@pytest.mark.parametrize("unavailable", [ReadRange, ListHeldLocks])
async def test_held_locks_are_listed_from_the_indexes_or_else_from_all_locks(monkeypatch, unavailable):
    monkeypatch.setattr(listing, "PAGE_KEYS", 2)
    cluster = await form_cluster(5)
    names = [f"job/{number}" for number in range(10)]
    releases = [(await acquire(cluster, name))[1] for name in [*names, "other"]]
    await cluster.restart_all()
    for release in releases[1::2]:
        await release()
    await cluster.kill(4)
    await asyncio.sleep(2)
    cluster.network.add_rule(Delivery.LOST, unavailable)
    listed = await cluster.nodes[0].locks.list_held("job/", "job/0", 100, 5)
    assert [lock.name for lock in listed.locks] == names[2::2]


async def test_locks_that_are_granted_in_one_message_are_listed():
    cluster = await form_cluster()
    assert not (await cluster.nodes[0].locks.list_held("job/", "", 100, 5)).locks
    names = [f"job/{number:02}" for number in range(40)]
    await asyncio.gather(*(acquire(cluster, name) for name in names))
    assert [lock.name for lock in (await cluster.nodes[0].locks.list_held("job/", "", 100, 5)).locks] == names


async def test_retiring_a_token_does_not_restart_the_day_of_its_lock():
    cluster = await form_cluster()
    await use_once(cluster)
    await skip_days(cluster, 0.2, passes=1)
    await use_once(cluster, b"later")
    await skip_days(cluster, 0.9)
    assert rows(cluster) == {b"later", lock_key("lock")}
    await skip_days(cluster, 0.2)
    assert rows(cluster) == set()


async def test_full_disks_free_values_as_soon_as_they_expire_and_name_the_member_that_is_down():
    cluster = await form_cluster()
    fence, _ = await acquire(cluster)
    await cluster.kill(2)
    await cluster.put(0, b"fenced", b"v", ttl_ms=1000, fence=fence)
    await cluster.put(0, b"plain", b"v", ttl_ms=1000)
    for node in cluster.nodes:
        node.engine.directory.bytes_free = 100_000
    await skip_days(cluster, 0)
    assert cluster.values_on_disk(b"fenced") == cluster.values_on_disk(b"plain") == [None] * 3
    assert "bring back n2" in (await cluster.put(0, b"new", b"v")).reason
