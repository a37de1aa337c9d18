"""A randomized lock workload with clients that die or pause, nodes that are cut off, and delayed messages.

Each client computes the end of its lease conservatively, from the time when it sent the acquire or the renewal. No
other client may be granted the lock before that time, unless the lock was released.
"""

import asyncio
from collections import defaultdict
from random import Random

from kvstore.cluster.model.locks.outcomes import LockGranted, LockNotHeld
from kvstore.cluster.protocol.messages.locks import (
    CollectWaiters,
    LockAcquire,
    LockConfirm,
    LockOffer,
    LockStep,
    RegisterWaiters,
)
from kvstore.cluster.protocol.messages.replication import Accept, Prepare
from tests.integration.cluster.lock_clients import LockClient
from tests.support.in_process_cluster import Delivery, form_cluster, until


class Violation(Exception):
    """A lock guarantee was violated."""


async def run_schedule(seed: int) -> None:
    """Run the workload for two minutes of virtual time, and raise Violation if a lock guarantee is violated."""
    random = Random(seed)
    cluster = await form_cluster()
    loop = asyncio.get_running_loop()
    ends_s = loop.time() + 120
    holds: dict[str, tuple[str, float]] = {}
    fences: defaultdict[str, int] = defaultdict(int)
    critical_sections = 0
    locks = ["a", "b"]

    async def client(name: str) -> None:
        nonlocal critical_sections
        while loop.time() < ends_s:
            lock = random.choice(locks)
            via = random.randrange(3)
            lock_client = LockClient(cluster, name, ttl_s=random.choice((1.0, 3.0, 8.0)))
            began_s = loop.time()
            wait_s = random.choice((0.0, 2.0, 20.0))
            outcome = await lock_client.acquire(via, lock, wait_s=wait_s, timeout_s=2.0)
            if not isinstance(outcome, LockGranted):
                await asyncio.sleep(random.random())
                continue
            # A client that did not wait counts its lease from the acquire. A client that waited counts from a renewal.
            if wait_s:
                began_s = loop.time()
                if not isinstance(await cluster.nodes[via].locks.renew(lock, lock_client.token, 2.0), LockGranted):
                    continue
            until_s = began_s + lock_client.ttl_s
            if loop.time() >= until_s:
                continue
            other = holds.get(lock)
            if other is not None and other[1] > loop.time():
                raise Violation(f"{name} and {other[0]} hold {lock} at once (seed {seed})")
            if outcome.fence <= fences[lock]:
                raise Violation(f"the fencing tokens of {lock} do not increase (seed {seed})")
            holds[lock] = (name, until_s)
            fences[lock] = outcome.fence
            critical_sections += 1
            if random.random() < 0.2:
                continue  # The client dies without releasing the lock.
            ends_work_s = loop.time() + random.random() * random.choice((0.5, 2 * lock_client.ttl_s))
            while loop.time() < min(ends_work_s, until_s):
                await asyncio.sleep(min(lock_client.ttl_s / 3, ends_work_s - loop.time(), until_s - loop.time()))
                if loop.time() >= min(ends_work_s, until_s):
                    break
                sent_s = loop.time()
                renewed = await cluster.nodes[random.randrange(3)].locks.renew(lock, lock_client.token, 1.0)
                if isinstance(renewed, LockGranted) and loop.time() < sent_s + lock_client.ttl_s:
                    if holds.get(lock) != (name, until_s):
                        raise Violation(f"{name} renewed a lock that {holds.get(lock)} holds (seed {seed})")
                    until_s = sent_s + lock_client.ttl_s
                    holds[lock] = name, until_s
                elif isinstance(renewed, LockNotHeld) and loop.time() < until_s:
                    raise Violation(f"{name} lost {lock} before its lease was over (seed {seed})")
            if holds.get(lock) == (name, until_s):
                del holds[lock]
                await cluster.nodes[random.randrange(3)].locks.release(lock, lock_client.token, 2.0)

    async def inject_faults() -> None:
        request_types = (
            LockAcquire,
            LockStep,
            RegisterWaiters,
            LockConfirm,
            LockOffer,
            CollectWaiters,
            Prepare,
            Accept,
        )
        while loop.time() < ends_s:
            await asyncio.sleep(random.random() * 4)
            node_id = random.randrange(3)
            fault = random.randrange(4)
            if fault == 0:
                cluster.network.cut_off(node_id)
                await asyncio.sleep(random.random() * 5)
                cluster.network.rejoin(node_id)
            else:
                delivery = random.choice((Delivery.LOST, Delivery.REPLY_LOST, Delivery.SILENT, Delivery.DELIVERED))
                late_s = random.random() * 3
                cluster.network.add_rule(
                    delivery, *random.sample(request_types, 3), target=node_id, reply_delay_s=late_s
                )
                await asyncio.sleep(random.random() * 2)
                cluster.network.heal()

    try:
        async with asyncio.TaskGroup() as group:
            for work in (inject_faults(), *(client(f"c{number}") for number in range(6))):
                group.create_task(work)
    except* Violation as violations:
        raise violations.exceptions[0] from None
    cluster.network.heal()
    if critical_sections <= 20:
        raise Violation(f"only {critical_sections} critical sections were entered (seed {seed})")
    last = LockClient(cluster, "last")
    for lock in locks:
        if not isinstance(await last.acquire(0, lock, wait_s=60), LockGranted):
            raise Violation(f"{lock} cannot be acquired in a healthy cluster (seed {seed})")
    await until(lambda: not any(len(node.locks.proxy) for node in cluster.nodes))
