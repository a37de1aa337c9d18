"""Long waits, cancellation, shared objects and lost locks behave the same on every store."""

import asyncio
import itertools
import math
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.backends.cluster import locks as http_locks
from tests.support.cancellation import cancelled_at
from tests.support.client_helpers import wait_for_waiters
from tests.support.lock_waiters import until
from tests.support.tiers import quick_first

LONG_TTL = 3_600
"""A lease that outlasts every test, so that a leaked grant cannot go unnoticed by expiring."""


async def acquire_renew_release(lock):
    async with lock:
        await lock.renew()


async def wait_until_free(client, name):
    async def is_free():
        return await client.lock_info(name) is None

    await until(is_free, f"{name} to be free")


@pytest.mark.quick_on("nodes")
@pytest.mark.parametrize("when_ready", quick_first(1, [False, True]))
@pytest.mark.parametrize("wait", [0, math.inf])
async def test_cancellation_at_any_await_leaks_no_grant(client, key, wait, when_ready):
    await acquire_renew_release(client.lock(key))
    for point in itertools.count():
        lock = client.lock(f"{key}{point}", ttl=LONG_TTL, wait=wait, permits=2)
        reached = []

        async def run(lock=lock, point=point, reached=reached):
            await cancelled_at(acquire_renew_release(lock), point, when_ready=when_ready, reached=reached)

        task = asyncio.create_task(run())
        await asyncio.wait([task])
        if not reached:
            task.result()
            break
        assert task.cancelled(), f"the cancellation at await {point} was swallowed"
        assert not lock.is_held
        await acquire_renew_release(lock)
    assert point >= 3
    for number in range(point):
        await wait_until_free(client, f"{key}{number}")


@pytest.mark.quick_on("nodes")
async def test_waiter_cancelled_just_as_it_is_granted_the_lock_leaks_no_grant(address, key):
    async with kvstore.connect_async(address, timeout=30) as holder:
        for ticks in (0, 2, 8):
            async with kvstore.connect_async(address, timeout=30) as client:
                async with holder.lock(key, wait=20):
                    waiter = asyncio.create_task(acquire_renew_release(client.lock(key, ttl=LONG_TTL)))
                    await wait_for_waiters(holder, key, 1)
                for _ in range(ticks):
                    await asyncio.sleep(0)
                waiter.cancel()
                await asyncio.wait([waiter])
        await wait_until_free(holder, key)


@pytest.mark.extended
@pytest.mark.quick_on("nodes")
async def test_waiters_keep_their_order_when_a_wait_takes_several_requests(client, key, monkeypatch):
    elected = []

    async def campaign(name):
        async with client.election(key, candidate=name):
            elected.append(name)

    async with asyncio.TaskGroup() as tasks, client.election(key, wait=86_400):
        with monkeypatch.context() as patch:
            patch.setattr(http_locks, "WAIT_S_MAX", 1.0)
            tasks.create_task(campaign("first"))
            await wait_for_waiters(client, key, 1)
            with pytest.raises(kvstore.LockHeld):
                await client.lock(key, wait=0.3).acquire()
        tasks.create_task(campaign("second"))  # It joins during the first request of "first", and sends only one.
        with pytest.raises(kvstore.LockHeld):
            await client.lock(key, wait=1.5).acquire()
        await wait_for_waiters(client, key, 2)
    assert elected == ["first", "second"]


async def revoke_grant(client, lock):
    """Release the grant without the lock object's knowledge, which has the effect of an expired lease."""
    await (await client._open_store()).release(lock.name, lock.token, timeout_s=None)
    with pytest.raises(kvstore.LockLost):
        await lock.renew()


async def test_lock_object_serves_one_task_at_a_time_and_is_reusable_after_a_loss(client, key):
    lock = client.lock(key, permits=2)
    first, second = await asyncio.gather(lock.acquire(), lock.acquire(), return_exceptions=True)
    assert (first, type(second)) == (None, RuntimeError)
    fence = lock.fence
    await revoke_grant(client, lock)
    with pytest.raises(RuntimeError, match="another thread or task"):
        await asyncio.create_task(acquire_renew_release(lock))
    await asyncio.wait_for(lock.acquire(), 30)
    assert lock.fence > fence
    await lock.release()
    assert await client.lock_info(key) is None


def test_lock_object_is_unusable_while_another_thread_is_in_its_with_block(db, key):
    lock = db.lock(key)
    with ThreadPoolExecutor(1) as other:
        with lock:
            lock.release()
            with pytest.raises(RuntimeError, match="has not ended"):
                other.submit(lock.acquire).result()
        other.submit(lock.acquire).result()
        lock.release()
    assert db.lock_info(key) is None


async def test_closing_the_client_ends_an_unlimited_wait(address, client, key):
    async with client.election(key):
        async with kvstore.connect_async(address, timeout=30) as closing:
            standby = asyncio.create_task(closing.election(key).campaign())
            await wait_for_waiters(client, key, 1)
        with pytest.raises(RuntimeError, match="closed"):
            await asyncio.wait_for(standby, 30)
        await wait_for_waiters(client, key, 0)
