"""Fencing tokens, the queue of waiters, permits and leases behave the same on every store."""

import asyncio

import pytest

import kvstore
from kvstore import AsyncClient, Client
from tests.support.client_helpers import wait_for_waiters


@pytest.mark.quick_on("etcd")
def test_fenced_read_keeps_the_version_and_its_fence_survives_a_delete(db: Client, key: str) -> None:
    with db.lock(key) as lock:
        earlier = lock.fenced
        written = db.put(key, "1", fence=lock)
    with db.lock(key) as lock:
        db.get(key, fence=lock)
    db.delete(key, if_match=written)
    late = db.batch([kvstore.Put(key, "2", fence=earlier), kvstore.Get(key, earlier)])
    assert [*map(type, late)] == [kvstore.Fenced] * 2


async def test_waiters_are_granted_in_order_and_cancelled_waiters_are_skipped(client: AsyncClient, key: str) -> None:
    granted = []
    waiting = []

    async def acquire_and_record(number: int) -> None:
        async with client.lock(key):
            granted.append(number)

    async with asyncio.TaskGroup() as tasks, client.lock(key):
        for number in range(4):
            waiting.append(tasks.create_task(acquire_and_record(number)))
            await wait_for_waiters(client, key, number + 1)
        with pytest.raises(kvstore.LockHeld):
            await client.lock(key, wait=0.05).acquire()
        waiting[1].cancel()
        await wait_for_waiters(client, key, 3)
    assert granted == [0, 2, 3]


def test_semaphore_admits_as_many_holders_as_it_has_permits(db: Client, key: str) -> None:
    with db.lock(key, permits=2, owner="a"):
        with pytest.raises(kvstore.LockHeld, match="2 permits"):
            db.lock(key, permits=3, wait=0).acquire()
        with db.lock(key, permits=2, owner="b"):
            assert [holder.owner for info in db.locks(key) for holder in info.holders] == ["a", "b"]
            with pytest.raises(kvstore.LockHeld):
                db.lock(key, permits=2, wait=0).acquire()


@pytest.mark.extended
@pytest.mark.quick_on("etcd")
async def test_next_candidate_is_elected_when_the_lease_of_a_dead_leader_expires(
    client: AsyncClient, key: str, short_ttl: float
) -> None:
    store = await client._open_store()
    dead = await store.acquire(key, owner="dead", ttl_s=max(1, short_ttl), wait_s=0, permits=1, timeout_s=None)
    async with client.election(key, candidate="next") as election:
        assert await election.leader() == kvstore.Leader(key, "next", election.term)
        assert election.term > dead.fence
        with pytest.raises(kvstore.LockLost):
            await store.renew(key, dead.token, timeout_s=None)


async def test_broken_lock_goes_to_the_next_waiter_and_a_retry_leaves_that_holder_alone(
    client: AsyncClient, key: str
) -> None:
    store = await client._open_store()
    stuck = await store.acquire(key, owner="stuck", ttl_s=600, wait_s=0, permits=1, timeout_s=None)
    election = client.election(key, candidate="next")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(election.campaign())
        await wait_for_waiters(client, key, 1)
        result = await store.break_lock(key, [stuck.fence], timeout_s=None)
    assert [holder.owner for holder in result.broken] == ["stuck"]
    assert stuck.fence < result.fence < election.term
    with pytest.raises(kvstore.LockLost):
        await store.renew(key, stuck.token, timeout_s=None)

    retried = await store.break_lock(key, [stuck.fence], timeout_s=None)
    assert (retried.broken, [holder.owner for holder in retried.holders]) == ((), ["next"])
    await election.resign()


async def test_break_removes_one_holder_of_a_semaphore_and_its_new_fence_shuts_that_holder_out(
    client: AsyncClient, key: str
) -> None:
    store = await client._open_store()
    stuck, other = [
        await store.acquire(key, owner=owner, ttl_s=600, wait_s=0, permits=2, timeout_s=None) for owner in "ab"
    ]
    result = await store.break_lock(key, [stuck.fence], timeout_s=None)
    await client.put(key, "the key has not seen a higher fence yet", fence=kvstore.Fence(key, stuck.fence))
    await client.get(key, fence=kvstore.Fence(key, result.fence))
    with pytest.raises(kvstore.Fenced):
        await client.put(key, "late", fence=kvstore.Fence(key, stuck.fence))
    with pytest.raises(kvstore.LockLost):
        await store.release(key, stuck.token, timeout_s=None)
    await store.release(key, other.token, timeout_s=None)
