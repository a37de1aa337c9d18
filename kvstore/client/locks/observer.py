"""The observers of an election, in their asynchronous and synchronous forms."""

import asyncio
import weakref
from collections import deque
from collections.abc import Generator
from contextlib import suppress
from typing import Any, NoReturn, Self

from kvstore.backends.arguments import optional, to_seconds
from kvstore.backends.store import StoreOpener
from kvstore.client.client_loop import ClientLoop, RunOnLoop
from kvstore.client.watches.outage import Outage
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.process.forks import this_process
from kvstore.process.pickling import not_picklable
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import (
    cancel_from_anywhere,
    ignore_error,
    start_background_task,
    wait_until_ended,
)
from kvstore.values import Duration, Leader

UNREAD_MAX = 10_000
"""An observer drops its oldest unread changes beyond this number, so one that nobody reads takes a few MB at most."""


class _Closed(RuntimeError):
    def __init__(self, message: str = "The observer is closed.") -> None:
        super().__init__(message)


class _Receiver:
    """Collects the changes in a background task. It does not refer to its observer, which can therefore be dropped."""

    def __init__(self, open_store: StoreOpener, name: str) -> None:
        self._open_store = open_store
        self._name = name
        self.process = this_process()
        self.outage = Outage(name, None)
        self.unread: deque[Leader | None] = deque(maxlen=UNREAD_MAX)
        self.changed = asyncio.Event()
        self.has_begun = False
        self.task: asyncio.Task[None] | None = None

    def start(self) -> asyncio.Task[None]:
        self.process = this_process()
        self.task = start_background_task(self._receive(), "kvstore observer")
        self.task.add_done_callback(lambda _: self.changed.set())
        self.task.add_done_callback(ignore_error)
        return self.task

    def stop(self) -> None:
        if self.task is not None and self.process.is_current():
            cancel_from_anywhere(self.task)

    async def _receive(self) -> None:
        reports = (await self._open_store()).leaders(self._name)
        last = None
        try:
            async for report in reports:
                if isinstance(report, KvstoreError):
                    self.outage.failed(report)
                    continue
                self.outage.succeeded()
                if report != last or not self.has_begun:
                    self.has_begun = True
                    self.unread.append(last := report)
                    self.changed.set()
        finally:
            self.outage.cancel_warning()


class AsyncObserver:
    """A stream of the leaders of an election, created by `AsyncElection.observe()`.

    Read it with `async for`. It starts when it is awaited, entered with `async with`, or first read. It is safe to
    cancel a wait for the next change.
    """

    def __init__(self, open_store: StoreOpener, name: str, client_loop: ClientLoop) -> None:
        self._receiver = _Receiver(open_store, name)
        self._client_loop = client_loop
        self._is_closed = False
        weakref.finalize(self, self._receiver.stop).atexit = False

    def __reduce__(self) -> NoReturn:
        raise not_picklable("an observer", "Pass the client, and call election() and observe() there.")

    @property
    def is_connected(self) -> bool:
        """True if the observer is receiving changes. It is False during an outage, and after the observer has ended."""
        receiver = self._receiver
        is_running = receiver.task is not None and not receiver.task.done() and receiver.process.is_current()
        return is_running and receiver.has_begun and not self._is_closed and receiver.outage.duration_s is None

    async def next(self, timeout: Duration | None = None) -> Leader | None:
        """Return the leader from the observer's start at the first call, and wait for a change at each later one.

        Args:
            timeout: How long to wait. With `timeout=0`, the call does not wait. By default there is no limit.

        Returns:
            The leader and its term, or None if there is no leader.

        Raises:
            TimeoutError: Nothing changed within the timeout. The observer stays open.
            RuntimeError: The observer is closed, or was started before this process was forked.
            KvstoreError: The observer failed permanently, for example because its access token was revoked, and is now
                closed.
        """
        self._refuse_if_inherited()
        unread = self._receiver.unread
        with suppress(TimeoutError):
            async with timers.timeout(optional(to_seconds, "timeout", timeout)):
                while not unread and not self._is_closed:
                    await self._wait()
        with suppress(IndexError):
            if not self._is_closed:
                return unread.popleft()
        raise _Closed if self._is_closed else TimeoutError("Timeout: the observer has received no change of leader.")

    async def close(self) -> None:
        """Stop the observer. Any loop over it ends. Closing an observer twice has no effect."""
        if not self._client_loop.closes_without_waiting(self._close_soon):
            self._close_soon()
            await wait_until_ended(self._receiver.task)

    def _close_soon(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._receiver.stop()

    def _refuse_if_inherited(self) -> None:
        receiver = self._receiver
        if receiver.task is not None and not receiver.process.is_current() and not self._is_closed:
            raise RuntimeError("The observer belongs to the parent process. Call observe() again after the fork.")

    async def _begin(self) -> Self:
        self._refuse_if_inherited()
        while not self._receiver.has_begun and not self._is_closed:
            await self._wait()
        return self

    async def _wait(self) -> None:
        """Wait for a change or for the end of the background task. If that task has failed, raise its error."""
        receiver = self._receiver
        task = receiver.task or receiver.start()
        if task.get_loop() is not asyncio.get_running_loop():
            raise RuntimeError("The observer belongs to another event loop. Call observe() again.")
        if self._is_closed:  # Another thread has closed the observer before it could see the task.
            task.cancel()
        elif task.done():
            self._is_closed = True
            if not task.cancelled():
                task.result()
        else:
            receiver.changed.clear()
            await receiver.changed.wait()

    def __await__(self) -> Generator[Any, None, Self]:
        return self._begin().__await__()

    async def __aenter__(self) -> Self:
        try:
            return await self._begin()
        except asyncio.CancelledError:
            self._close_soon()  # Python calls __aexit__ only after __aenter__ has returned.
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Leader | None:
        with suppress(_Closed):
            return await self.next()
        raise StopAsyncIteration


class Observer:
    """A stream of the leaders of an election, created by `Election.observe()`.

    Read it with a `for` loop. It has already started when `observe()` returns. Close it with `close()` from any thread,
    or use it in a `with` block.
    """

    def __init__(self, run: RunOnLoop, observer: AsyncObserver) -> None:
        self._run = run
        self._observer = observer
        run(observer._begin)

    @property
    def is_connected(self) -> bool:
        """True if the observer is receiving changes. It is False during an outage, and after the observer has ended."""
        return self._observer.is_connected

    def next(self, timeout: Duration | None = None) -> Leader | None:
        """Return the leader from the observer's start at the first call, and wait for a change at each later one.

        Args:
            timeout: How long to wait. With `timeout=0`, the call does not wait. By default there is no limit.

        Returns:
            The leader and its term, or None if there is no leader.

        Raises:
            TimeoutError: Nothing changed within the timeout. The observer stays open.
            RuntimeError: The observer is closed, or was started before this process was forked.
            KvstoreError: The observer failed permanently, for example because its access token was revoked, and is now
                closed.
        """
        with suppress(OutcomeUnknown):  # The client was closed, or the process forked, during the wait.
            if not self._observer._is_closed:
                return self._run(lambda: self._observer.next(timeout))
        self._observer._refuse_if_inherited()
        raise _Closed

    def close(self) -> None:
        """Stop the observer. Any loop over it ends. Closing an observer twice has no effect."""
        self._run(self._observer.close, self._observer._close_soon)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Leader | None:
        with suppress(_Closed):
            return self.next()
        raise StopIteration
