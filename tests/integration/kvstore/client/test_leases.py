"""Tests in virtual time when a lock counts as held, when its lease is renewed, and what happens if it is lost."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import kvstore
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, LockLost, OutcomeUnknown, Unavailable
from kvstore.values import LockInfo, LockLease, Put

TTL_S = 9.0


def now() -> float:
    return asyncio.get_running_loop().time()


class FakeLockStore:
    """A backend whose lock operations a test controls. It records every call."""

    timeout_s = 5.0

    def __init__(self) -> None:
        self.acquire_delay_s = 0.0
        """How long acquire() waits before it grants the lock."""
        self.on_renew: Callable[[], Awaitable[None]] | None = None
        self.release_error: KvstoreError | None = None
        self.calls: list[tuple[str, float]] = []
        """The name and the time of each call."""

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        self._record("close")

    async def acquire(self, name: str, *, owner: str, ttl_s: float, **_: Any) -> LockLease:
        self._record("acquire")
        await asyncio.sleep(self.acquire_delay_s)
        return LockLease(name, owner, "secret", 7, ttl_s)

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        self._record("renew")
        if self.on_renew is not None:
            await self.on_renew()

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        self._record("release")
        if self.release_error is not None:
            raise self.release_error

    async def write(self, put: Put, _: Any) -> None:
        assert put.fence is not None
        self._record(f"put under {put.fence.fence}")

    async def lock_info(self, name: str, **_: Any) -> LockInfo:
        return LockInfo(name, "somebody", 9, TTL_S, None, 0)

    def times(self, operation: str) -> list[float]:
        """Return the times at which the operation was called."""
        return [round(at, 3) for name, at in self.calls if name == operation]

    def _record(self, operation: str) -> None:
        self.calls.append((operation, now()))


@pytest.fixture
def store() -> FakeLockStore:
    return FakeLockStore()


@pytest.fixture
async def client(store: FakeLockStore) -> AsyncClient:
    return AsyncClient(store, clock=asyncio.get_running_loop().time)  # type: ignore[arg-type]


async def raise_lock_lost() -> None:
    raise LockLost("Another client holds the lock.")


async def raise_unavailable() -> None:
    raise Unavailable("Quorum unavailable.")


async def hang() -> None:
    await asyncio.Event().wait()


# -- leases --------------------------------------------------------------------------------------------------------


async def test_lease_is_renewed_every_third_of_its_ttl_until_the_release(
    store: FakeLockStore, client: AsyncClient
) -> None:
    async with client.lock("l", ttl=TTL_S) as lock:
        await asyncio.sleep(10)
        assert lock.is_held
        assert (lock.fence, lock.token, lock.fenced) == (7, "secret", kvstore.Fence("l", 7))
    assert not lock.is_held
    assert store.times("renew") == [3, 6, 9]
    assert store.times("release") == [10]
    await asyncio.sleep(10)
    assert len(store.calls) == 5, "no request may follow the release"


@pytest.mark.parametrize("held_s", [1, 4])
async def test_release_ends_until_lost_before_and_after_the_first_renewal(client: AsyncClient, held_s: float) -> None:
    async with client.lock("l", ttl=TTL_S) as lock:
        waiting = asyncio.create_task(lock.until_lost())
        await asyncio.sleep(held_s)
        assert not waiting.done()
    await waiting
    assert now() == held_s


async def test_lease_counts_from_when_the_acquire_was_sent(store: FakeLockStore, client: AsyncClient) -> None:
    store.acquire_delay_s = 2
    store.on_renew = hang
    lock = client.lock("l", ttl=TTL_S)
    await lock.acquire()
    assert now() == 2
    await asyncio.sleep(TTL_S - 2 - 0.01)
    assert lock.is_held
    await asyncio.sleep(0.01)
    assert not lock.is_held


async def test_renewed_lease_counts_from_when_the_renewal_was_sent(store: FakeLockStore, client: AsyncClient) -> None:
    async def respond_slowly_then_hang() -> None:
        store.on_renew = hang
        await asyncio.sleep(2)

    store.on_renew = respond_slowly_then_hang
    with pytest.raises(LockLost):
        async with client.lock("l", ttl=TTL_S):
            await asyncio.sleep(100)
    assert store.times("renew")[:2] == [3, 6]
    assert now() == 3 + TTL_S


async def test_lease_is_renewed_before_the_block_starts_after_a_long_wait(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.acquire_delay_s = 60
    async with client.lock("l", ttl=TTL_S) as lock:
        assert store.times("renew") == [60]
        assert lock.is_held
        await asyncio.sleep(3.5)
    assert store.times("renew") == [60, 63]


async def test_block_does_not_start_if_the_grant_was_lost_during_the_wait(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.acquire_delay_s = 60
    store.on_renew = raise_lock_lost
    lock = client.lock("l", ttl=TTL_S)
    with pytest.raises(LockLost):
        async with lock:
            pytest.fail("the block ran without the lock")
    assert not lock.is_held
    assert store.times("release") == []


async def test_waiter_confirms_its_grant_after_an_outage_or_releases_it_when_the_wait_ends(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.acquire_delay_s = 60
    store.on_renew = raise_unavailable
    with pytest.raises(Unavailable):
        await client.lock("l", ttl=TTL_S, wait=70).acquire()
    assert store.times("release") == [pytest.approx(70, abs=0.5)]
    asyncio.get_running_loop().call_later(100, setattr, store, "on_renew", None)
    async with client.election("l", ttl=TTL_S) as election:
        assert election.is_leader
        assert (len(store.times("acquire")), len(store.times("release"))) == (2, 1)


async def test_standby_waits_again_if_its_grant_expired_unused(store: FakeLockStore, client: AsyncClient) -> None:
    store.acquire_delay_s = 86_400
    store.on_renew = raise_lock_lost
    asyncio.get_running_loop().call_later(99.5 * 86_400, setattr, store, "on_renew", None)
    async with client.election("e", ttl=TTL_S):
        assert now() == 100 * 86_400


async def test_failed_renewal_is_retried_until_the_lease_expires(store: FakeLockStore, client: AsyncClient) -> None:
    store.on_renew = raise_unavailable
    lock = client.lock("l", ttl=TTL_S)
    await lock.acquire()
    await asyncio.sleep(6)
    store.on_renew = None
    await asyncio.sleep(TTL_S)
    assert lock.is_held, "a retry must have renewed the lease in time"
    store.on_renew = raise_unavailable
    await asyncio.sleep(2 * TTL_S)
    assert not lock.is_held
    with pytest.raises(LockLost, match="expired before it could be renewed"):
        await lock.release()
    assert len(store.times("release")) == 1, "the store may still count the lease as running"


async def test_lock_is_lost_at_the_end_of_the_lease_if_a_renewal_hangs(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.on_renew = hang
    with pytest.raises(LockLost):
        async with client.lock("l", ttl=TTL_S):
            await asyncio.sleep(100)
    assert now() == TTL_S


async def test_manual_renewal_loses_the_lock_only_if_the_store_reports_it_lost(
    store: FakeLockStore, client: AsyncClient
) -> None:
    lock = client.lock("l", ttl=TTL_S)
    await lock.acquire()
    store.on_renew = raise_unavailable
    with pytest.raises(Unavailable):
        await lock.renew()
    assert lock.is_held
    store.on_renew = raise_lock_lost
    with pytest.raises(LockLost, match="Another client holds the lock"):
        await lock.renew()
    assert not lock.is_held


async def test_fenced_call_with_a_lost_lock_is_not_sent(store: FakeLockStore, client: AsyncClient) -> None:
    lock = client.lock("l", ttl=TTL_S)
    with pytest.raises(LockLost):
        await client.put("k", "v", fence=lock)
    await lock.acquire()
    await client.put("k", "v", fence=lock)
    store.on_renew = raise_lock_lost
    await asyncio.sleep(4)
    with pytest.raises(LockLost):
        await client.put("k", "v", fence=lock)
    assert [operation for operation, _ in store.calls if operation.startswith("put")] == ["put under 7"]


# -- the `async with` block ----------------------------------------------------------------------------------------


async def test_block_is_cancelled_when_the_lock_is_lost(store: FakeLockStore, client: AsyncClient) -> None:
    store.on_renew = raise_lock_lost
    ended: list[float] = []

    async def work() -> None:
        async with client.lock("l", ttl=TTL_S):
            try:
                await asyncio.sleep(100)
            finally:
                ended.append(now())

    with pytest.raises(LockLost, match="Another client holds the lock"):
        await work()
    assert ended == [3]
    assert store.times("release") == []
    await asyncio.sleep(0)
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0, "the code after the block must not be cancelled"


async def test_external_cancellation_propagates_and_releases_the_lock(
    store: FakeLockStore, client: AsyncClient
) -> None:
    entered = asyncio.Event()

    async def work() -> None:
        async with client.lock("l", ttl=TTL_S):
            entered.set()
            await asyncio.sleep(100)

    task = asyncio.ensure_future(work())
    await entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert store.times("release") == [0], "the lock must still be released"


async def test_external_cancellation_takes_precedence_over_a_lost_lock(
    store: FakeLockStore, client: AsyncClient
) -> None:
    async def refuse_and_cancel() -> None:
        task.cancel()
        raise LockLost("Another client holds the lock.")

    async def work() -> None:
        async with client.lock("l", ttl=TTL_S):
            await asyncio.sleep(100)

    store.on_renew = refuse_and_cancel
    task = asyncio.ensure_future(work())
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_asyncio_timeouts_work_around_and_inside_the_block(store: FakeLockStore, client: AsyncClient) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1), client.lock("l", ttl=TTL_S):
            await asyncio.sleep(100)
    async with client.lock("l", ttl=TTL_S):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await asyncio.sleep(100)
    store.on_renew = raise_lock_lost
    with pytest.raises(LockLost):
        async with asyncio.timeout(50), client.lock("l", ttl=TTL_S), asyncio.timeout(40):
            await asyncio.sleep(100)


async def test_losing_two_nested_locks_at_once_leaves_no_pending_cancellation(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.on_renew = raise_lock_lost
    with pytest.raises(LockLost):
        async with client.lock("outer", ttl=TTL_S), client.lock("inner", ttl=TTL_S):
            await asyncio.sleep(100)
    await asyncio.sleep(1)
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


async def test_task_group_in_the_block_is_cancelled_when_the_lock_is_lost(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.on_renew = raise_lock_lost
    ended: list[int] = []

    async def worker(number: int) -> None:
        try:
            await asyncio.sleep(100)
        finally:
            ended.append(number)

    async def work() -> None:
        async with client.lock("l", ttl=TTL_S), asyncio.TaskGroup() as group:
            group.create_task(worker(1))
            group.create_task(worker(2))

    with pytest.raises(LockLost):
        await work()
    assert sorted(ended) == [1, 2]


async def test_block_that_ends_as_the_lock_is_lost_leaves_no_pending_cancellation(
    store: FakeLockStore, client: AsyncClient
) -> None:
    is_lost = asyncio.get_running_loop().create_future()

    async def refuse() -> None:
        is_lost.set_result(None)  # The block resumes in the event loop iteration in which it is cancelled.
        raise LockLost("Another client holds the lock.")

    store.on_renew = refuse
    with pytest.raises(LockLost):
        async with client.lock("l", ttl=TTL_S):
            await is_lost
    await asyncio.sleep(1)


async def test_block_that_suppresses_its_cancellation_still_raises_lock_lost(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.on_renew = raise_lock_lost

    async def work() -> None:
        async with client.lock("l", ttl=TTL_S):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(100)

    with pytest.raises(LockLost):
        await work()
    await asyncio.sleep(1)


async def test_exception_of_the_block_propagates_with_a_note_if_the_lock_was_lost(
    store: FakeLockStore, client: AsyncClient
) -> None:
    async def work() -> None:
        async with client.lock("l", ttl=TTL_S):
            try:
                await asyncio.sleep(100)
            finally:
                raise ValueError("mine")

    store.on_renew = raise_lock_lost
    with pytest.raises(ValueError, match="mine") as caught:
        await work()
    assert "no longer held" in caught.value.__notes__[0]
    store.on_renew = None
    with pytest.raises(ValueError, match="mine") as caught:
        async with client.lock("l", ttl=TTL_S):
            raise ValueError("mine")
    assert store.times("release") == [3]
    assert not hasattr(caught.value, "__notes__")


async def test_lock_is_lost_if_the_process_was_suspended_for_longer_than_the_lease(store: FakeLockStore) -> None:
    suspended_s = 0.0
    client = AsyncClient(store, clock=lambda: now() + suspended_s)  # type: ignore[arg-type]

    async def work() -> None:
        nonlocal suspended_s
        async with client.lock("l", ttl=TTL_S) as lock:
            suspended_s = 2 * TTL_S  # Simulate a process that was suspended and has resumed.
            assert not lock.is_held
            with pytest.raises(LockLost):
                await client.put("k", "v", fence=lock)

    with pytest.raises(LockLost):
        await work()
    assert store.times("renew") == []


@pytest.mark.parametrize("error", [OutcomeUnknown("lost"), Unavailable("not now"), kvstore.NoNodeReachable("nobody")])
async def test_temporary_release_error_is_logged_by_the_block_and_raised_by_release(
    store: FakeLockStore, client: AsyncClient, error: KvstoreError, caplog: pytest.LogCaptureFixture
) -> None:
    store.release_error = error
    async with client.lock("l", ttl=TTL_S):
        pass
    assert "becomes free when its lease expires" in caplog.text
    lock = client.lock("l", ttl=TTL_S)
    await lock.acquire()
    with pytest.raises(type(error)):
        await lock.release()


async def test_block_raises_lock_lost_if_the_release_finds_the_lock_lost(
    store: FakeLockStore, client: AsyncClient
) -> None:
    store.release_error = LockLost("Another client holds the lock.")
    with pytest.raises(LockLost):
        async with client.lock("l", ttl=TTL_S):
            pass


async def test_lock_object_is_reusable_but_not_reentrant(store: FakeLockStore, client: AsyncClient) -> None:
    lock = client.lock("l", ttl=TTL_S)
    with pytest.raises(RuntimeError, match="not held"):
        await lock.release()
    for _ in range(2):
        async with lock:
            with pytest.raises(RuntimeError, match="already"):
                await lock.acquire()
    assert len(store.times("release")) == 2


async def test_lock_may_be_released_inside_its_block(store: FakeLockStore, client: AsyncClient) -> None:
    async with client.lock("l", ttl=TTL_S) as lock:
        await lock.release()
    assert len(store.times("release")) == 1


async def test_closed_client_stops_renewing(store: FakeLockStore, client: AsyncClient) -> None:
    lock = client.lock("l", ttl=TTL_S)
    await lock.acquire()
    await client.close()
    await asyncio.sleep(TTL_S)
    assert not lock.is_held
    assert store.times("renew") == []
    with pytest.raises(RuntimeError, match="closed"):
        await client.lock_info("l")


async def test_election_uses_the_lock_of_the_same_name(store: FakeLockStore, client: AsyncClient) -> None:
    election = client.election("e", candidate="c1", ttl=TTL_S)
    assert (election.candidate, election.is_leader) == ("c1", False)
    async with election:
        assert (election.term, election.is_leader, election.fenced) == (7, True, kvstore.Fence("e", 7))
    await election.campaign()
    await election.resign()
    assert await election.leader() == kvstore.Leader("e", "somebody", 9)
