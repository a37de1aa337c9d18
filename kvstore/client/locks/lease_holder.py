"""Acquires, renews and releases a lease through a backend. This is the logic behind all locks and elections.

If the lock is lost inside `async with`, the block's task is cancelled, and leaving the block raises LockLost. This
works like asyncio.timeout(), so a cancellation from outside is never confused with the loss of the lock.

A lock object represents one acquisition at a time, because `fence=lock` and release() could not tell which of several
acquisitions their caller means. The object refuses to acquire again while another thread or task may still rely on the
previous acquisition, even if its lease has expired.
"""

import asyncio
import inspect
import logging
import os
import socket
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Self

from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.backends.store import WAIT_S_MAX, Store, StoreOpener
from kvstore.client.client_loop import ClientLoop, Work
from kvstore.client.locks.lease_renewer import Clock, LeaseRenewer
from kvstore.errors import KvstoreError, LockLost
from kvstore.process.forks import Process, this_process
from kvstore.process.pickling import not_picklable, recreated
from kvstore.process.redaction import redact_key, redact_message
from kvstore.process.start_methods import is_fork_server, is_repeating_imports
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import wait_until_ended
from kvstore.values import Fence, LockLease
from kvstore.values.fences import issued_fence

DISCARD_TIMEOUT_S = 1.0
"""The timeout for releasing a lock that was acquired but cannot be used. It is short, as the lease expires anyway."""
RETRY_S = 0.2
"""The pause between attempts to renew a newly acquired lock while the store is unavailable."""


log = logging.getLogger("kvstore.client")


@dataclass(eq=False)
class Acquisition:
    """The state of one attempt to acquire and hold a lock, made by acquire() or by a `with` block."""

    caller: threading.Thread | asyncio.Task[Any] | None
    is_block: bool = False
    renewer: LeaseRenewer | None = None
    waiting: asyncio.Timeout | None = None
    """Set while the acquisition waits for the lock. Making this timeout expire ends the wait."""
    loop: asyncio.AbstractEventLoop | None = None
    wait_ended: asyncio.Event = field(default_factory=asyncio.Event)
    process: Process = field(default_factory=this_process)

    async def end_wait(self) -> None:
        """End the wait for the lock, if there is one, and return when the waiting call has cleaned up."""
        if self.waiting is not None and self.loop is asyncio.get_running_loop():
            if not self.waiting.expired():
                self.waiting.reschedule(0)
            await self.wait_ended.wait()

    def is_in_use_by_other_caller(self, other: Acquisition) -> bool:
        """Return True if the thread or task that acquired the lock still runs, and is not the caller of `other`."""
        caller = self.caller
        if caller is None or caller is other.caller or self.process is not other.process:
            return False
        return caller.is_alive() if isinstance(caller, threading.Thread) else not caller.done()


class AsyncLeaseHolder:
    """The base class of AsyncLock and AsyncElection: a context manager that acquires, renews and releases a lease.

    One object represents one acquisition of the lock at a time. The object can acquire the lock again after a release,
    or after the lock was lost.
    """

    _DEFAULT_WAIT_S = WAIT_S_MAX
    _IS_ELECTION = False

    def __init__(
        self,
        opened: StoreOpener,
        name: str,
        owner: str | None,
        *,
        ttl_s: float,
        wait_s: float | None,
        permits: int = 1,
        clock: Clock = monotonic,
        client_loop: ClientLoop | None = None,
        namespace: str = "",
    ) -> None:
        """Create an object that does not hold the lock yet.

        `opened` is a function that returns the client's open backend. `wait_s` is how long to wait for the lock. It may
        be infinite, 0 tries once, and None selects the class's default.
        """
        self.name = name
        """The name of the lock or the election."""
        self.owner = default_owner() if owner is None else owner
        """The name under which other clients see this lock holder, for example in `lock_info()`."""
        self._open_store = opened
        self._namespace = namespace
        self._client_loop = client_loop or ClientLoop()
        self._clock = clock
        self._ttl_s = ttl_s
        self._permits = permits
        self._wait_s = self._DEFAULT_WAIT_S if wait_s is None else wait_s
        self._current: Acquisition | None = None
        """The current lock acquisition, which is waiting, holds the lock, or has lost the lock without releasing it."""
        self._block: Acquisition | None = None
        """The lock acquisition of the `with` block that is currently running, if any."""
        self._releasing: asyncio.Task[None] | None = None
        """The background task that releases the lock. It is kept until a caller has seen its result."""
        self._body: asyncio.Task[object] | None = None
        self._is_cancelling = False
        self._cancelling_before = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return self._recreated_by(self._open_store)

    def _recreated_by(self, client_method: Callable[..., Any]) -> tuple[Any, ...]:
        """Pickle the settings of an object that holds nothing, so that another process can acquire it."""
        kind = "election" if self._IS_ELECTION else "lock"
        if (renewer := self._renewer) is not None and not renewer.is_inherited:
            raise not_picklable(
                f"the {kind} {self.name!r} while this process holds it",
                f"Pass `{kind}.fenced` for use as `fence=`, or pass a new object from {kind}() to acquire it there.",
            )
        options = {"candidate": self.owner} if self._IS_ELECTION else {"owner": self.owner, "permits": self._permits}
        return recreated(client_method, kind, self.name, ttl=self._ttl_s, wait=self._wait_s, **options)

    @property
    def is_held(self) -> bool:
        """True if this lock object holds the lock, and the lease has not expired according to the local clock."""
        renewer = self._renewer
        return renewer is not None and renewer.is_held

    @property
    def fenced(self) -> Fence:
        """The lock's name and fencing token as a `Fence`, which can be passed as `fence=` in any process.

        Raises:
            LockLost: This object does not hold the lock.
        """
        return issued_fence(self._namespace, self.name, self._require_held().lease.fence)

    @property
    def token(self) -> str:
        """The secret token with which the holder renews and releases the lock.

        It is not the fencing token.

        Raises:
            LockLost: This object does not hold the lock.
        """
        return self._require_held().lease.token

    def check(self) -> None:
        """Raise an error unless this lock object still holds the lock. `check()` sends no request to the store.

        Raises:
            LockLost: This object does not hold the lock.
        """
        self._require_held()

    async def renew(self) -> None:
        """Renew the lock's lease now.

        This is rarely needed, because the client renews the lease in the background.

        Raises:
            LockLost: This object does not hold the lock.
            KvstoreError: The renewal failed, for example because the store is unavailable. The lock then stays held
                until its current lease expires.
        """
        await self._require_held().renew()

    @inspect.markcoroutinefunction
    def take(self) -> Coroutine[Any, Any, None]:
        """Acquire the lock. `take()` implements `acquire()` and `campaign()`, and raises the same errors."""
        # This is not an `async def`, so that the recorded caller is the task that calls the method, even if another
        # task awaits the result, as in `asyncio.wait_for(lock.acquire(), 5)`.
        try:
            caller = asyncio.current_task()
        except RuntimeError:  # no loop runs yet, as in run_until_complete(lock.acquire())
            caller = None
        return self._acquire(Acquisition(caller))

    async def until_lost(self, margin_s: float = 0.0) -> None:
        """Wait until the lock is lost or released, or until its lease is about to expire because renewals are failing.

        Args:
            margin_s: Return when no more than this many seconds of the lease remain.

        Raises:
            LockLost: This lock object does not hold the lock when the method is called.
        """
        renewer = self._require_held()
        while renewer is self._renewer and renewer.is_held and renewer.left_s > margin_s:
            with suppress(TimeoutError):
                async with timers.timeout(renewer.left_s - margin_s):
                    await renewer.has_ended.wait()
                if renewer is self._renewer and renewer.is_held:  # the client was closed, and the lease is running out
                    await timers.sleep(renewer.left_s - margin_s)

    async def give_back(self) -> None:
        """Release the lock. `give_back()` implements `release()` and `resign()`, and raises the same errors.

        If `give_back()` is cancelled, the lock is still released in the background, and a second call waits for that
        release. In a forked child process `give_back()` releases nothing, because the lock belongs to the parent
        process.
        """
        if not self._client_loop.closes_without_waiting(self._give_back_soon):
            self._require_acquired()
            await self._release()

    async def abandon(self) -> None:
        """Stop waiting for the lock and stop renewing it, without releasing it.

        The client calls `abandon()` on its locks when the client is closed. If the lock is already being released,
        `abandon()` lets the release finish.
        """
        if self._current is not None:
            await self._current.end_wait()
        if (renewer := self._renewer) is not None:
            renewer.stop()
            await renewer.stopped()
        await self._wait_for_release()

    # -- acquiring --------------------------------------------------------------------------------------------------

    async def _acquire(self, acquisition: Acquisition) -> None:
        self._refuse_if_in_use(acquisition)
        self._refuse_in_repeated_import(acquisition)
        lost = self._renewer
        self._current = acquisition
        acquisition.loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(None) as acquisition.waiting:
                if lost is not None:
                    lost.stop()
                store = await self._open_store()
                await self._wait_for_release()
                if lost is not None and not lost.is_refused and not lost.is_inherited:
                    await self._discard_in_background(lost.lease)  # The store may still consider the old lease valid.
                acquisition.renewer = await self._wait_for_grant(store)
        except BaseException as error:
            if self._current is acquisition:
                self._current = None
            if isinstance(error, TimeoutError) and acquisition.waiting is not None and acquisition.waiting.expired():
                raise RuntimeError(f"The client is closed, which ended the wait for the lock {self.name!r}.") from None
            raise
        finally:
            acquisition.waiting = None
            acquisition.wait_ended.set()
        if acquisition.is_block:
            self._block = acquisition
        acquisition.renewer.start()

    def _refuse_if_in_use(self, new: Acquisition) -> None:
        current = self._current
        block = self._block
        if self.is_held:
            problem = "is held by this object already"
        elif current is not None and current.waiting is not None and current.process is new.process:
            problem = "is being acquired through this object already"
        elif block is not None and block.process is new.process and (new.is_block or block.caller is not new.caller):
            problem = "is in use by a `with` block of this object that has not ended"
        elif current is not None and current.is_in_use_by_other_caller(new):
            problem = "was lost by another thread or task, which has not released this object yet"
        else:
            return
        raise RuntimeError(
            f"Lock object already in use: the lock {self.name!r} {problem}. Create a separate lock object for each "
            "thread or task."
        )

    def _refuse_in_repeated_import(self, acquisition: Acquisition) -> None:
        """Refuse a lease that may outlast the import, because the process would wait for its parent or replace it."""
        thread = acquisition.caller if isinstance(acquisition.caller, threading.Thread) else threading.current_thread()
        may_outlast_import = self._IS_ELECTION or not acquisition.is_block
        if may_outlast_import and is_repeating_imports() and (is_fork_server() or thread is threading.main_thread()):
            place = "the fork server" if is_fork_server() else "a worker"
            raise RuntimeError(
                f"Cannot acquire {self.name!r} while {place} of multiprocessing imports this module again. Move the "
                'call under `if __name__ == "__main__":` or into a function. A lock that only guards the import may '
                "be held in a `with` block."
            )

    async def _wait_for_grant(self, store: Store) -> LeaseRenewer:
        """Wait until the lock is granted and most of its lease is known to remain."""
        end_s = self._clock() + self._wait_s
        wait_s = self._wait_s
        while True:
            sent_s = self._clock()
            lease = await store.acquire(
                self.name, owner=self.owner, ttl_s=self._ttl_s, wait_s=wait_s, permits=self._permits, timeout_s=None
            )
            renewer = LeaseRenewer(store, lease, sent_s, self._cancel_body, self._clock)
            if renewer.due_in_s > 0:
                return renewer
            try:
                return await self._confirm(store, lease, end_s)
            except LockLost:  # the grant expired before we could use it, for example while this process was paused
                if (wait_s := end_s - self._clock()) <= 0:
                    raise
            except BaseException:
                await self._discard_in_background(lease)
                raise

    async def _confirm(self, store: Store, lease: LockLease, end_s: float) -> LeaseRenewer:
        """Renew a lock that was granted after a wait, because the client cannot know how much of its lease remains."""
        while True:
            renewer = LeaseRenewer(store, lease, self._clock(), self._cancel_body, self._clock)
            try:
                await store.renew(self.name, lease.token, timeout_s=min(lease.ttl, store.timeout_s))
            except WRITE_OUTAGES:
                if self._clock() + RETRY_S >= end_s:
                    raise
                await timers.sleep(RETRY_S)
                continue
            if renewer.is_held:
                return renewer
            if self._clock() >= end_s:
                raise renewer.lost_error()

    async def _undo(self, acquisition: Acquisition) -> None:
        """Stop waiting for the lock, or release it, after the thread that made this acquisition was interrupted."""
        await acquisition.end_wait()
        with suppress(KvstoreError):
            if self._block is acquisition:
                await self._exit_block(acquisition)
            elif self._current is acquisition:
                await self._release()

    def _undo_soon(self, acquisition: Acquisition) -> None:
        self._client_loop.run_soon(partial(self._undo, acquisition))

    # -- releasing --------------------------------------------------------------------------------------------------

    def _require_acquired(self) -> None:
        if self._renewer is None and self._releasing is None:
            raise RuntimeError(f"Cannot release the lock {self.name!r}: it is not held by this object.")

    def _stop_renewing(self) -> None:
        if (renewer := self._renewer) is not None:
            renewer.stop()

    def _give_back_soon(self) -> None:
        self._require_acquired()
        self._release_soon()

    def _exit_block_soon(self, block: Acquisition | None) -> None:
        if block is self._block:
            self._block = None
            self._release_soon()

    def _release_soon(self) -> None:
        """Give the lock up from any thread, and leave the request to the client's loop. A lost lock raises LockLost."""
        if (renewer := self._renewer) is None:
            return
        self._current = None
        renewer.stop()
        if not renewer.is_inherited:
            self._client_loop.run_soon(partial(self._release_unattended, renewer))
            if not renewer.is_held:
                raise renewer.lost_error()

    async def _release_unattended(self, renewer: LeaseRenewer) -> None:
        task = self._releasing = asyncio.current_task()
        try:
            await self._send_release(renewer)
        except LockLost:
            pass
        except KvstoreError as error:
            self._warn_unreleased(error)
        finally:
            if self._releasing is task:
                self._releasing = None

    def _warn_unreleased(self, error: KvstoreError) -> None:
        log.warning(
            "could not release the lock %s; it becomes free when its lease expires: %s",
            redact_key(self.name),
            redact_message(error),
        )

    async def _release(self) -> None:
        """Release the lock, or wait for the release that an earlier, cancelled call began."""
        if (renewer := self._renewer) is not None:
            self._current = None
            renewer.stop()
            await self._in_background(partial(self._send_release, renewer))
        elif self._releasing is not None:
            await self._result_of(self._releasing)

    async def _send_release(self, renewer: LeaseRenewer) -> None:
        await renewer.stopped()
        if renewer.is_inherited:
            return
        was_held = renewer.is_held
        try:
            if was_held:
                store = await self._open_store()
                await store.release(self.name, renewer.lease.token, timeout_s=min(renewer.left_s, store.timeout_s))
            elif not renewer.is_refused:  # After an outage, the store would count the lease from its beginning again.
                await self._discard(renewer.lease)
        except RuntimeError as error:  # The client is closed, or the program is exiting and cannot start a thread.
            log.info(
                "the lock %s becomes free when its lease expires: %s", redact_key(self.name), redact_message(error)
            )
        if not was_held:
            raise renewer.lost_error()

    async def _discard(self, lease: LockLease) -> None:
        """Try to release a lock that will not be used. A failure is only logged, because the lease expires anyway."""
        try:
            await (await self._open_store()).release(self.name, lease.token, timeout_s=DISCARD_TIMEOUT_S)
        except KvstoreError as error:
            log.info(
                "could not release an unused grant of the lock %s; its lease will expire: %s",
                redact_key(self.name),
                redact_message(error),
            )

    async def _discard_in_background(self, lease: LockLease) -> None:
        with suppress(RuntimeError):  # The client is closed.
            await self._in_background(partial(self._discard, lease))

    async def _in_background(self, release: Work[None]) -> None:
        """Run a release in a task of its own, so that it outlives a cancelled caller and the end of the event loop."""
        task = self._releasing = self._client_loop.cleanups.start(release, "release a lock")
        await self._result_of(task)

    async def _result_of(self, task: asyncio.Task[None]) -> None:
        await wait_until_ended(task)
        if self._releasing is task:
            self._releasing = None
        if task.done() and not task.cancelled():
            task.result()

    async def _wait_for_release(self) -> None:
        if self._releasing is not None:
            with suppress(KvstoreError, RuntimeError):
                await self._result_of(self._releasing)

    @property
    def _renewer(self) -> LeaseRenewer | None:
        current = self._current
        return None if current is None else current.renewer

    def _require_held(self) -> LeaseRenewer:
        renewer = self._renewer
        if renewer is None:
            raise LockLost(f"Lock not held: this object has not acquired the lock {self.name!r}, or has released it.")
        if not renewer.is_held:
            raise renewer.lost_error()
        return renewer

    # -- as a context manager ---------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        body = asyncio.current_task()
        assert body is not None
        await self._acquire(Acquisition(body, is_block=True))
        self._body = body
        self._cancelling_before = body.cancelling()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        body = self._body
        self._body = None
        is_own_cancellation = self._uncancel_body(body, error) if self._is_cancelling and body is not None else False
        block = self._block
        try:
            if not self._client_loop.closes_without_waiting(lambda: self._exit_block_soon(block)):
                await self._exit_block(block)
        except LockLost as lost:
            if error is None or is_own_cancellation:
                raise lost from error
            error.add_note(f"The lock was also lost while the block ran. {lost.detail}")

    async def leave(self) -> None:
        """Release the lock if this object still has it, as the end of an `async with` block does.

        If the store is unavailable, `leave()` logs a warning, and the lock becomes free when its lease expires.

        Raises:
            LockLost: The lock had already been lost.
        """
        if self._renewer is None:
            return
        try:
            await self.give_back()
        except WRITE_OUTAGES as error:
            self._warn_unreleased(error)

    async def _exit_block(self, block: Acquisition | None) -> None:
        """Release the lock at the end of a `with` block.

        If that block has already ended, do nothing, so that a later acquisition of the lock is not released.
        """
        if block is self._block:
            self._block = None
            await self.leave()

    def _cancel_body(self) -> None:
        """Cancel the task that runs the `async with` block, because the lock was lost."""
        if self._body is not None and not self._is_cancelling:
            self._is_cancelling = True
            self._body.cancel(f"the lock {redact_key(self.name)} is lost")

    def _uncancel_body(self, body: asyncio.Task[object], error: BaseException | None) -> bool:
        """Undo the task cancellation that signalled the loss of the lock.

        Return True if that cancellation alone caused `error`.
        """
        self._is_cancelling = False
        has_no_other_cancellation = body.uncancel() <= self._cancelling_before
        return has_no_other_cancellation and isinstance(error, asyncio.CancelledError)


def default_owner() -> str:
    """Return `HOSTNAME:PID`, the default name of a lock's owner."""
    return f"{socket.gethostname()[:200]}:{os.getpid()}"
