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

EXIT_S = 1.0
"""How long a program that ends without close() waits for connections to be closed in an orderly way."""

WAIT_S = 0.2 if sys.platform == "win32" else 60.0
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
        self._end: concurrent.futures.Future[None] | None = None

    @property
    def is_started(self) -> bool:
        """Whether this process has asked for anything."""
        return _serving is not None and self in _serving.calls

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """Return this process's background event loop, or None if there is none or the client is closed."""
        serving = _serving
        return None if serving is None or self._is_closed else serving.loop

    def run(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """What the work returns or raises. An interrupted wait, by Ctrl-C say, cancels it."""
        with _guard:  # so that whatever is asked for stands before the end
            if self._is_closed:
                raise RuntimeError("this client is closed")
            serving = _joined(self)
            if serving.is_this_thread:
                raise RuntimeError("a call without `await` from the clients' own loop would wait for itself")
            future = asyncio.run_coroutine_threadsafe(serving.carry_out(self, work), serving.loop)
        try:
            return _result(future)
        except concurrent.futures.CancelledError:
            raise closed_during_call() from None
        except BaseException:
            future.cancel()  # does nothing to what has ended
            raise

    def close(self) -> None:
        """Ends it, for good; again does nothing. The part that a parent process has goes on."""
        with _guard:  # so that of several threads one ends it, and all wait for that
            self._is_closed = True
            serving = _serving
            end = self.leave() if self.is_started else None
        if serving is not None and end is not None and not serving.is_this_thread:
            _result(end)
            if serving is not _serving:
                _result(serving.is_over)

    def leave(self) -> concurrent.futures.Future[None] | None:
        """Begins to end it, once, if there is anything. Takes no lock: it is called wherever garbage is collected."""
        serving = _serving
        if self._end is None and serving is not None and self in serving.calls:
            self._end = asyncio.run_coroutine_threadsafe(serving.end_of(self), serving.loop)
        return self._end


class _Serving:
    """The thread and its loop."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop
        self.calls: dict[BackgroundLoop, set[asyncio.Task[Any] | None]] = {}
        """Under way, of each client that has a part."""
        self.is_over = concurrent.futures.Future[None]()
        self._why_not: OSError | None = None
        self._is_begun = _new_lock()
        self._is_begun.acquire()
        start = unpatched("_thread", "start_new_thread")
        self._may_end = start is _thread.start_new_thread
        """Else greenlets of this thread look names up, and gevent may not let go of them while the program ends."""
        if self._may_end:
            threading.Thread(target=self._serve, name="kvstore client", daemon=True).start()
        else:
            start(self._serve, ())
        self._is_begun.acquire()
        if self._why_not is not None:
            raise self._why_not

    @property
    def is_this_thread(self) -> bool:
        """Whether the caller runs on the loop."""
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    async def carry_out(self, client: BackgroundLoop, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """One call of a client."""
        calls = self.calls[client]
        task = asyncio.current_task()
        calls.add(task)
        try:
            return await work()
        finally:
            calls.discard(task)

    async def end_of(self, client: BackgroundLoop) -> None:
        """Ends a client's part: nobody who waits for a call in another thread may wait for ever."""
        global _serving  # noqa: PLW0603 - one for the process
        calls = [task for task in self.calls.get(client, ()) if task is not None and task.cancel()]
        if calls:
            await asyncio.wait(calls)
        try:
            await client.on_close()
        finally:
            with _guard:
                self.calls.pop(client, None)
                if not self.calls and _serving is self and self._may_end:
                    _serving = None
                    self.loop.stop()

    def _serve(self) -> None:
        try:  # here, for under gevent its sockets belong to the thread that makes them
            self.loop = asyncio.new_event_loop()
        except OSError as error:  # too many open files, say
            self._why_not = error
            return
        finally:
            self._is_begun.release()
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())  # and what waits for the last client's end
        finally:
            self.loop.close()
            self.is_over.set_result(None)


_guard = _new_lock()
_serving: _Serving | None = None


def _result(future: concurrent.futures.Future[Result]) -> Result:
    """What it brings, however long that takes: in parts, for gevent takes a wait without end for a deadlock."""
    while not concurrent.futures.wait([future], WAIT_S).done:
        pass
    return future.result()


def _joined(client: BackgroundLoop) -> _Serving:
    """The thread, in which the client has a part from now on. To be called under the guard."""
    global _serving  # noqa: PLW0603 - one for the process
    if _serving is None:
        _serving = _Serving()
    _serving.calls.setdefault(client, set())
    return _serving


def _forget() -> None:
    """In a forked child: the thread is the parent's, and another of its threads may have held the guard."""
    global _guard, _serving  # noqa: PLW0603
    _guard = _new_lock()
    _serving = None


@atexit.register
def _close_all() -> None:
    serving = _serving
    if serving is not None:
        left = [end for client in list(serving.calls) if (end := client.leave()) is not None]
        concurrent.futures.wait(left, EXIT_S)
        if serving is not _serving:
            concurrent.futures.wait([serving.is_over], EXIT_S)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)
