"""The lock manager's state for one lock: its queue of waiters, and the task that grants the lock to them.

A *step* is an acquire, a release or a lease expiry. The steps of one lock run one at a time, in the order in which they
were submitted. See manager.py for an overview.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

import structlog

from kvstore.cluster.locks.wait_queue import LockWaitQueue
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.outcomes import (
    LockBusy,
    LockGranted,
    LockNotHeld,
    LockQueued,
    LockReleased,
)
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.locks.state import GrantId, LockGrant, LockRequest, LockState
from kvstore.cluster.protocol.lock_messages import (
    LockStepOutcome,
    WaiterEntry,
)
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import Tasks

CHANGE_TIMEOUT_S = 5.0
"""The timeout for a change of a lock's register that has no client deadline, such as a lease expiry."""
RECHECK_S = 2.0
"""How often a lock with waiters is rechecked, in case it was released through another node without this node knowing.
"""
RETRY_DELAY_S = 0.2
"""The delay before a failed change of a lock's register is retried, for example when there is no quorum."""
SLEEP_S_MIN = 0.005
"""The shortest sleep of a lock's task, which prevents a busy loop around the moment at which a lease expires."""

Step = Callable[[], Coroutine[Any, Any, None]]
log = structlog.get_logger()


class LockManagerCallbacks(Protocol):
    """The methods that a ManagedLock calls on its lock manager. LockManager in manager.py implements them."""

    async def wait_for_takeover(self, key: bytes) -> None:
        """Wait until the lock manager has collected the existing waiters of the key's partition."""

    async def confirm(self, waiting: WaiterEntry) -> bool | None:
        """Return whether a waiter's client is still waiting, or None if its lock proxy does not reply."""

    def offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        """Send a grant to the lock proxy of the waiter that it was made for."""

    def on_released(self, key: bytes, state: LockState | None) -> None:
        """Handle a release that has left the lock in `state`."""

    def unresponsive_nodes(self) -> frozenset[int]:
        """Return the ids of the nodes whose waiters are currently skipped."""

    def schedule_expiry(self, key: bytes) -> None:
        """Schedule a check for the time at which the lock's next lease expires."""

    def on_idle(self, key: bytes) -> None:
        """Discard the ManagedLock of a lock that has no waiters and no queued steps."""


class ManagedLock:
    """Holds the queue of waiters for one lock that is in use, and runs the operations on that lock one at a time."""

    def __init__(
        self, lock: RegisterLock, leases: LeaseTracker, manager: LockManagerCallbacks, clock: Clock, tasks: Tasks
    ) -> None:
        self._lock = lock
        self._leases = leases
        self._manager = manager
        self._clock = clock
        self._tasks = tasks
        self.queue = LockWaitQueue()
        self._steps: deque[Step] = deque()
        self._needs_recheck = True
        """True if the register must be checked again, even if the lock was busy when it was last seen."""
        self._observed_s = clock.monotonic_s()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    # -- operations -------- -----------------------------------------------------------------------------------

    def add(self, waiting: WaiterEntry) -> int:
        """Add a waiter to the lock's queue, and return its queue ticket."""
        ticket = self.queue.add(waiting, self._clock.monotonic_s(), self._clock.wall_ms())
        self._ensure_running()
        return ticket

    def request_recheck(self) -> None:
        """Check the lock's register again soon, because another node has seen a free permit."""
        self._needs_recheck = True
        self._wake.set()

    def submit(self, step: Step) -> None:
        """Queue a step to run after all the steps that were submitted earlier for this lock."""
        self._steps.append(step)
        self._ensure_running()

    async def acquire(self, waiting: WaiterEntry, waits: bool, timeout_s: float) -> LockStepOutcome:
        """Grant the lock if it is free and has no waiters. Otherwise queue the request if `waits`, or return LockBusy.

        Must run as a submitted step. Raises RegisterError if the register cannot be changed.
        """
        if not self.queue:
            grant = await self._lock.acquire(waiting.request, timeout_s)
            self._on_state_observed()
            if grant is not None:
                return granted_outcome(grant, waiting.request)
        return LockQueued(self.add(waiting)) if waits else self._busy(waiting.request)

    async def renew(self, token: bytes, timeout_s: float) -> LockStepOutcome:
        """Renew the lease that belongs to `token`. Raises RegisterError if the register cannot be changed.

        A renewal is not submitted as a step, because a running lease must not wait behind the lock's other work.
        """
        grant = await self._lock.renew(token, timeout_s)
        self._on_state_observed()
        permits = self._lock.state.permits if self._lock.state is not None else 1
        return LockNotHeld() if grant is None else LockGranted(grant.owner, grant.fence, grant.ttl_ms, permits)

    async def release(self, token: bytes, timeout_s: float, only: GrantId | None = None) -> LockStepOutcome:
        """Release the grant that belongs to `token`, and grant the lock to the next waiter in the same change.

        If `only` is given, release only exactly that grant, and only if it has not been renewed since. Must run as a
        submitted step. Raises RegisterError if the register cannot be changed.
        """
        next_waiter = await self._next_confirmed() if self.queue else None
        request = None if next_waiter is None else next_waiter.request
        try:
            released, grant = await self._lock.release_to_next(token, request, timeout_s, only)
        except RegisterError:
            self._needs_recheck = True
            raise
        self._on_state_observed()
        self._manager.on_released(self._lock.key, self._lock.state)
        if next_waiter is not None and grant is not None:
            self._offer(next_waiter, grant)
        return LockNotHeld() if released is None else LockReleased(released.fence)

    async def expire(self) -> None:
        """Remove expired grants from the register, so that all nodes see the lock as free. Must run as a step."""
        try:
            await self._lock.expire(CHANGE_TIMEOUT_S)
        except RegisterError as error:
            log.info("could not remove an expired lock lease; will retry", reason=str(error))
        self._on_state_observed()

    async def release_undelivered(self, grant: LockGrant) -> None:
        """Release a grant that cannot be delivered to its client. Retry until that succeeds or the lease expires.

        A grant that has been renewed in the meantime is kept: another lock manager found it, and may have delivered it.
        Must run as a submitted step.
        """
        try:
            await self.release(grant.token, CHANGE_TIMEOUT_S, grant.identity)
        except RegisterError:
            if not self._leases.expired_grants(self._lock.key):
                await asyncio.sleep(RETRY_DELAY_S)
                self.submit(partial(self.release_undelivered, grant))

    # -- the lock's task ---------------------------------------------------------------------------------------

    def _ensure_running(self) -> None:
        self._wake.set()
        self._task = self._tasks.keep_running(self._task, self._run, "manage a lock")

    async def _run(self) -> None:
        try:
            while self._steps or self.queue:
                await self._manager.wait_for_takeover(self._lock.key)
                self._wake.clear()
                if self._steps:
                    await self._steps.popleft()()
                elif not self._may_be_available() or not await self._grant_next():
                    await self._wait_for_work()
        finally:
            self._manager.on_idle(self._lock.key)

    def _may_be_available(self) -> bool:
        """Return True if an acquire may succeed: a permit is free, a lease has expired, or the state is unknown."""
        state = self._lock.state
        if state is None or self._needs_recheck or self._leases.expired_grants(self._lock.key):
            return True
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
        """Return the first waiter whose lock proxy confirms that it is still waiting, or None if there is none."""
        while (waiting := self.queue.first(self._clock.monotonic_s(), self._manager.unresponsive_nodes())) is not None:
            is_waiting = await self._manager.confirm(waiting)
            if is_waiting:
                return waiting
            if is_waiting is False:
                self.queue.remove(waiting.node_id, waiting.number)
        return None

    async def _wait_for_work(self) -> None:
        """Sleep until a request for the lock arrives, a lease expires, or the register is due for a recheck."""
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
                await self._wake.wait()

    def _offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        self.queue.remove(waiting.node_id, waiting.number)
        self._manager.offer(waiting, grant)

    def _on_state_observed(self) -> None:
        self._observed_s = self._clock.monotonic_s()
        self._manager.schedule_expiry(self._lock.key)
        self._wake.set()

    def _busy(self, request: LockRequest) -> LockBusy:
        state = self._lock.state
        if state is None or state.is_free:  # No holder is known, but earlier waiters come first.
            first = self.queue.first(self._clock.monotonic_s(), ())
            return LockBusy(first.request.owner if first is not None else "", 0.0, request.permits)
        return LockBusy(state.grants[0].owner, self._leases.next_expiry_s(self._lock.key) or 0.0, state.permits)


def granted_outcome(grant: LockGrant, request: LockRequest) -> LockGranted:
    """Return the LockGranted outcome that reports `grant` to the client that sent `request`."""
    return LockGranted(grant.owner, grant.fence, grant.ttl_ms, request.permits)
