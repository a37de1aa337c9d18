"""The lock manager's state for one lock: its queue of waiters, and the task that grants the lock to them.

A *step* is an acquire, a release or a lease expiry. The steps of one lock run one at a time, in the order in which they
were submitted. See manager.py for an overview.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.locks.wait_queue import LockWaitQueue
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.outcomes import LockBusy, LockGranted, LockNotHeld, LockQueued, LockReleased
from kvstore.cluster.model.locks.register import Register, RegisterError
from kvstore.cluster.model.locks.state import GrantId, LockGrant, LockRequest, LockState
from kvstore.cluster.protocol.messages.locks import LockAcquire, LockStep, LockStepOutcome, WaiterEntry
from kvstore.cluster.runtime.tasks import set_result_once

CHANGE_TIMEOUT_S = 5.0
"""The timeout for a write to a lock's stored state when no client sets a deadline, such as when a lease expires."""
RECHECK_S = 2.0
"""How often a lock with waiters is rechecked, in case it was released through another node without this node knowing.
"""
RETRY_DELAY_S = 0.2
"""The delay before a failed write to a lock's stored state is retried, for example when there is no quorum."""
SLEEP_S_MIN = 0.005
"""The shortest sleep of a lock's background task, which prevents a busy loop just as a lease is about to expire."""

Step = Callable[[], Coroutine[Any, Any, None]]
log = structlog.get_logger()


class LockManagerCallbacks(Protocol):
    """The methods that a ManagedLock calls on its lock manager. LockManager in manager.py implements them."""

    async def wait_for_takeover(self, key: bytes) -> None:
        """Wait until a new lock manager has learned which clients already wait for locks in the key's partition."""

    async def confirm(self, waiting: WaiterEntry) -> bool | None:
        """Return whether a queued client still wants the lock, or None if the client's node does not reply."""

    def offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        """Tell the node that a waiting client is connected to that the client has been granted the lock."""

    def on_released(self, key: bytes, state: LockState | None) -> None:
        """React to the release of a lock. `state` is the lock's state after the release."""

    def unresponsive_nodes(self) -> frozenset[int]:
        """Return the ids of the unresponsive nodes.

        Clients that wait for a lock through these nodes are skipped for now.
        """

    def schedule_expiry(self, key: bytes) -> None:
        """Schedule a check for the time at which the lock's next lease expires."""

    def on_idle(self, key: bytes) -> None:
        """Note that a lock has no waiting clients and no queued operations, so that it can be closed."""


class ManagedLock:
    """Holds the queue of waiters for one lock that is in use, and runs the operations on that lock one at a time."""

    def __init__(
        self, services: NodeServices, lock: RegisterLock, leases: LeaseTracker, manager: LockManagerCallbacks
    ) -> None:
        self._lock = lock
        self._leases = leases
        self._manager = manager
        self._clock = services.context.clock
        self._tasks = services.tasks
        self.queue = LockWaitQueue()
        self._steps: deque[Step] = deque()
        self._needs_recheck = True
        """True if the lock's stored state must be read again, even if the lock was held when it was last read."""
        self._observed_s = self._clock.monotonic_s()
        self._loop = asyncio.get_running_loop()
        self._wake: asyncio.Future[None] = self._loop.create_future()
        """Is done once something has happened that the lock's task must look at. It costs less than an Event."""
        self._task: asyncio.Task[None] | None = None
        self.is_idle = True

    # -- operations -------- -----------------------------------------------------------------------------------

    def add(self, waiting: WaiterEntry) -> int:
        """Add a waiting client to the lock's queue, and return its ticket, which fixes its place in the queue."""
        ticket = self.queue.add(waiting, self._clock.monotonic_s(), self._clock.wall_ms())
        self._ensure_running()
        return ticket

    def request_recheck(self) -> None:
        """Read the lock's stored state again soon, because another node saw that the lock can take another holder."""
        self._needs_recheck = True
        set_result_once(self._wake, None)

    def submit(self, step: Step) -> None:
        """Queue an acquire, a release or a lease expiry, to run after those that were queued earlier for this lock."""
        self._steps.append(step)
        self._ensure_running()

    async def acquire(
        self, waiting: WaiterEntry, waits: bool, timeout_s: float, via: Register | None = None
    ) -> LockStepOutcome:
        """Grant the lock if it is free and no other client is ahead in its queue.

        Otherwise queue the request if `waits` is true, or else return LockBusy. Call this method only through submit(),
        which runs the operations of a lock one at a time. Raises RegisterError if the lock's state cannot be written.
        """
        # A new manager collects the waiters of all nodes first, so a request can find itself in the queue.
        first = self.queue.first(self._clock.monotonic_s(), self._manager.unresponsive_nodes()) if self.queue else None
        if first is None or (first.node_id, first.number) == (waiting.node_id, waiting.number):
            grant = await self._lock.acquire(waiting.request, timeout_s, via)
            self._on_state_observed()
            if grant is not None:
                self.queue.remove(waiting.node_id, waiting.number)
                return granted_outcome(grant, waiting.request)
        return LockQueued(self.add(waiting)) if waits else self._busy(waiting.request)

    async def renew(self, token: bytes, timeout_s: float, via: Register | None = None) -> LockStepOutcome:
        """Renew the lease of the holder with the lock token `token`.

        A renewal is not queued with submit(), because the lease could expire while it waits behind the lock's other
        work. Raises RegisterError if the lock's state cannot be written.
        """
        grant = await self._lock.renew(token, timeout_s, via)
        self._on_state_observed()
        permits = self._lock.state.permits if self._lock.state is not None else 1
        return LockNotHeld() if grant is None else LockGranted(grant.owner, grant.fence, grant.ttl_ms, permits)

    async def release(
        self, token: bytes, timeout_s: float, only: GrantId | None = None, via: Register | None = None
    ) -> LockStepOutcome:
        """Release the lock that the lock token `token` holds, and pass it to the next waiter in the same write.

        If `only` is given, release only the acquisition that it identifies, and only if that lease has not been renewed
        since. Call this method only through submit(). Raises RegisterError if the lock's state cannot be written.
        """
        next_waiter = await self._next_confirmed() if self.queue else None
        request = None if next_waiter is None else next_waiter.request
        try:
            released, grant = await self._lock.release_to_next(token, request, timeout_s, only, via)
        except RegisterError:
            self._needs_recheck = True
            raise
        self._on_state_observed()
        self._manager.on_released(self._lock.key, self._lock.state)
        if next_waiter is not None and grant is not None:
            self._offer(next_waiter, grant)
        return LockNotHeld() if released is None else LockReleased(released.fence)

    async def expire(self) -> None:
        """Remove the holders with expired leases from the lock's stored state, so that all nodes see the lock as free.

        Call this method only through submit(), which runs the operations of a lock one at a time.
        """
        try:
            await self._lock.expire(CHANGE_TIMEOUT_S)
        except RegisterError as error:
            log.info("could not remove an expired lock lease; will retry", reason=str(error))
        self._on_state_observed()

    async def release_undelivered(self, grant: LockGrant) -> None:
        """Release a lock whose grant cannot be delivered to the client that requested it.

        Retry until the release succeeds or the lease expires. If the lease has been renewed in the meantime, the lock
        is kept, because another node that acts as the lock manager may have delivered the grant. Call this method only
        through submit().
        """
        try:
            await self.release(grant.token, CHANGE_TIMEOUT_S, grant.identity)
        except RegisterError:
            if not self._leases.expired_grants(self._lock.key):
                await asyncio.sleep(RETRY_DELAY_S)
                self.submit(partial(self.release_undelivered, grant))

    # -- the lock's task ---------------------------------------------------------------------------------------

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None  # The traceback of the cancelled task would form a reference cycle.

    def _ensure_running(self) -> None:
        self.is_idle = False
        set_result_once(self._wake, None)
        self._task = self._tasks.keep_running(self._task, self._run, "manage a lock")

    async def _run(self) -> None:
        while True:
            await self._run_until_idle()
            self._wake = self._loop.create_future()
            await self._wake

    async def _run_until_idle(self) -> None:
        try:
            while self._steps or self.queue:
                await self._manager.wait_for_takeover(self._lock.key)
                if self._steps:
                    await self._steps.popleft()()
                    continue
                self._wake = self._loop.create_future()
                if not self._may_be_available() or not await self._grant_next():
                    await self._wait_for_work()
        finally:
            self.is_idle = True
            self._lock.state = None  # Nothing rechecks an idle lock, which another node may change.
            self._needs_recheck = True
            self._manager.on_idle(self._lock.key)

    def _may_be_available(self) -> bool:
        """Return True if the lock may be free: it can take another holder, a lease expired, or its state is unknown."""
        state = self._lock.state
        if state is None or self._needs_recheck or self._leases.expired_grants(self._lock.key):
            return True
        first = self.queue.first(self._clock.monotonic_s(), self._manager.unresponsive_nodes())
        if first is not None and state.grants and first.request.permits != state.permits:
            return False  # A waiter with another number of permits cannot take a free one until all holders are gone.
        return len(state.grants) < state.permits

    async def _grant_next(self) -> bool:
        """Try to grant the lock to the first waiter that is still connected.

        Return False if the caller should wait before it tries again, because the lock is busy or all waiters are on
        unresponsive nodes.
        """
        waiting = await self._next_confirmed()
        if waiting is None:
            return not self.queue
        self._needs_recheck = False
        try:
            grant = await self._lock.acquire(waiting.request, CHANGE_TIMEOUT_S)
        except RegisterError as error:
            log.info("could not grant a lock to the next waiter; will retry", reason=str(error))
            self._needs_recheck = True
            await asyncio.sleep(RETRY_DELAY_S)
            return True
        self._on_state_observed()
        if grant is not None:
            self._offer(waiting, grant)
        return grant is not None

    async def _next_confirmed(self) -> WaiterEntry | None:
        """Return the first queued client whose node confirms that it still wants the lock, or None if there is none."""
        while (waiting := self.queue.first(self._clock.monotonic_s(), self._manager.unresponsive_nodes())) is not None:
            is_waiting = await self._manager.confirm(waiting)
            if is_waiting:
                return waiting
            if is_waiting is False:
                self.queue.remove(waiting.node_id, waiting.number)
        return None

    async def _wait_for_work(self) -> None:
        """Sleep until a request for the lock arrives, a lease expires, or it is time to read the lock's state again."""
        expiry_s = self._leases.next_expiry_s(self._lock.key)
        recheck_s = self._observed_s + RECHECK_S - self._clock.monotonic_s()  # Wake-ups do not delay a recheck.
        if recheck_s <= 0:
            self._needs_recheck = True
            self._observed_s = self._clock.monotonic_s()
        longest_s = recheck_s if expiry_s is None else min(expiry_s, recheck_s)
        if self._manager.unresponsive_nodes():
            longest_s = min(longest_s, RETRY_DELAY_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(longest_s, SLEEP_S_MIN)):
                await self._wake

    def _offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        self.queue.remove(waiting.node_id, waiting.number)
        self._manager.offer(waiting, grant)

    def _on_state_observed(self) -> None:
        self._observed_s = self._clock.monotonic_s()
        self._manager.schedule_expiry(self._lock.key)
        set_result_once(self._wake, None)

    def _busy(self, request: LockRequest) -> LockBusy:
        state = self._lock.state
        if state is None or state.is_free:  # No holder is known, but earlier waiters come first.
            first = self.queue.first(self._clock.monotonic_s(), ())
            return LockBusy(first.request.owner if first is not None else "", 0.0, request.permits)
        return LockBusy(state.grants[0].owner, self._leases.next_expiry_s(self._lock.key) or 0.0, state.permits)


def outcome_of_change(request: LockAcquire | LockStep, before: LockState, after: LockState) -> LockStepOutcome | None:
    """Return the outcome of a request whose step has changed the lock in this way, or None unless it is a success."""
    if isinstance(request, LockAcquire):
        grant = after.grant_for_token(request.waiting.request.token)
        return None if grant is None else granted_outcome(grant, request.waiting.request)
    grant = after.grant_for_token(request.token)
    if not request.is_release:
        return None if grant is None else LockGranted(grant.owner, grant.fence, grant.ttl_ms, after.permits)
    released = before.grant_for_token(request.token)
    return LockReleased(released.fence) if released is not None and grant is None else None


def granted_outcome(grant: LockGrant, request: LockRequest) -> LockGranted:
    """Return the LockGranted outcome that reports `grant` to the client that sent `request`."""
    return LockGranted(grant.owner, grant.fence, grant.ttl_ms, request.permits)
