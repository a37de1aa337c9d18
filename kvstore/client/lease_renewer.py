"""Renew the lease of one grant in the background, and know when it has expired.

A holder counts its lease from before it sent the request that obtained or renewed it, by its own monotonic clock.
Whoever may take the lock over counts from after it saw the grant. So the holder's count ends first, whatever the wall
clocks say and however long messages take: see cluster/model/locks/lease_tracker.py. The holder cannot detect a machine
that
sleeps with its clock stopped, or a pause between checking the clock and acting. The fence protects against those.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable

from kvstore.backends.store import Store
from kvstore.errors import KvstoreError, LockLost, NotAllowed
from kvstore.values import LockLease

RENEW_AFTER = 1 / 3
"""The share of the lease after which it is renewed. Two attempts may fail, and the third is still in time."""
RETRY_AFTER = 1 / 20
"""The share of the lease after which a failed renewal is retried."""

Clock = Callable[[], float]
"""Seconds that never go back, such as time.monotonic."""

log = logging.getLogger("kvstore.client")


class LeaseRenewer:
    """Keeps one lease: knows when it is over, and renews it from when start() is called until stop()."""

    def __init__(
        self, store: Store, lease: LockLease, sent_s: float, on_lost: Callable[[], None], clock: Clock = time.monotonic
    ) -> None:
        """sent_s is when the request for the lease was sent. The renewal task calls on_lost at most once."""
        self.lease = lease
        self._store = store
        self._clock = clock
        self._on_lost = on_lost
        self._since_s = sent_s
        self._lost_because = ""
        self._permission_error: NotAllowed | None = None
        self._task: asyncio.Task[None] | None = None
        self._pid = os.getpid()
        self.is_refused = False
        """Whether the store has refused a renewal, so that a release would be pointless."""
        self.has_ended = asyncio.Event()
        """Set when the renewals have ended, because the lock was lost or stop() was called."""

    @property
    def is_inherited(self) -> bool:
        """Whether a parent process holds it, renews it and gives it back; we know its fence."""
        return self._pid != os.getpid()

    @property
    def is_held(self) -> bool:
        """Whether the lease surely is not over."""
        return not self._lost_because and self.left_s > 0

    @property
    def left_s(self) -> float:
        """The seconds until the lease expires unless it is renewed. Negative once it has expired."""
        return self._since_s + self.lease.ttl - self._clock()

    @property
    def due_in_s(self) -> float:
        """The seconds until the next renewal is due. Negative if it is overdue."""
        return self._since_s + self.lease.ttl * RENEW_AFTER - self._clock()

    def lost_error(self) -> LockLost:
        """Return the error that tells the former holder why the lock was lost."""
        reason = self._lost_because or "its lease is over, and it was not renewed in time"
        detail = f"The lock {self.lease.name!r} is no longer held: {reason}. Others may hold it; stop what it guards."
        lost = LockLost(detail, fence=self.lease.fence)
        lost.__cause__ = self._permission_error
        return lost

    async def renew(self) -> None:
        """Renew the lease. Raises LockLost, or an error of the store, after which the old lease still counts."""
        sent_s = self._clock()
        left_s = self.left_s
        if not self.is_held:
            raise self.lost_error()
        try:
            async with asyncio.timeout(left_s):
                await self._store.renew(self.lease.name, self.lease.token, timeout_s=min(left_s, self._store.timeout_s))
        except LockLost as error:
            self._lost_because = error.detail.rstrip(".")
            self.is_refused = True
            raise self.lost_error() from error
        except TimeoutError:
            raise self.lost_error() from None
        self._since_s = max(self._since_s, sent_s)

    def start(self) -> None:
        """Renews in the background."""
        work = self._renew_until_lost()
        self._task = asyncio.get_running_loop().create_task(work, name=f"lease of {self.lease.name}")

    def stop(self) -> None:
        """End the renewals at once. After this call, on_lost is never called."""
        self._on_lost = lambda: None
        if (task := self._running_task()) is not None:
            task.cancel()
            self.has_ended.set()

    async def stopped(self) -> None:
        """Wait for the task that stop() has cancelled."""
        if (task := self._running_task()) is not None:
            await asyncio.wait([task])

    def _running_task(self) -> asyncio.Task[None] | None:
        """Return the renewal task. The task of another event loop has ended with that loop."""
        task = self._task
        is_ours = task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop()
        return task if is_ours else None

    async def _renew_until_lost(self) -> None:
        pause_s = self.due_in_s
        while True:
            await asyncio.sleep(pause_s)
            pause_s = await self._try_renewal()
            if not self.is_held:
                self._lost_because = self._lost_because or "its lease is over, and it could not be renewed in time"
                log.warning("the lock %r is lost: %s", self.lease.name, self._lost_because)
                self.has_ended.set()
                self._on_lost()
                return

    async def _try_renewal(self) -> float:
        """Tries once; returns the seconds until the next time."""
        try:
            await self.renew()
        except LockLost:
            return 0.0
        except NotAllowed as error:  # asking again won't help
            self.is_refused = True
            self._permission_error = error
            self._lost_because = f"its renewal was refused ({error.detail.rstrip('.')})"
            return 0.0
        except KvstoreError as error:
            log.info("the lock %r was not renewed and is tried again: %s", self.lease.name, error)
        except Exception:
            log.exception("the lock %r could not be renewed", self.lease.name)
        else:
            return max(self.due_in_s, 0.0)
        return max(min(self.lease.ttl * RETRY_AFTER, self.left_s), 0.0)
