"""Fencing tokens, the queue of waiters, permits and leases behave the same on every store."""

from __future__ import annotations

import asyncio

import pytest

import kvstore
from kvstore import AsyncClient, Client
from tests.support.client_helpers import wait_for_waiters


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
