"""Locks and elections, with `await`: objects over a store's acquire, renew and release.

    async with client.lock("reports", ttl=10) as lock:      # renewed in the background for as long as the body runs
        await client.put("report", text, fence=lock)        # refused by the store should another hold the lock by now

When the lock is lost the body is cancelled, and leaving it raises LockLost: as asyncio.timeout() does it, so that
a cancellation from outside is never taken for ours, nor ours for one from outside.

An object stands for one grant at a time, because `fence=lock` and release() cannot tell which grant their caller
means. It refuses to acquire while another thread or task may still be using the previous grant, even an expired one.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Self, TypeVar

from kvstore.backends.store import TEMPORARY_ERRORS, WAIT_S_MAX, Store, StoreOpener
from kvstore.client.lease_renewer import Clock, LeaseRenewer
from kvstore.errors import KvstoreError, LockLost
from kvstore.values import Fence, LockLease

DISCARD_TIMEOUT_S = 1.0
"""The timeout for releasing a grant that cannot be used. If the release fails, the lease expires anyway."""
RETRY_S = 0.2
"""The pause before a waiter tries again to confirm its grant."""

Function = TypeVar("Function", bound=Callable[..., Any])

log = logging.getLogger("kvstore.client")


@dataclass(eq=False)
class Acquisition:
    """One call of acquire(), or one `with` block, and the grant that it obtained."""

    caller: threading.Thread | asyncio.Task[Any] | None
    is_block: bool = False
    renewer: LeaseRenewer | None = None
    waiting: asyncio.Timeout | None = None
    """Set while it waits for the lock. Making this timeout expire ends the wait."""
    loop: asyncio.AbstractEventLoop | None = None
    wait_ended: asyncio.Event = field(default_factory=asyncio.Event)
    pid: int = field(default_factory=os.getpid)

    async def end_wait(self) -> None:
        """End the wait for the lock, if there is one, and return when the waiting call has cleaned up."""
        if self.waiting is not None and self.loop is asyncio.get_running_loop():
            if not self.waiting.expired():
                self.waiting.reschedule(0)
            await self.wait_ended.wait()

    def is_in_use_by_other_caller(self, other: Acquisition) -> bool:
        """Return whether this acquisition belongs to a thread or task that still runs, and is not `other`'s caller."""
        caller = self.caller
        if caller is None or caller is other.caller or self.pid != other.pid:
            return False
        return caller.is_alive() if isinstance(caller, threading.Thread) else not caller.done()


def coroutine_function(function: Function) -> Function:
    """Mark a plain function that returns a coroutine, so that introspection and mocks treat it like `async def`."""
    if hasattr(inspect, "markcoroutinefunction"):
        inspect.markcoroutinefunction(function)
    else:  # Python 3.11
        vars(function)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return function


class AsyncLeaseHolder:
    """What locks and elections have in common: taking, keeping and giving back a lease. A context manager.

    One object holds one grant at a time. It can be used again after a release, or after the lock was lost.
    """

    _DEFAULT_WAIT_S = WAIT_S_MAX

    def __init__(
        self,
        open_store: StoreOpener,
        name: str,
        owner: str | None,
        *,
        ttl_s: float,
        wait_s: float | None,
        permits: int = 1,
        clock: Clock = time.monotonic,
    ) -> None:
        """`wait_s` may be infinite. 0 tries once, and None selects the default of the class."""
        self.name = name
        self.owner = default_owner() if owner is None else owner
        """Who it is, for people who look."""
        self._open_store = open_store
        self._clock = clock
        self._ttl_s = ttl_s
        self._permits = permits
        self._wait_s = self._DEFAULT_WAIT_S if wait_s is None else wait_s
        self._current: Acquisition | None = None
        """The acquisition that is waiting, holds the lock, or has lost it and was not released yet."""
        self._block: Acquisition | None = None
        """The acquisition whose `with` block has not been left yet."""
        self._releasing: asyncio.Task[None] | None = None
        """The latest release, until a caller has seen its result."""
        self._body: asyncio.Task[object] | None = None
        self._is_cancelling = False
        self._cancelling_before = 0

    @property
    def is_held(self) -> bool:
        """Whether it is surely held now: taken, and its lease not over."""
        renewer = self._renewer
        return renewer is not None and renewer.is_held

    @property
    def fenced(self) -> Fence:
        """The fence, for writes that only the holder may make. Raises LockLost when it is not held any more."""
        return Fence(self.name, self._require_held().lease.fence)

    @property
    def token(self) -> str:
        """The secret that proves the holder. Raises LockLost when it is not held any more."""
        return self._require_held().lease.token

    def check(self) -> None:
        """Raises LockLost when it is not held any more."""
        self._require_held()

    async def renew(self) -> None:
        """Begins the lease anew, now. The background does so by itself. Raises LockLost."""
        await self._require_held().renew()

    @coroutine_function
    def take(self) -> Coroutine[Any, Any, None]:
        """Acquire the lock. This is what acquire() and campaign() do.

        It is not an `async def`, so that the caller is the task that calls it, even if another task awaits it, as in
        `asyncio.wait_for(lock.acquire(), 5)`.
        """
        try:
            caller = asyncio.current_task()
        except RuntimeError:  # no loop runs yet, as in run_until_complete(lock.acquire())
            caller = None
        return self._acquire(Acquisition(caller))

    async def until_lost(self, margin_s: float = 0.0) -> None:
        """Waits until it is held no more, or no renewal came through until so many seconds of the lease are left."""
        renewer = self._require_held()
        while renewer is self._renewer and renewer.is_held and renewer.left_s > margin_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(renewer.left_s - margin_s):
                    await renewer.has_ended.wait()
                if renewer is self._renewer and renewer.is_held:  # the client was closed, and the lease is running out
                    await asyncio.sleep(renewer.left_s - margin_s)

    async def give_back(self) -> None:
        """Release the lock. This is what release() and resign() do. Raises LockLost, and what the store raises.

        If the call is cancelled, the release goes on in the background, and a second call waits for it. In a forked
        child, the lock stays with the parent.
        """
        if self._renewer is None and self._releasing is None:
            raise RuntimeError(f"{self.name!r} is not held by this object")
        await self._release()

    async def abandon(self) -> None:
        """End the wait and the renewals, and let a release finish. The client calls this when it closes."""
        if self._current is not None:
            await self._current.end_wait()
        if (renewer := self._renewer) is not None:
            renewer.stop()
            await renewer.stopped()
        await self._wait_for_release()

    # -- acquiring --------------------------------------------------------------------------------------------------

    async def _acquire(self, acquisition: Acquisition) -> None:
        self._refuse_if_in_use(acquisition)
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
                    await self._discard(store, lost.lease)  # the store may count the old lease for longer than we did
                acquisition.renewer = await self._wait_for_grant(store)
        except BaseException as error:
            if self._current is acquisition:
                self._current = None
            if isinstance(error, TimeoutError) and acquisition.waiting is not None and acquisition.waiting.expired():
                raise RuntimeError(f"this client is closed, which ended the wait for {self.name!r}") from None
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
        elif current is not None and current.waiting is not None and current.pid == new.pid:
            problem = "is being acquired through this object already"
        elif block is not None and block.pid == new.pid and (new.is_block or block.caller is not new.caller):
            problem = "is in use by a `with` block of this object that has not ended"
        elif current is not None and current.is_in_use_by_other_caller(new):
            problem = "was lost by another thread or task, which has not released this object yet"
        else:
            return
        raise RuntimeError(f"{self.name!r} {problem}; create a separate object for each thread or task that needs it")

    async def _wait_for_grant(self, store: Store) -> LeaseRenewer:
        """Wait until the lock is granted with most of its lease ahead."""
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
                await self._in_background(self._discard(store, lease))
                raise

    async def _confirm(self, store: Store, lease: LockLease, end_s: float) -> LeaseRenewer:
        """Renew a grant that came after a wait, because nobody knows how much of its lease is left."""
        while True:
            renewer = LeaseRenewer(store, lease, self._clock(), self._cancel_body, self._clock)
            try:
                await store.renew(self.name, lease.token, timeout_s=min(lease.ttl, store.timeout_s))
            except TEMPORARY_ERRORS:
                if self._clock() + RETRY_S >= end_s:
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            if renewer.is_held:
                return renewer
            if self._clock() >= end_s:
                raise renewer.lost_error()

    async def _undo(self, acquisition: Acquisition) -> None:
        """Leave nothing of an acquisition whose thread was interrupted. Other acquisitions are not affected."""
        await acquisition.end_wait()
        if self._block is acquisition:
            await self._exit_block(acquisition)
        elif self._current is acquisition:
            await self._release()

    # -- releasing --------------------------------------------------------------------------------------------------

    async def _release(self) -> None:
        """Release the current grant, or wait for the release that an earlier, cancelled call began."""
        if (renewer := self._renewer) is not None:
            self._current = None
            renewer.stop()
            await self._in_background(self._send_release(renewer))
        elif self._releasing is not None:
            await self._result_of(self._releasing)

    async def _send_release(self, renewer: LeaseRenewer) -> None:
        await renewer.stopped()
        if renewer.is_inherited:
            return
        if not renewer.is_held:
            raise renewer.lost_error()
        store = await self._open_store()
        await store.release(self.name, renewer.lease.token, timeout_s=min(renewer.left_s, store.timeout_s))

    async def _discard(self, store: Store, lease: LockLease) -> None:
        """Try to release a grant that nobody uses."""
        try:
            await store.release(self.name, lease.token, timeout_s=DISCARD_TIMEOUT_S)
        except KvstoreError as error:
            log.info("an unused grant of the lock %r was not released, and ends with its lease: %s", self.name, error)

    async def _in_background(self, release: Coroutine[Any, Any, None]) -> None:
        """Run a release in a task of its own, so that cancelling the caller does not cancel it."""
        task = self._releasing = asyncio.get_running_loop().create_task(release, name=f"release of {self.name}")
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # nobody may be left to see it
        await self._result_of(task)

    async def _result_of(self, task: asyncio.Task[None]) -> None:
        if task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([task])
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
            raise LockLost(f"The lock {self.name!r} is not held by this object: it was not taken, or given back.")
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
        is_ours = self._uncancel_body(body, error) if self._is_cancelling and body is not None else False
        try:
            await self._exit_block(self._block)
        except LockLost as lost:
            if error is None or is_ours:
                raise lost from error
            error.add_note(f"Meanwhile: {lost.detail}")

    async def leave(self) -> None:
        """Gives it back at the end of a body, if that did not. Raises LockLost if it was lost; other failures pass."""
        if self._renewer is None:
            return
        try:
            await self.give_back()
        except TEMPORARY_ERRORS as error:
            log.warning("the lock %r was not given back and frees itself within its lease: %s", self.name, error)

    async def _exit_block(self, block: Acquisition | None) -> None:
        """End a `with` block. A block that has ended already leaves a later grant alone."""
        if block is self._block:
            self._block = None
            await self.leave()

    def _cancel_body(self) -> None:
        """Ends the body of an `async with`."""
        if self._body is not None and not self._is_cancelling:
            self._is_cancelling = True
            self._body.cancel(f"the lock {self.name!r} is lost")

    def _uncancel_body(self, body: asyncio.Task[object], error: BaseException | None) -> bool:
        """Takes our cancellation back. Whether the error is ours alone, and not somebody's who cancels as well."""
        self._is_cancelling = False
        is_ours_alone = body.uncancel() <= self._cancelling_before
        return is_ours_alone and isinstance(error, asyncio.CancelledError)


def default_owner() -> str:
    """This process on this machine."""
    return f"{socket.gethostname()[:200]}:{os.getpid()}"
