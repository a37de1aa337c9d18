"""Tests of lock queues on real nodes: the order of grants, waiters that disconnect, and node crashes."""

import asyncio
import re
import time

import aiohttp
import pytest

from tests.support.cluster_harness import ClusterHarness
from tests.support.lock_waiters import LockClients, lock_managers_of, until
from tests.support.tiers import quick_first


async def test_fencing_tokens_increase_with_each_grant_through_any_node(cluster3: ClusterHarness) -> None:
    fences = []
    async with LockClients(cluster3) as locks:
        for number in range(12):
            grant = await locks.acquire(cluster3.names[number % 3], "growing", "me")
            fences.append(grant["fence"])
            assert await locks.release(cluster3.names[(number + 1) % 3], "growing", grant["token"]) == 200
    assert fences == sorted(set(fences))


async def test_disconnected_waiter_leaves_the_queue_and_is_not_granted_the_lock(cluster3: ClusterHarness) -> None:
    async with LockClients(cluster3) as locks:
        held = await locks.acquire("n1", "gone", "holder")
        async with aiohttp.ClientSession() as impatient:
            leaving = [
                asyncio.get_running_loop().create_task(
                    impatient.post(
                        cluster3.url(name, "/v1/locks/gone"), json={"owner": f"leaves/{name}", "wait": "60s"}
                    )
                )
                for name in cluster3.names
            ]
            await locks.wait_for_waiters("n1", "gone", 3)
            locks.acquire_and_release("n2", "gone", "stays")
            await locks.wait_for_waiters("n1", "gone", 4)
            for task in leaving:
                task.cancel()
            await asyncio.gather(*leaving, return_exceptions=True)
        await locks.wait_for_waiters("n1", "gone", 1)
        assert await locks.release("n1", "gone", held["token"]) == 200
        await locks.wait_for_grants(1)
        free = await locks.acquire("n3", "gone", "after", wait="10s")
        assert free["status"] == 201, "a disconnected waiter holds the lock"


async def test_wait_timeout_returns_409_with_the_holder(cluster3: ClusterHarness) -> None:
    async with LockClients(cluster3) as locks:
        await locks.acquire("n1", "timeout", "holder", ttl="60s")
        late = await locks.acquire("n2", "timeout", "waiter", wait="300ms")
        assert (late["status"], late["code"], late["holder"]) == (409, "lock-held", "holder")
        assert late["detail"].endswith("or allow a longer `wait`.")
        assert late["outcome"] == "not-applied"
        await locks.wait_for_waiters("n3", "timeout", 0)


@pytest.mark.extended
async def test_waiter_gets_the_lock_only_after_the_lease_expires(cluster3: ClusterHarness) -> None:
    async with LockClients(cluster3) as locks:
        started = time.monotonic()
        first = await locks.acquire("n1", "lease", "dies", ttl="2s")
        second = await locks.acquire("n2", "lease", "waits", ttl="2s", wait="30s")
        assert second["status"] == 201
        assert time.monotonic() - started >= 2.0
        assert second["fence"] > first["fence"]
        assert await locks.renew("n3", "lease", first["token"]) == 410
        assert await locks.release("n3", "lease", first["token"]) == 410


@pytest.mark.extended
async def test_lease_expires_even_without_waiters(cluster3: ClusterHarness) -> None:
    async with LockClients(cluster3) as locks, aiohttp.ClientSession() as session:
        await locks.acquire("n1", "forgotten", "dies", ttl="1s")

        async def is_free() -> bool:
            async with session.get(cluster3.url("n2", "/v1/locks/forgotten")) as response:
                return response.status == 404

        await until(is_free, "the lock to be free")
        async with session.get(cluster3.url("n3", "/v1/locks?prefix=forgotten")) as response:
            assert (await response.json())["locks"] == []


@pytest.mark.extended
async def test_a_thousand_waiters_can_queue_without_disk_writes(cluster3: ClusterHarness) -> None:
    async with LockClients(cluster3) as locks, aiohttp.ClientSession() as session:

        async def commits() -> int:
            total = 0
            for name in cluster3.names:
                async with session.get(cluster3.url(name, "/metrics")) as response:
                    found = re.search(r"^kvstore_commits_total (\S+)$", await response.text(), re.MULTILINE)
                    assert found is not None, "the metric kvstore_commits_total is missing"
                    total += int(float(found[1]))
            return total

        held = await locks.acquire("n1", "crowd", "holder", ttl="120s")
        before = await commits()
        for number in range(1_000):
            locks.acquire_and_release(cluster3.names[number % 3], "crowd", f"w{number}")
        await locks.wait_for_waiters("n1", "crowd", 1_000)
        # The margin allows for commits of node metadata, such as the ballot clock's ceiling and the known peers.
        assert await commits() - before < 100
        assert await locks.release("n1", "crowd", held["token"]) == 200
        await locks.wait_for_grants(200)
        assert len(set(locks.granted)) == len(locks.granted)


@pytest.mark.extended
@pytest.mark.parametrize("wait_first", quick_first(1, [True, False]))
async def test_queue_keeps_its_order_when_the_lock_manager_crashes(cluster3: ClusterHarness, wait_first: bool) -> None:
    lock = f"queue/{wait_first}"
    manager, *others = lock_managers_of(cluster3, lock)
    async with LockClients(cluster3) as locks:
        held = await locks.acquire(others[0], lock, "holder", ttl="60s")
        for number in range(20):
            locks.acquire_and_release(others[number % 2], lock, f"w{number}")
            await locks.wait_for_waiters(others[0], lock, number + 1)
        cluster3.kill(manager)
        try:
            if wait_first:
                await locks.wait_for_waiters(others[1], lock, 20)

            async def is_released() -> bool:
                return await locks.release(others[1], lock, held["token"]) in (200, 410)

            await until(is_released, "the release")
            await locks.wait_for_grants(20)
            assert locks.granted == [f"w{number}" for number in range(20)]
        finally:
            cluster3.restart(manager)


@pytest.mark.extended
async def test_crash_of_a_node_with_many_waiters_delays_other_waiters_by_less_than_a_lease(
    cluster3: ClusterHarness,
) -> None:
    lock = "many"
    manager, victim, other = lock_managers_of(cluster3, lock)
    async with LockClients(cluster3) as locks:
        held = await locks.acquire(other, lock, "holder", ttl="10m")
        for number in range(500):
            locks.acquire_and_release(victim, lock, f"victim/{number}", ttl="10m")
        await locks.wait_for_waiters(manager, lock, 500)
        for number in range(20):
            locks.acquire_and_release(other, lock, f"other/{number}", ttl="10m")
        await locks.wait_for_waiters(manager, lock, 520)
        cluster3.kill(victim)
        try:
            assert await locks.release(other, lock, held["token"]) == 200
            await locks.wait_for_grants(20)  # This times out long before a 10-minute lease ends.
            assert {owner.partition("/")[0] for owner in locks.granted} == {"other"}
        finally:
            cluster3.restart(victim)


@pytest.mark.extended
async def test_renewed_lease_survives_a_crash_of_the_lock_manager(cluster3: ClusterHarness) -> None:
    lock = "renewed"
    manager, *others = lock_managers_of(cluster3, lock)
    async with LockClients(cluster3) as locks:
        held = await locks.acquire(others[0], lock, "holder", ttl="5s")
        contender = locks.acquire_and_release(others[1], lock, "contender")
        await locks.wait_for_waiters(others[0], lock, 1)
        cluster3.kill(manager)
        try:
            deadline = time.monotonic() + 9
            last_renewed = time.monotonic()
            while time.monotonic() < deadline:
                sent = time.monotonic()
                status = await locks.renew(others[0], lock, held["token"])
                if status == 200:
                    last_renewed = sent
                assert status in (200, 503, 504), "the lease was lost"
                assert time.monotonic() - last_renewed < 5 or not contender.done()
                await asyncio.sleep(0.5)
            assert locks.granted == []
            assert await locks.release(others[0], lock, held["token"]) == 200
            await locks.wait_for_grants(1)
        finally:
            cluster3.restart(manager)
