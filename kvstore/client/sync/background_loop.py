"""The background thread whose event loop does the work that goes on between the calls of synchronous clients.

That work is renewing leases, reading watches and following a cluster's members. The calls of a backend that needs an
event loop, such as etcd, run here too.

A process has at most one such thread. It starts when a client first needs it, and ends when the last of those clients
is closed. Each use compares the process id, because servers such as uWSGI fork without running Python's fork hooks.
"""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from kvstore.backends.scheduling.blocking_call import CURRENT_CALL, closed_during_call
from kvstore.backends.scheduling.native_loop import NativeEventLoop
from kvstore.backends.scheduling.threads import Event, start_thread
from kvstore.storage.unpatched import is_patched, monotonic, native_lock

Result = TypeVar("Result")
Work = Callable[[], Coroutine[Any, Any, Result]]

EXIT_TIMEOUT_S = 1.0
"""How long a program that exits without close() waits for its connections to close cleanly."""


class BackgroundLoop:
    """One client's handle to the shared background event loop. Any number of threads may use it."""

    def __init__(self, on_close: Work[None]) -> None:
        """Create the handle. `on_close` runs on the event loop when the handle is closed, if it was used."""
        self.on_close = on_close
        self._is_closed = False

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop, if this client has used it in this process and has not finished closing."""
        thread = _this_process().thread
        return thread.loop if thread is not None and self in thread.tasks else None

    def run(self, work: Work[Result]) -> Result:
        """Run a coroutine on the background loop, and return its result. An interruption such as Ctrl-C cancels it."""
        process = _this_process()
        call = _Call(work)
        try:
            with process.guard:  # The lock ensures that the call is scheduled before any cleanup.
                if self._is_closed:
                    raise RuntimeError("The client is closed.")
                thread = process.thread = process.thread or _LoopThread(process)
                if thread.is_this_thread:
                    raise RuntimeError(
                        "A synchronous client cannot be called from its own background thread, for example in a "
                        "progress callback, because the call would wait for itself."
                    )
                call.submit(thread.loop, thread.tasks.setdefault(self, set()))
            call.ended.wait()
        except BaseException:
            call.cancel()
            raise
        return call.result()

    def close(self) -> None:
        """Close the client in this process, and wait for its cleanup. A second call has no effect."""
        process = _this_process()
        with process.guard:  # If several threads close the client, one starts the cleanup and all wait for it.
            self._is_closed = True
            thread = process.thread
            closing = self.start_closing()
        if thread is not None and closing is not None and not thread.is_this_thread:
            closing.ended.wait()
            closing.result()
            if thread is not process.thread:
                thread.stopped.wait()

    def start_closing(self) -> _Call[None] | None:
        """Schedule the client's cleanup once, and return it, or None if there is nothing to clean up.

        The method takes no lock, because the garbage collector may call it at any point.
        """
        thread = _this_process().thread
        if thread is None or self not in thread.tasks:
            return None
        closing = thread.closings.setdefault(self, _Call(partial(thread.close_client, self)))
        closing.submit(thread.loop, set())
        return closing


class _Call(Generic[Result]):
    """A coroutine that runs on the background loop while another thread waits for it."""

    def __init__(self, work: Work[Result]) -> None:
        self._work = work
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Result] | None = None
        """The running task. It is freed on the loop, because its finalizer would swallow a signal's exception."""
        self._result: Result
        self._error: BaseException | None = None
        self.ended = Event()

    def submit(self, loop: asyncio.AbstractEventLoop, tasks: set[asyncio.Task[Any]]) -> None:
        """Start the coroutine unless it has started. Its task is a member of `tasks` while it runs."""
        self._loop = loop
        with suppress(RuntimeError):  # The loop ends only after all calls, so this one has run already.
            loop.call_soon_threadsafe(self._start, tasks)

    def cancel(self) -> None:
        """Cancel the coroutine if it is still running."""
        if self._loop is not None:
            with suppress(RuntimeError):  # The loop has ended.
                self._loop.call_soon_threadsafe(lambda: self._task is not None and self._task.cancel())

    def result(self) -> Result:
        """Return the result of the coroutine, or raise its error, after `ended` is set."""
        if self._error is not None:
            raise self._error
        return self._result

    def _start(self, tasks: set[asyncio.Task[Any]]) -> None:
        if self._task is None and not self.ended.is_set:
            self._task = asyncio.get_running_loop().create_task(self._run())
            tasks.add(self._task)
            self._task.add_done_callback(partial(self._end, tasks))

    async def _run(self) -> Result:
        CURRENT_CALL.set(None)  # The task has a copy of the caller's context, which may be that of a blocking call.
        return await self._work()

    def _end(self, tasks: set[asyncio.Task[Any]], task: asyncio.Task[Result]) -> None:
        tasks.discard(task)
        self._task = None
        self._error = closed_during_call() if task.cancelled() else task.exception()
        if self._error is None:
            self._result = task.result()
        self.ended.set()


class _LoopThread:
    """The background thread and its event loop."""

    def __init__(self, process: _Process) -> None:
        self.loop = NativeEventLoop()
        self.tasks: dict[BackgroundLoop, set[asyncio.Task[Any]]] = {}
        """The calls in progress, for each client that uses the thread."""
        self.closings: dict[BackgroundLoop, _Call[None]] = {}
        self.stopped = Event()
        self._process = process
        start_thread("kvstore client", self._run_loop)

    @property
    def is_this_thread(self) -> bool:
        """True if the caller is running on this thread's event loop."""
        return asyncio._get_running_loop() is self.loop  # noqa: SLF001

    async def close_client(self, client: BackgroundLoop) -> None:
        """Close a client, and stop the event loop if that client was the last one.

        The client's calls are cancelled first, so that no thread waits for them forever. Under gevent and eventlet the
        thread stays, because the loop's own sockets belong to the thread that created it.
        """
        try:
            if client in self.tasks:
                if cancelled := [task for task in self.tasks[client] if task.cancel()]:
                    await asyncio.wait(cancelled)
                await client.on_close()
        finally:
            with self._process.guard:
                self.tasks.pop(client, None)
                self.closings.pop(client, None)
                if not self.tasks and self._process.thread is self and not is_patched():
                    self._process.thread = None
                    self.loop.stop()

    def _run_loop(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())  # This also runs pending callbacks.
        finally:
            self.loop.close()
            self.stopped.set()


class _Process:
    """The background thread of one process, and the lock that guards its start and its end."""

    def __init__(self) -> None:
        self.guard = native_lock()
        self.thread: _LoopThread | None = None


_processes: dict[int, _Process] = {}
"""The state of this process by its id. A forked child ignores the parent's entry, whose lock may be held."""


def _this_process() -> _Process:
    pid = os.getpid()
    return _processes.get(pid) or _processes.setdefault(pid, _Process())


@atexit.register
def _close_all() -> None:
    process = _this_process()
    if (thread := process.thread) is not None:
        deadline_s = monotonic() + EXIT_TIMEOUT_S
        for closing in [client.start_closing() for client in list(thread.tasks)]:
            if closing is not None:
                closing.ended.wait(deadline_s - monotonic())
        if thread is not process.thread:
            thread.stopped.wait(EXIT_TIMEOUT_S)


if hasattr(os, "register_at_fork"):  # A child can have the process id of an ancestor that has ended.
    os.register_at_fork(after_in_child=_processes.clear)
