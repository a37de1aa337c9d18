"""One thread with an event loop, which carries out what threads without one ask for: one for all clients of a process.

It is there while a client needs it: a client's first call begins its part, close() ends it, and the last one ends the
thread. A process that was forked has none of its parent's threads, and begins anew with its first call.

Under gevent's monkey patches threads are greenlets of one real thread. That can't run an event loop for each client,
nor one beside the program's own; and a fork would copy them. So this one is a real thread, whatever was patched.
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
"""How long a program that ends without close() waits for connections to be closed in an orderly way."""

WAIT_SLICE_S = 0.2 if sys.platform == "win32" else 60.0
"""The longest single wait for a result. On Windows, Ctrl-C takes effect only between two waits."""


def _new_lock() -> _thread.LockType:
    """One that stops its thread, greenlets and all: whoever holds it does so for a moment, and waits for nobody."""
    lock: _thread.LockType = unpatched("_thread", "allocate_lock")()
    return lock


def closed_during_call() -> OutcomeUnknown:
    """Return the error for a call that was in progress when its client was closed."""
    return OutcomeUnknown("The client was closed while this call was under way; what it asked for may be done, or not.")


class BackgroundLoop:
    """One client's part of it. For any number of threads."""

    def __init__(self, on_close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """on_close: carried out on the loop at the end of this part."""
        self.on_close = on_close
        self._is_closed = False
        self._closing: concurrent.futures.Future[None] | None = None

    @property
    def is_started(self) -> bool:
        """Whether this process has asked for anything."""
        return _loop_thread is not None and self in _loop_thread.calls

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """Return this process's background event loop, or None if there is none or the client is closed."""
        thread = _loop_thread
        return None if thread is None or self._is_closed else thread.loop

    def run(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """What the work returns or raises. An interrupted wait, by Ctrl-C say, cancels it."""
        with _guard:  # so that whatever is asked for stands before the end
            if self._is_closed:
                raise RuntimeError("this client is closed")
            thread = _register_client(self)
            if thread.is_this_thread:
                raise RuntimeError("a call without `await` from the clients' own loop would wait for itself")
            future = asyncio.run_coroutine_threadsafe(thread.run_call(self, work), thread.loop)
        try:
            return _wait_for_result(future)
        except concurrent.futures.CancelledError:
            raise closed_during_call() from None
        except BaseException:
            future.cancel()  # does nothing to what has ended
            raise

    def close(self) -> None:
        """Ends it, for good; again does nothing. The part that a parent process has goes on."""
        with _guard:  # so that of several threads one ends it, and all wait for that
            self._is_closed = True
            thread = _loop_thread
            closing = self.start_closing() if self.is_started else None
        if thread is not None and closing is not None and not thread.is_this_thread:
            _wait_for_result(closing)
            if thread is not _loop_thread:
                _wait_for_result(thread.stopped)

    def start_closing(self) -> concurrent.futures.Future[None] | None:
        """Begins to end it, once, if there is anything. Takes no lock: it is called wherever garbage is collected."""
        thread = _loop_thread
        if self._closing is None and thread is not None and self in thread.calls:
            self._closing = asyncio.run_coroutine_threadsafe(thread.close_client(self), thread.loop)
        return self._closing


class _LoopThread:
    """The thread and its loop."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop
        self.calls: dict[BackgroundLoop, set[asyncio.Task[Any] | None]] = {}
        """Under way, of each client that has a part."""
        self.stopped = concurrent.futures.Future[None]()
        self._start_error: OSError | None = None
        self._started = _new_lock()
        self._started.acquire()
        start = unpatched("_thread", "start_new_thread")
        self._may_stop = start is _thread.start_new_thread
        """Else greenlets of this thread look names up, and gevent may not let go of them while the program ends."""
        if self._may_stop:
            threading.Thread(target=self._run_loop, name="kvstore client", daemon=True).start()
        else:
            start(self._run_loop, ())
        self._started.acquire()
        if self._start_error is not None:
            raise self._start_error

    @property
    def is_this_thread(self) -> bool:
        """Whether the caller runs on the loop."""
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    async def run_call(self, client: BackgroundLoop, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """One call of a client."""
        calls = self.calls[client]
        task = asyncio.current_task()
        calls.add(task)
        try:
            return await work()
        finally:
            calls.discard(task)

    async def close_client(self, client: BackgroundLoop) -> None:
        """Ends a client's part: nobody who waits for a call in another thread may wait for ever."""
        global _loop_thread  # noqa: PLW0603 - one for the process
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
        try:  # here, for under gevent its sockets belong to the thread that makes them
            self.loop = asyncio.new_event_loop()
        except OSError as error:  # too many open files, say
            self._start_error = error
            return
        finally:
            self._started.release()
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())  # and what waits for the last client's end
        finally:
            self.loop.close()
            self.stopped.set_result(None)


_guard = _new_lock()
_loop_thread: _LoopThread | None = None


def _wait_for_result(future: concurrent.futures.Future[Result]) -> Result:
    """What it brings, however long that takes: in parts, for gevent takes a wait without end for a deadlock."""
    while not concurrent.futures.wait([future], WAIT_SLICE_S).done:
        pass
    return future.result()


def _register_client(client: BackgroundLoop) -> _LoopThread:
    """The thread, in which the client has a part from now on. To be called under the guard."""
    global _loop_thread  # noqa: PLW0603 - one for the process
    if _loop_thread is None:
        _loop_thread = _LoopThread()
    _loop_thread.calls.setdefault(client, set())
    return _loop_thread


def _reset_after_fork() -> None:
    """In a forked child: the thread is the parent's, and another of its threads may have held the guard."""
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
