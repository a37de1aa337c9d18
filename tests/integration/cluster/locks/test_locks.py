"""Tests locks on the in-process cluster, with lock managers and proxies that die or pause and with late messages."""

import asyncio
from collections.abc import Callable, Collection

import pytest

from kvstore.cluster.locks.managed_lock import RECHECK_S
from kvstore.cluster.locks.manager import CONFIRM_TIMEOUT_S, LEASE_CHECK_S, SKIP_UNRESPONSIVE_S
from kvstore.cluster.locks.proxy import LEASE_USED_SHARE_MAX, LockProxy
from kvstore.cluster.model.locks import lease_tracker
from kvstore.cluster.model.locks import lock as lock_module
from kvstore.cluster.model.locks.outcomes import LockBusy, LockGranted, LockNotHeld, LockReleased, LockStatus
from kvstore.cluster.model.locks.state import (
    GrantId,
    LockGrant,
    LockRequest,
    LockState,
    after_acquire,
    after_release,
    decode,
    lock_key,
)
from kvstore.cluster.model.locks.vote import Proposal, VoteOutcome
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.messages.locks import (
    LockAcquire,
    LockConfirm,
    LockOffer,
    LockStep,
    LockWithdraw,
    RegisterWaiters,
)
from tests.integration.cluster.lock_clients import Connection, LockClient, lock_managed_by
from tests.integration.cluster.locks.lock_schedules import Violation, run_schedule
from tests.support.in_process_cluster import ROUND_TRIP_S, Cluster, Delivery, form_cluster, until
from tests.support.memory_engine import MemoryDirectory

LONG_TTL_S = 60.0
SEEDS = 4
MUTANT_SEEDS = 60


async def holders_of(cluster: Cluster, lock: str, via: int = 1) -> list[str]:
    shown = await cluster.nodes[via].locks.show(lock, 5.0)
    assert isinstance(shown, LockStatus)
    return [holder.owner for holder in shown.holders]


async def test_lock_is_acquired_and_released_through_any_node() -> None:
    cluster = await form_cluster()
    fences = []
    for via in (0, 1, 2, 0):
        lock_client = LockClient(cluster, f"at {via}")
        outcome = await lock_client.acquire(via, "lock")
        assert isinstance(outcome, LockGranted)
        fences.append(outcome.fence)
        other = await LockClient(cluster, "other").acquire((via + 1) % 3, "lock")
        assert isinstance(other, LockBusy)
        assert other.owner == f"at {via}"
        released = await cluster.nodes[(via + 2) % 3].locks.release("lock", lock_client.token, 5.0)
        assert released == LockReleased(outcome.fence)
        assert isinstance(await cluster.nodes[via].locks.release("lock", lock_client.token, 5.0), LockNotHeld)
    assert fences == sorted(set(fences))


async def test_manager_discards_idle_locks_and_keeps_those_with_waiters() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    managed = cluster.nodes[0].locks.manager._locks
    holder = LockClient(cluster, "holder", LONG_TTL_S)
    await holder.acquire(0, lock)
    waiting = asyncio.ensure_future(LockClient(cluster, "waiter", LONG_TTL_S).acquire(0, lock, wait_s=30))
    await asyncio.sleep(2 * LEASE_CHECK_S)
    assert len(managed[lock_key(lock)].queue) == 1
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    assert isinstance(await waiting, LockGranted)
    await asyncio.sleep(2 * LEASE_CHECK_S)
    assert not managed
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "manage a lock"]


async def test_manager_discards_a_lock_after_a_refused_renewal() -> None:
    cluster = await form_cluster()
    locks = cluster.nodes[0].locks
    former_holder = LockClient(cluster, "former holder")
    assert isinstance(await locks.renew(lock_managed_by(cluster, 0), former_holder.token, 5.0), LockNotHeld)
    await asyncio.sleep(2 * LEASE_CHECK_S)
    assert not locks.manager._locks


async def test_waiter_with_another_number_of_permits_waits_without_polling() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder = LockClient(cluster, "holder", LONG_TTL_S, permits=2)
    await holder.acquire(1, lock)
    confirmations = []
    cluster.network.add_rule(Delivery.DELIVERED, LockConfirm, on_match=lambda: confirmations.append(1))
    waiting = asyncio.ensure_future(LockClient(cluster, "other", permits=3).acquire(2, lock, wait_s=30))
    await asyncio.sleep(2 * RECHECK_S)
    assert len(confirmations) <= 3
    await cluster.nodes[1].locks.release(lock, holder.token, 5.0)
    assert isinstance(await waiting, LockGranted)


@pytest.mark.parametrize("has_left", [True, False])
async def test_late_confirmation_removes_a_waiter_only_if_it_has_left(has_left: bool) -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder = LockClient(cluster, "holder", LONG_TTL_S)
    await holder.acquire(0, lock)
    cluster.network.add_rule(Delivery.UNSENT, LockWithdraw)
    waiting = asyncio.ensure_future(LockClient(cluster, "waiter").acquire(1, lock, wait_s=0.2 if has_left else 100))
    await asyncio.sleep(0.5)
    queue = cluster.nodes[0].locks.manager._managed_lock(lock_key(lock)).queue
    cluster.network.add_rule(Delivery.DELIVERED, LockConfirm, reply_delay_s=2 * CONFIRM_TIMEOUT_S)
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    assert len(queue) == 1
    await asyncio.sleep(2 * CONFIRM_TIMEOUT_S)
    assert len(queue) == (0 if has_left else 1)
    waiting.cancel()


async def test_waiters_keep_their_order_when_the_lock_manager_dies() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    first = LockClient(cluster, "first")
    await first.acquire(1, lock)
    order: list[str] = []

    async def acquire_and_release(name: str, via: int) -> None:
        lock_client = LockClient(cluster, name)
        assert isinstance(await lock_client.acquire(via, lock, wait_s=300), LockGranted)
        order.append(name)
        await cluster.nodes[via].locks.release(lock, lock_client.token, 5.0)

    waiting_tasks = []
    for number in range(12):
        waiting_tasks.append(asyncio.ensure_future(acquire_and_release(f"w{number}", 1 + number % 2)))
        await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.cut_off(0)
    assert isinstance(await cluster.nodes[2].locks.release(lock, first.token, 5.0), LockReleased)
    await asyncio.gather(*waiting_tasks)
    assert order == [f"w{number}" for number in range(12)]


async def test_new_lock_manager_collects_the_waiters_before_it_grants() -> None:
    """A local client reaches the new lock manager first, but a client on another node has waited longer."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    managers = cluster.topology.replicas_of(lock_key(lock))
    holder, early, late = (LockClient(cluster, name) for name in ("holder", "early", "late"))
    await holder.acquire(managers[1], lock)
    waiting = asyncio.ensure_future(early.acquire(managers[2], lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.add_rule(Delivery.SILENT, RegisterWaiters)  # No proxy can register its waiters.
    cluster.network.cut_off(0)
    await cluster.nodes[managers[1]].locks.release(lock, holder.token, 5.0)
    outcome = await late.acquire(managers[1], lock)
    assert isinstance(outcome, LockBusy)
    assert outcome.owner == "early"
    assert isinstance(await waiting, LockGranted)


async def test_lease_is_never_shortened_by_a_change_of_lock_manager() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    loop = asyncio.get_running_loop()
    holder = LockClient(cluster, "holder", ttl_s=10)
    await holder.acquire(1, lock)
    began_s = loop.time()
    await asyncio.sleep(6)
    cluster.network.cut_off(0)
    contender = LockClient(cluster, "contender")
    outcome = await contender.acquire(2, lock, wait_s=60)
    assert isinstance(outcome, LockGranted)
    assert loop.time() - began_s >= 10
    assert isinstance(await cluster.nodes[1].locks.renew(lock, holder.token, 5.0), LockNotHeld)


async def test_renewal_through_one_of_two_lock_managers_keeps_the_lease() -> None:
    """The other lock manager cannot take over, because a takeover names the exact grant that it saw expire."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    managers = cluster.topology.replicas_of(lock_key(lock))
    holder = LockClient(cluster, "holder", ttl_s=10)
    await holder.acquire(0, lock)
    contender = asyncio.ensure_future(LockClient(cluster, "contender").acquire(managers[1], lock, wait_s=50))
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.add_rule(Delivery.UNSENT, LockAcquire, RegisterWaiters, LockStep, source=managers[1], target=0)
    for _ in range(8):
        await asyncio.sleep(4)
        assert isinstance(await cluster.nodes[0].locks.renew(lock, holder.token, 5.0), LockGranted)
        assert not contender.done()
        assert await holders_of(cluster, lock) == ["holder"]
    contender.cancel()


async def test_waiter_with_an_unreachable_proxy_is_skipped() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder = LockClient(cluster, "holder")
    await holder.acquire(0, lock)
    lost = asyncio.ensure_future(LockClient(cluster, "lost", ttl_s=LONG_TTL_S).acquire(1, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    following = asyncio.ensure_future(LockClient(cluster, "following").acquire(2, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.add_rule(Delivery.UNSENT, LockOffer, LockConfirm, target=1)
    began_s = asyncio.get_running_loop().time()
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    assert isinstance(await following, LockGranted)
    assert asyncio.get_running_loop().time() - began_s < 2 * SKIP_UNRESPONSIVE_S
    lost.cancel()


async def test_lost_offer_is_repeated_with_the_same_grant() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder = LockClient(cluster, "holder")
    waiter = LockClient(cluster, "waiter", ttl_s=LONG_TTL_S)
    await holder.acquire(0, lock)
    waiting = asyncio.ensure_future(waiter.acquire(1, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.add_rule(Delivery.LOST, LockOffer)
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.heal()
    outcome = await waiting
    assert isinstance(outcome, LockGranted)
    assert await holders_of(cluster, lock) == ["waiter"]


async def test_new_waiter_is_not_confused_with_a_waiter_from_before_a_restart() -> None:
    """The lock manager still queues the old waiter, and must not offer that waiter's grant to the new waiter."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder, lost, waiter = (LockClient(cluster, name, ttl_s=LONG_TTL_S) for name in ("holder", "lost", "waiter"))
    await holder.acquire(0, lock)
    died = asyncio.ensure_future(lost.acquire(1, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    node = await cluster.start_node(1, await cluster.kill(1))
    await until(lambda: node.locks.proxy._context.peer_health.writable((0, 1, 2)) == [0, 1, 2])
    waiting = asyncio.ensure_future(waiter.acquire(1, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    granted = await waiting
    assert isinstance(granted, LockGranted)
    assert await holders_of(cluster, lock) == ["waiter"]
    assert await cluster.nodes[1].locks.renew(lock, waiter.token, 5.0) == granted
    died.cancel()


async def test_delivered_grant_is_not_released_when_a_second_manager_offers_it() -> None:
    """The waiter is in the queues of two lock managers."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    managers = cluster.topology.replicas_of(lock_key(lock))
    holder = LockClient(cluster, "holder")
    waiter = LockClient(cluster, "waiter", ttl_s=LONG_TTL_S)
    await holder.acquire(0, lock)
    waiting = asyncio.ensure_future(waiter.acquire(managers[2], lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    queue = cluster.nodes[managers[2]].locks.proxy._waiters_in_partition(partition_of_lock(cluster, lock))
    second = cluster.nodes[managers[1]].locks.manager
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    granted = await waiting
    assert isinstance(granted, LockGranted)
    (grant,) = state_of(cluster, lock).grants
    second.offer(queue[0], grant)  # This manager confirmed the waiter before the first manager's offer.
    await asyncio.sleep(1)
    assert await holders_of(cluster, lock) == ["waiter"]


@pytest.mark.parametrize("is_up_again", [False, True])
async def test_delivered_grant_survives_when_its_proxy_dies_and_a_second_manager_finds_it(is_up_again: bool) -> None:
    """The second lock manager contacted the proxy before the first manager's grant. Its offer then reaches a dead node,
    or a restarted proxy that does not know the waiter. The holder renews through another node.
    """
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    _, second, proxy = cluster.topology.replicas_of(lock_key(lock))
    holder = LockClient(cluster, "holder")
    waiter = LockClient(cluster, "waiter", ttl_s=LONG_TTL_S)
    await holder.acquire(0, lock)
    waiting = asyncio.ensure_future(waiter.acquire(proxy, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    (entry,) = cluster.nodes[proxy].locks.proxy._waiters_in_partition(partition_of_lock(cluster, lock))
    cluster.network.add_rule(Delivery.DELIVERED, LockConfirm, source=second, reply_delay_s=CONFIRM_TIMEOUT_S / 2)
    cluster.nodes[second].locks.manager._managed_lock(lock_key(lock)).add(entry)
    await asyncio.sleep(ROUND_TRIP_S)
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    granted = await waiting
    assert isinstance(granted, LockGranted)
    (delivered,) = state_of(cluster, lock).grants
    directory = await cluster.kill(proxy)
    if is_up_again:
        await cluster.start_node(proxy, directory)
    await until(lambda: state_of(cluster, lock).grants != (delivered,))
    await asyncio.sleep(1)
    (found,) = state_of(cluster, lock).grants
    assert (found.fence, found.renewals) == (delivered.fence, delivered.renewals + 1)
    assert await cluster.nodes[second].locks.renew(lock, waiter.token, 5.0) == granted


async def test_first_manager_does_not_release_a_grant_that_a_second_manager_has_delivered() -> None:
    """The first lock manager cannot send its offer. While it confirms the next waiter, the second manager's offer
    arrives.
    """
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    _, second, proxy = cluster.topology.replicas_of(lock_key(lock))
    holder, waiter, following = (
        LockClient(cluster, name, ttl_s=LONG_TTL_S) for name in ("holder", "waiter", "following")
    )
    await holder.acquire(0, lock)
    waiting = asyncio.ensure_future(waiter.acquire(proxy, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    (entry,) = cluster.nodes[proxy].locks.proxy._waiters_in_partition(partition_of_lock(cluster, lock))
    still_waiting = asyncio.ensure_future(following.acquire(proxy, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    managed_lock = cluster.nodes[second].locks.manager._managed_lock(lock_key(lock))
    cluster.network.add_rule(Delivery.DELIVERED, LockConfirm, source=0, reply_delay_s=CONFIRM_TIMEOUT_S / 2)
    cluster.network.add_rule(Delivery.UNSENT, LockOffer, source=0, on_match=lambda: managed_lock.add(entry))
    released = asyncio.ensure_future(cluster.nodes[0].locks.release(lock, holder.token, 5.0))
    granted = await waiting
    assert isinstance(granted, LockGranted)
    await asyncio.sleep(1)
    assert isinstance(released.result(), LockReleased)
    assert await holders_of(cluster, lock) == ["waiter"]
    assert not still_waiting.done()
    still_waiting.cancel()


@pytest.mark.parametrize("delivery", [Delivery.UNSENT, Delivery.DELIVERED])
async def test_undeliverable_grant_is_released_at_once(delivery: Delivery) -> None:
    """Either the proxy is unreachable or the client has disconnected."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder, lost = (LockClient(cluster, name, ttl_s=LONG_TTL_S) for name in ("holder", "lost"))
    await holder.acquire(0, lock)
    waiting = asyncio.ensure_future(lost.acquire(1, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    following = asyncio.ensure_future(LockClient(cluster, "following").acquire(2, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    offers: list[str] = []

    def offered() -> None:
        offers.extend(grant.owner for grant in state_of(cluster, lock).grants)
        lost.connection.close()

    cluster.network.add_rule(delivery, LockOffer, target=1, on_match=offered)
    began_s = asyncio.get_running_loop().time()
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    assert isinstance(await following, LockGranted)
    assert offers == ["lost"]
    assert asyncio.get_running_loop().time() - began_s < SKIP_UNRESPONSIVE_S
    assert await waiting is None or isinstance(waiting.result(), LockBusy)


async def test_inherited_grant_is_released_when_the_proxy_knows_that_it_was_never_delivered() -> None:
    """A lock manager makes the grant and dies. The next manager offers the grant just as the client disconnects."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder, gone = (LockClient(cluster, name, ttl_s=LONG_TTL_S) for name in ("holder", "gone"))
    await holder.acquire(0, lock)
    proxy = cluster.topology.replicas_of(lock_key(lock))[2]
    waiting = asyncio.ensure_future(gone.acquire(proxy, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.network.add_rule(Delivery.LOST, LockOffer, on_match=lambda: cluster.network.cut_off(0))
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    (made,) = state_of(cluster, lock).grants
    assert (made.owner, made.renewals) == ("gone", 0)
    cluster.network.rules[:1] = []
    cluster.network.add_rule(Delivery.DELIVERED, LockOffer, on_match=gone.connection.close)
    assert not isinstance(await waiting, LockGranted)
    assert state_of(cluster, lock).grants
    await until(lambda: not state_of(cluster, lock).grants, timeout_s=LONG_TTL_S / 2)


async def test_disconnected_client_is_skipped_and_holds_no_lock() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder = LockClient(cluster, "holder")
    gone = LockClient(cluster, "gone", ttl_s=LONG_TTL_S)
    await holder.acquire(0, lock)
    left = asyncio.ensure_future(gone.acquire(1, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    still_waiting = asyncio.ensure_future(LockClient(cluster, "stays").acquire(2, lock, wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    gone.connection.close()
    await left
    await cluster.nodes[0].locks.release(lock, holder.token, 5.0)
    assert isinstance(await still_waiting, LockGranted)

    free = lock_managed_by(cluster, 1)
    absent = Connection()
    absent.close()
    await LockClient(cluster, "absent", ttl_s=LONG_TTL_S, connection=absent).acquire(2, free)
    await asyncio.sleep(1)
    assert await holders_of(cluster, free) == []


async def test_slow_grant_is_renewed_before_it_is_delivered() -> None:
    """The reply takes most of the lease, so the client must get a fresh lease."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    slow_s = 10 * LEASE_USED_SHARE_MAX + 1
    cluster.network.add_rule(Delivery.DELIVERED, LockAcquire, reply_delay_s=slow_s)
    lock_client = LockClient(cluster, "slow", ttl_s=10)
    outcome = await lock_client.acquire(1, lock, timeout_s=8)
    assert isinstance(outcome, LockGranted)
    delivered_s = asyncio.get_running_loop().time()
    cluster.network.heal()
    contender = await LockClient(cluster, "contender").acquire(2, lock, wait_s=60)
    assert isinstance(contender, LockGranted)
    assert asyncio.get_running_loop().time() - delivered_s >= 10 - 2 * ROUND_TRIP_S


async def test_grant_that_expires_in_transit_is_not_delivered() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    await LockClient(cluster, "nobody").acquire(0, lock_managed_by(cluster, 0), timeout_s=1)
    await asyncio.sleep(11)  # By now the lock manager has collected the waiters from all proxies.
    cluster.network.add_rule(Delivery.DELIVERED, LockAcquire, source=1, reply_delay_s=12)
    late = asyncio.ensure_future(LockClient(cluster, "late", ttl_s=10).acquire(1, lock, wait_s=100))
    await asyncio.sleep(1)
    other = LockClient(cluster, "other", ttl_s=LONG_TTL_S)
    assert isinstance(await other.acquire(2, lock, wait_s=100), LockGranted)
    await asyncio.sleep(5)
    assert not late.done()
    assert await holders_of(cluster, lock) == ["other"]
    cluster.network.heal()
    await cluster.nodes[2].locks.release(lock, other.token, 5.0)
    assert isinstance(await late, LockGranted)


async def test_acquire_with_an_unknown_outcome_leaves_the_lock_free() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    cluster.network.add_rule(Delivery.REPLY_LOST, LockAcquire)
    outcome = await LockClient(cluster, "unlucky", ttl_s=LONG_TTL_S).acquire(1, lock)
    assert isinstance(outcome, Unknown)
    cluster.network.heal()
    await asyncio.sleep(1)
    assert await holders_of(cluster, lock) == []


async def test_request_moves_to_the_next_manager_when_the_first_falls_silent() -> None:
    """Every lock operation is idempotent, so the request is repeated as soon as the paused manager seems dead."""
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    loop = asyncio.get_running_loop()
    for step in ("acquire", "renew", "release"):
        lock_client = LockClient(cluster, step)
        if step != "acquire":
            assert isinstance(await lock_client.acquire(1, lock), LockGranted)
        cluster.network.add_rule(Delivery.SILENT, target=0)
        loop.call_later(1.0, cluster.network.down.add, 0)
        began_s = loop.time()
        if step == "acquire":
            assert isinstance(await lock_client.acquire(1, lock), LockGranted)
        elif step == "renew":
            assert isinstance(await cluster.nodes[1].locks.renew(lock, lock_client.token, 5.0), LockGranted)
        else:
            assert isinstance(await cluster.nodes[1].locks.release(lock, lock_client.token, 5.0), LockReleased)
        assert loop.time() - began_s < 3
        cluster.network.heal()
        await cluster.nodes[1].locks.release(lock, lock_client.token, 5.0)


async def test_duplicate_grant_by_a_resumed_manager_is_released() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    loop = asyncio.get_running_loop()
    lock_client = LockClient(cluster, "locker", ttl_s=LONG_TTL_S)
    delayed: list[LockAcquire] = []
    manager = cluster.nodes[0].locks.manager
    handle = manager.handle_step

    def handle_late(key: bytes, request: object, age_ms: int, respond: object, token: int) -> None:
        delayed.append(request)  # type: ignore[arg-type]
        loop.call_later(3.0, handle, key, request, age_ms, respond, token)

    manager.handle_step = handle_late  # type: ignore[method-assign, assignment]
    loop.call_later(1.0, cluster.network.down.add, 0)
    assert isinstance(await lock_client.acquire(1, lock), LockGranted)
    assert isinstance(await cluster.nodes[1].locks.release(lock, lock_client.token, 5.0), LockReleased)
    manager.handle_step = handle  # type: ignore[method-assign]
    cluster.network.heal()
    await asyncio.sleep(4)
    assert delayed
    assert await holders_of(cluster, lock) == []


async def test_lock_operations_fail_without_quorum() -> None:
    cluster = await form_cluster()
    lock = lock_managed_by(cluster, 0)
    holder = LockClient(cluster, "holder")
    await holder.acquire(0, lock)
    cluster.network.cut_off(1)
    cluster.network.cut_off(2)
    for outcome in (
        await LockClient(cluster, "other").acquire(0, lock),
        await cluster.nodes[0].locks.renew(lock, holder.token, 5.0),
        await cluster.nodes[0].locks.release(lock, holder.token, 5.0),
        await cluster.nodes[0].locks.propose("vote", Proposal("c", b"1"), 5.0),
    ):
        assert isinstance(outcome, ReplicasUnavailable)
        assert (outcome.needed, outcome.got) == (2, 1)


async def test_stopping_node_fails_its_waiting_acquires() -> None:
    cluster = await form_cluster()
    await LockClient(cluster, "holder").acquire(0, "lock")
    waiting = asyncio.ensure_future(LockClient(cluster, "waiter").acquire(1, "lock", wait_s=100))
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.nodes[1].locks.proxy.stop_waiting("it is stopping")
    outcome = await waiting
    assert isinstance(outcome, ReplicasUnavailable)
    assert "stopping" in outcome.reason


async def test_concurrent_vote_on_all_nodes_has_one_winner() -> None:
    cluster = await form_cluster()
    for number in range(50):
        outcomes = await asyncio.gather(
            *(
                node.locks.propose(f"v{number}", Proposal(f"c{node_id}", b"1"), 5.0)
                for node_id, node in enumerate(cluster.nodes)
            )
        )
        voted = [outcome for outcome in outcomes if isinstance(outcome, VoteOutcome)]
        assert len(voted) == 3
        assert len({outcome.decision.winner.candidate for outcome in voted}) == 1
        assert sum(outcome.is_new for outcome in voted) == 1


async def test_vote_expires_by_the_clock_while_the_ballots_are_days_ahead() -> None:
    cluster = await form_cluster()
    for node in cluster.nodes:
        node.ballots.absorb_time(node.clock.wall_ms() + 2 * 86_400_000)
    for node in (*cluster.nodes, cluster.nodes[0]):
        outcome = await node.locks.propose("round", Proposal("a", b"1"), 5.0, ttl_ms=2_000)
        assert isinstance(outcome, VoteOutcome)
        assert outcome.is_new
        assert outcome.decision.decided_ms == pytest.approx(node.clock.wall_ms(), abs=100)
        await asyncio.sleep(2.1)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_lock_has_at_most_one_holder_under_random_network_faults(seed: int) -> None:
    await run_schedule(seed)


def expire_leases_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a contender wait for only half of the lease."""
    monkeypatch.setattr(lease_tracker, "RATE_MARGIN", 0.5)


def ignore_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a contender take over a grant one lease after first seeing it, even if the grant was renewed."""
    monkeypatch.setattr(LockGrant, "identity", property(lambda grant: (grant.fence, 0)))


def take_over_any_grant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a contender that saw one grant expire take the lock from whoever holds it by then."""

    def acquire_over_all_grants(
        state: LockState, request: LockRequest, expired: Collection[GrantId], now_ms: int
    ) -> LockState | None:
        return after_acquire(state, request, [grant.identity for grant in state.grants] if expired else (), now_ms)

    monkeypatch.setattr(lock_module, "after_acquire", acquire_over_all_grants)


def reset_fence_on_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a released lock restart its fencing tokens from zero."""

    def release_and_reset(state: LockState, token: bytes, only: GrantId | None) -> LockState | None:
        left = after_release(state, token, only)
        return LockState(0, 1, left.grants) if left is not None else None

    def acquire_without_time(
        state: LockState, request: LockRequest, expired: Collection[GrantId], now_ms: int
    ) -> LockState | None:
        return after_acquire(state, request, expired, 0)

    monkeypatch.setattr(lock_module, "after_release", release_and_reset)
    monkeypatch.setattr(lock_module, "after_acquire", acquire_without_time)


def release_delivered_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a lock proxy report the waiter as gone when it is offered a grant that it has already delivered."""
    monkeypatch.setattr(LockProxy, "_on_offer", lambda proxy, number, granted: (
        number in proxy._waiters and proxy._deliver(proxy._waiters[number], granted)
    ))  # fmt: skip
    monkeypatch.setattr(LockProxy, "_confirm", lambda proxy, number: True)


@pytest.mark.extended
@pytest.mark.parametrize(
    "mutate",
    [
        expire_leases_early,
        ignore_renewals,
        take_over_any_grant,
        reset_fence_on_release,
        release_delivered_grants,
    ],
)
async def test_random_schedules_detect_each_broken_lock_rule(
    mutate: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(monkeypatch)
    for seed in range(MUTANT_SEEDS):
        try:
            await run_schedule(seed)
        except Violation as violation:
            print(f"seed {seed}: {violation}")
            return
    pytest.fail(f"{MUTANT_SEEDS} schedules found no violation")


def state_of(cluster: Cluster, lock: str) -> LockState:
    """Return the newest state of the lock that any replica has on disk."""
    directories: list[MemoryDirectory] = [node.engine.directory for node in cluster.nodes]
    states = [directory.states[lock_key(lock)] for directory in directories if lock_key(lock) in directory.states]
    records = [state.record for state in states if state.record is not None]
    return decode(max(records, key=lambda record: record.version).value) if records else LockState()


def partition_of_lock(cluster: Cluster, lock: str) -> int:
    return cluster.nodes[0].trees.partition_of(lock_key(lock))
