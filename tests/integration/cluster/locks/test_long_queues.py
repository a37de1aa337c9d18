"""Counts the bytecodes that each waiter of a lock costs in a short queue and in a long one."""

import asyncio
from contextlib import contextmanager

import pytest

from kvstore.cluster.locks.waiters import ANNOUNCE_INTERVAL_S, MANAGER_CHECK_S
from kvstore.cluster.model.locks.outcomes import LockGranted
from loadtests.bench.work.counters import Work, count_bytecodes
from tests.integration.cluster.lock_clients import LockClient, lock_managed_by
from tests.support.in_process_cluster import form_cluster
from tests.support.tiers import extended

SAMPLE = 20
"""The number of waiters that arrive, leave or get the lock while the work is counted."""


@contextmanager
def counted(costs, phase, units):
    """Count only the code of the locks, which leaves out the nodes' background work."""
    work = Work()
    with count_bytecodes(work):
        yield
    costs[phase] = sum(count for name, count in work.bytecodes.items() if ".locks." in name) / units


async def costs_per_waiter(length, nodes, permits):
    cluster = await form_cluster()
    lock, locks = lock_managed_by(cluster, 0), cluster.nodes[0].locks
    holders = [LockClient(cluster, "holder", 600, permits=permits) for _ in range(permits)]
    for holder in holders:
        assert isinstance(await holder.acquire(0, lock), LockGranted)
    waiters, costs = [], {}

    async def arrive(count):
        for number in range(count):
            client = LockClient(cluster, "waiter", 600, permits=permits)
            waiters.append((client, asyncio.create_task(client.acquire(nodes[number % len(nodes)], lock, 600))))
            await asyncio.sleep(0)
        await asyncio.sleep(0.01)

    await arrive(length - SAMPLE)
    with counted(costs, "arriving", SAMPLE):
        await arrive(SAMPLE)
    assert (await locks.show(lock, 5)).waiters == length
    with counted(costs, "waiting", length):
        await asyncio.sleep(2 * ANNOUNCE_INTERVAL_S)
    await asyncio.sleep(2.5 * MANAGER_CHECK_S)  # The next steps fall between two periodic checks.
    with counted(costs, "leaving", SAMPLE):
        for client, _ in waiters[length // 2 :][:SAMPLE]:
            client.connection.close()
        await asyncio.sleep(0.01)
    assert (await locks.show(lock, 5)).waiters == length - SAMPLE
    with counted(costs, "being granted", 1):
        await locks.release(lock, holders[0].token, 5)
        assert isinstance(await waiters[0][1], LockGranted)
    for client, _ in waiters:
        client.connection.close()
    await asyncio.gather(*(task for _, task in waiters))
    return costs


@pytest.mark.parametrize(
    ("nodes", "permits"), [([0], 1), extended([0, 1, 2], 3)], ids=["lock", "semaphore on all nodes"]
)
@pytest.mark.parametrize("length", [200, extended(10_000)])
async def test_waiter_costs_the_same_in_a_long_queue_as_in_a_short_one(length, nodes, permits):
    short, long = [await costs_per_waiter(each, nodes, permits) for each in (2 * SAMPLE, length)]
    assert all(0 < long[phase] <= 1.25 * short[phase] for phase in short), (short, long)
