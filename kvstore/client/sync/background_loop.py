"""The background thread whose event loop runs the calls of all synchronous clients in a process.

A client registers with the thread on its first call, and unregisters in close(). The thread starts with the first
client and ends with the last one. A forked child does not inherit the thread, and starts its own on its first call.

Under gevent's monkey patching, threads are greenlets within one OS thread. That OS thread cannot run a second event
loop, and a fork would copy the greenlets. This module therefore always starts a real OS thread.
"""

from __future__ import annotations

import _thread
import asyncio
import atexit
import concurrent.futures
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from kvstore.backends.unpatched import unpatched
from kvstore.errors import OutcomeUnknown

Result = TypeVar("Result")

EXIT_TIMEOUT_S = 1.0
"""How long a program that exits without close() waits for its connections to close cleanly."""

WAIT_SLICE_S = 0.2 if sys.platform == "win32" else 60.0
"""The longest single wait for a result. On Windows, Ctrl-C takes effect only between two waits."""


def _new_lock() -> _thread.LockType:
    """Return a real lock, which blocks the whole OS thread under gevent. Hold it only briefly."""
    lock: _thread.LockType = unpatched("_thread", "allocate_lock")()
    return lock


def closed_during_call() -> OutcomeUnknown:
    """Return the error for a call that was in progress when its client was closed."""
    return OutcomeUnknown(
        "Outcome unknown: the client was closed during this call, so the request may or may not have been applied."
    )


class BackgroundLoop:
    """One client's handle to the shared background event loop. Any number of threads may use it."""

    def __init__(self, on_close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Create the handle. `on_close` runs on the event loop when the handle is closed."""
        self.on_close = on_close
        self._is_closed = False
        self._closing: concurrent.futures.Future[None] | None = None

    @property
    def is_started(self) -> bool:
        """True if this client has made a call in this process, and has not finished closing."""
        return _loop_thread is not None and self in _loop_thread.calls

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """Return this process's background event loop, or None if there is none or the client is closed."""
        thread = _loop_thread
        return None if thread is None or self._is_closed else thread.loop

    def run(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Run a coroutine on the background loop, and return its result. An interruption such as Ctrl-C cancels it."""
        with _guard:  # The lock ensures that the call is scheduled before any cleanup.
            if self._is_closed:
                raise RuntimeError("The client is closed.")
            thread = _register_client(self)
            if thread.is_this_thread:
                raise RuntimeError(
                    "A synchronous client cannot be called from its own background thread, for example in a "
                    "progress callback, because the call would wait for itself."
                )
            future = asyncio.run_coroutine_threadsafe(thread.run_call(self, work), thread.loop)
        try:
            return _wait_for_result(future)
        except concurrent.futures.CancelledError:
            raise closed_during_call() from None
        except BaseException:
            future.cancel()  # This has no effect if the call has already ended.
            raise

    def close(self) -> None:
        """Close the client in this process, and wait for its cleanup. A second call has no effect."""
        with _guard:  # If several threads close the client, one starts the cleanup and all wait for it.
            self._is_closed = True
            thread = _loop_thread
            closing = self.start_closing() if self.is_started else None
        if thread is not None and closing is not None and not thread.is_this_thread:
            _wait_for_result(closing)
            if thread is not _loop_thread:
                _wait_for_result(thread.stopped)

    def start_closing(self) -> concurrent.futures.Future[None] | None:
        """Schedule the client's cleanup once, and return its future, or None if there is nothing to clean up.

        The method takes no lock, because the garbage collector may call it at any point.
        """
        thread = _loop_thread
        if self._closing is None and thread is not None and self in thread.calls:
            self._closing = asyncio.run_coroutine_threadsafe(thread.close_client(self), thread.loop)
        return self._closing


class _LoopThread:
    """The background thread and its event loop."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop
        self.calls: dict[BackgroundLoop, set[asyncio.Task[Any] | None]] = {}
        """The calls in progress, for each registered client."""
        self.stopped = concurrent.futures.Future[None]()
        self._start_error: OSError | None = None
        self._started = _new_lock()
        self._started.acquire()
        start = unpatched("_thread", "start_new_thread")
        self._may_stop = start is _thread.start_new_thread
        """Whether the background thread may be stopped.

        It is False under gevent, because the thread's greenlets resolve host names and must not be freed while it
        exits.
        """
        if self._may_stop:
            threading.Thread(target=self._run_loop, name="kvstore client", daemon=True).start()
        else:
            start(self._run_loop, ())
        self._started.acquire()
        if self._start_error is not None:
            raise self._start_error

    @property
    def is_this_thread(self) -> bool:
        """True if the caller is running on this thread's event loop."""
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    async def run_call(self, client: BackgroundLoop, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Run one call of a client, and track its task so that closing the client can cancel it."""
        calls = self.calls[client]
        task = asyncio.current_task()
        calls.add(task)
        try:
            return await work()
        finally:
            calls.discard(task)

    async def close_client(self, client: BackgroundLoop) -> None:
        """Close a client, and stop the event loop if that client was the last one.

        The client's calls are cancelled first, so that no thread waits for them forever.
        """
        global _loop_thread  # noqa: PLW0603 - the process has only one such thread
        calls = [task for task in self.calls.get(client, ()) if task is not None and task.cancel()]
        if calls:
            await asyncio.wait(calls)
        try:
            await client.on_close()
        finally:
            with _guard:
                self.calls.pop(client, None)
                if not self.calls and _loop_thread is self and self._may_stop:
                    _loop_thread = None
                    self.loop.stop()

    def _run_loop(self) -> None:
        try:  # Create the loop in this thread, because under gevent sockets belong to the thread that creates them.
            self.loop = asyncio.new_event_loop()
        except OSError as error:  # for example, too many open files
            self._start_error = error
            return
        finally:
            self._started.release()
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())  # This also runs pending callbacks.
        finally:
            self.loop.close()
            self.stopped.set_result(None)


_guard = _new_lock()
_loop_thread: _LoopThread | None = None


def _wait_for_result(future: concurrent.futures.Future[Result]) -> Result:
    """Wait for a future's result without a time limit.

    The wait is split into slices, because gevent treats an endless wait as a deadlock.
    """
    while not concurrent.futures.wait([future], WAIT_SLICE_S).done:
        pass
    return future.result()


def _register_client(client: BackgroundLoop) -> _LoopThread:
    """Register a client with the background thread, and start the thread if necessary. The caller must hold _guard."""
    global _loop_thread  # noqa: PLW0603 - the process has only one such thread
    if _loop_thread is None:
        _loop_thread = _LoopThread()
    _loop_thread.calls.setdefault(client, set())
    return _loop_thread


def _reset_after_fork() -> None:
    """Reset the module's state in a forked child, which lacks the parent's thread and may inherit a held lock."""
    global _guard, _loop_thread  # noqa: PLW0603
    _guard = _new_lock()
    _loop_thread = None


@atexit.register
def _close_all() -> None:
    thread = _loop_thread
    if thread is not None:
        pending = [closing for client in list(thread.calls) if (closing := client.start_closing()) is not None]
        concurrent.futures.wait(pending, EXIT_TIMEOUT_S)
        if thread is not _loop_thread:
            concurrent.futures.wait([thread.stopped], EXIT_TIMEOUT_S)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
