"""Renews the lease of a held lock in the background, and detects when the lease has expired.

The holder counts its lease on its own monotonic clock, starting before it sends the request that obtains or renews the
lease. A node or client that may take the lock over starts counting only after it has seen the new lease. The holder's
count therefore ends first, whatever the wall clocks say and however long messages take (see
cluster/model/locks/lease_tracker.py).

The holder cannot detect a machine that sleeps with its clock stopped, or a pause between checking the clock and acting.
The fencing token protects against those cases.
"""

import asyncio
import logging
from collections.abc import Callable

from kvstore.backends.store import Store
from kvstore.errors import KvstoreError, LockLost, NotAllowed
from kvstore.process.forks import this_process
from kvstore.process.redaction import redact_key, redact_message, redact_traceback
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import call_on_loop, start_background_task, wait_until_ended
from kvstore.values import LockLease

RENEW_AFTER = 1 / 3
"""The fraction of the lease after which it is renewed. This leaves two thirds of the lease for retries."""
RETRY_AFTER = 1 / 20
"""The fraction of the lease to wait before a failed renewal is retried."""

Clock = Callable[[], float]
"""A function that returns a time in seconds that never decreases, such as time.monotonic."""

log = logging.getLogger("kvstore.client")


class LeaseRenewer:
    """Tracks when one lease expires, and renews it in the background between start() and stop()."""

    def __init__(
        self, store: Store, lease: LockLease, sent_s: float, on_lost: Callable[[], None], clock: Clock
    ) -> None:
        """Track a lease whose request was sent at the time `sent_s`. The renewal task calls `on_lost` at most once."""
        self.lease = lease
        self._store = store
        self._clock = clock
        self._on_lost = on_lost
        self._since_s = sent_s
        self._lost_because = ""
        self._store_message = ""
        self._permission_error: NotAllowed | None = None
        self._loop = asyncio.get_running_loop()
        self._timer: timers.Timer | None = None
        self._task: asyncio.Task[None] | None = None
        self._process = this_process()
        self._is_stopped = False
        self.is_refused = False
        """Whether the store has refused a renewal, so that a release would be pointless."""
        self.has_ended = asyncio.Event()
        """Set when the renewals have ended, because the lock was lost or stop() was called."""

    @property
    def is_inherited(self) -> bool:
        """True in a forked child process, which must leave renewing and releasing the lock to its parent."""
        return not self._process.is_current()

    @property
    def is_held(self) -> bool:
        """True if the lease has certainly not expired. In a forked child, the parent may have released it."""
        return not self._lost_because and self.left_s > 0 and not self.is_inherited

    @property
    def left_s(self) -> float:
        """The seconds until the lease expires unless it is renewed. Negative once it has expired."""
        return self._since_s + self.lease.ttl - self._clock()

    @property
    def due_in_s(self) -> float:
        """The seconds until the next renewal is due. Negative if it is overdue."""
        return self._since_s + self.lease.ttl * RENEW_AFTER - self._clock()

    def lost_error(self) -> LockLost:
        """Return the error that explains why the lock was lost."""
        if self.is_inherited:
            return LockLost(
                f"Lock not held: {self.lease.name!r} was acquired before this process was forked, and stays with the "
                "parent process. Acquire the lock in this process, or pass it the parent's `lock.fenced`.",
                fence=self.lease.fence,
            )
        reason = self._lost_because or "its lease expired before it was renewed"
        detail = (
            f"Lock lost: {self.lease.name!r} is no longer held, because {reason}. Another client may hold it now. "
            f"Stop the work that the lock protects.{self._store_message}"
        )
        lost = LockLost(detail, fence=self.lease.fence)
        lost.__cause__ = self._permission_error
        return lost

    async def renew(self) -> None:
        """Renew the lease once. Raise LockLost, or another KvstoreError that leaves the current lease valid."""
        sent_s = self._clock()
        left_s = self.left_s
        if not self.is_held:
            raise self.lost_error()
        try:
            async with timers.timeout(left_s):
                await self._store.renew(self.lease.name, self.lease.token, timeout_s=min(left_s, self._store.timeout_s))
        except LockLost as error:
            self._lost_because = "its renewal was rejected"
            self._store_message = f" The store responded: {error.detail}"
            self.is_refused = True
            raise self.lost_error() from error
        except TimeoutError:
            raise self.lost_error() from None
        self._since_s = max(self._since_s, sent_s)

    def start(self) -> None:
        """Schedule the first renewal. Most locks are released before it is due, and never need a task."""
        self._timer = timers.call_later(self.due_in_s, self._start_task)

    def stop(self) -> None:
        """End the renewals at once, from any thread. After this call, on_lost is never called."""
        self._is_stopped = True
        if not self.is_inherited:
            call_on_loop(self._loop, self._cancel)

    async def stopped(self) -> None:
        """Wait until the renewal task that stop() cancelled has ended."""
        await wait_until_ended(self._task)

    def _start_task(self) -> None:
        self._task = start_background_task(self._renew_until_lost(), "renew a lease")
        self._task.add_done_callback(lambda _: self.has_ended.set())

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self.has_ended.set()

    async def _renew_until_lost(self) -> None:
        while not self._is_stopped:
            pause_s = await self._try_renewal()
            if not self.is_held and not self._is_stopped:
                self._lost_because = self._lost_because or "its lease expired before it could be renewed"
                log.warning(
                    "the lock %s is lost: %s.%s",
                    redact_key(self.lease.name),
                    self._lost_because,
                    redact_message(self._store_message),
                )
                self._on_lost()
                return
            await timers.sleep(pause_s)

    async def _try_renewal(self) -> float:
        """Try once to renew the lease, and return the seconds until the next attempt."""
        try:
            await self.renew()
        except LockLost:
            return 0.0
        except NotAllowed as error:  # A retry would be denied too.
            self.is_refused = True
            self._permission_error = error
            self._lost_because = f"its renewal was refused ({error.detail.rstrip('.')})"
            return 0.0
        except KvstoreError as error:
            log.info(
                "could not renew the lock %s, and will retry: %s", redact_key(self.lease.name), redact_message(error)
            )
        except Exception as error:
            log.error("the lock %s could not be renewed\n%s", redact_key(self.lease.name), redact_traceback(error))
        else:
            return max(self.due_in_s, 0.0)
        return max(min(self.lease.ttl * RETRY_AFTER, self.left_s), 0.0)
