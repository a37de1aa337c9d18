"""The background thread whose event loop does the work that goes on between the calls of synchronous clients.

That work is renewing leases, reading watches and following a cluster's members. The calls of a backend that needs an
event loop, such as etcd, run here too.

A process has at most one such thread. It starts when a client first needs it, and ends when the last of those clients
is closed. Each use compares the process id, because servers such as uWSGI fork without running Python's fork hooks.

A destructor or a signal handler can close an object at any point of any thread. Closing therefore takes no lock and
starts no thread. It waits for the background thread only where that is safe, and never without a time limit.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore.backends.store import TIMEOUT_S
from kvstore.client.client_loop import Work
from kvstore.errors import KvstoreError
from kvstore.process.forks import PerProcess
from kvstore.process.unpatched import NativeRLock, is_patched, monotonic
from kvstore.scheduling.blocking_call import CURRENT_CALL, closed_during_call, forked_during_call
from kvstore.scheduling.native_loop import NativeEventLoop
from kvstore.scheduling.shutdown import ShutdownGuard, call_after_exit_handlers
from kvstore.scheduling.tasks import running_loop
from kvstore.scheduling.threads import Event, may_wait_for_threads, start_thread

EXIT_TIMEOUT_S = 1.0
"""How long a program that exits without close() waits for its connections to close cleanly."""
CLOSE_MARGIN_S = 5.0
"""How much longer than a call's timeout a caller waits for an object to close.

Only a caller that blocks the background thread, for example by holding a lock of the application, waits that long.
"""


class BackgroundLoop:
    """One client's handle to the shared background event loop. Any number of threads may use it."""

    shutdown = ShutdownGuard()

    def __init__(self, on_close: Work[None], timeout_s: float = TIMEOUT_S) -> None:
        """Create the handle. `on_close` runs on the event loop when the handle is closed, if it was used."""
        self.on_close = on_close
        self.is_closed = False
        self._close_wait_s = timeout_s + CLOSE_MARGIN_S

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop, if this client has used it in this process and has not finished closing."""
        thread = _process_state.get().thread
        return thread.loop if thread is not None and self in thread.tasks else None

    def run[Result](self, work: Work[Result]) -> Result:
        """Run a coroutine on the background loop, and return its result. An interruption such as Ctrl-C cancels it."""
        if self.shutdown.is_finalizing():
            raise RuntimeError("The client is closed, because the program is exiting.")
        process = _process_state.get()
        if process.is_blocked_by_caller:
            raise RuntimeError(
                "A synchronous client cannot be called from its own background thread, for example in a "
                "progress callback, because the call would wait for itself."
            )
        call = _Call(work)
        try:
            self._submit(process, call)
            call.ended.wait()
        except BaseException:
            call.cancel()
            raise
        if call.is_inherited:  # Even a result belongs to the parent, because it may be the grant of a lock.
            raise forked_during_call()
        return call.result()

    def start(self, work: Work[None]) -> None:
        """Start a coroutine on the background loop without waiting for it. Closing the client cancels it."""
        if self.shutdown.is_finalizing():
            raise RuntimeError("The client is closed, because the program is exiting.")
        self._submit(_process_state.get(), _Call(work))

    def _submit(self, process: _ProcessState, call: _Call[Any]) -> None:
        try:  # The guard is acquired inside the try block, so that a signal handler's exception cannot leave it held.
            process.guard.acquire()  # It ensures that the call is scheduled before the loop stops.
            if self.is_closed:
                raise RuntimeError("The client is closed.")
            thread = process.thread = process.thread or _LoopThread(process)
            thread.tasks.setdefault(self, set())
            call.submit(thread, self)
            if self.is_closed:  # close() takes no lock, and may not have seen that the client uses the thread.
                self.start_closing()
        finally:
            try:  # noqa: SIM105 - a signal handler could run inside suppress(), before the release
                process.guard.release()
            except RuntimeError:  # It was not acquired.
                pass

    def finish(self, work: Work[None], close_soon: Callable[[], None]) -> None:
        """Close one of the client's objects, with the coroutine `work` if the caller can wait for it.

        Otherwise, or if the wait ends early, call `close_soon`. That function must not block, and must have no effect
        on an object that `work` has begun to close.
        """
        if self.shutdown.closes_at_shutdown(close_soon):
            return
        process = _process_state.get()
        thread = process.thread
        call = _Call(work)
        try:
            if thread is not None and self in thread.tasks and process.may_wait():
                call.submit(thread, self)
                call.ended.wait(self._close_wait_s, unless=thread.stopped)
        except BaseException:
            if not call.has_started:
                call.cancel()
                with suppress(KvstoreError, RuntimeError):
                    close_soon()
            raise
        if call.has_finished:
            call.result()
        elif not call.has_started:
            call.cancel()
            close_soon()

    def close(self) -> bool:
        """Close the client in this process, and wait for its cleanup if that is safe. A second call has no effect.

        Return False if `on_close` will not run, because the client does not use the thread or that thread is frozen.
        """
        self.is_closed = True
        if self.shutdown.is_finalizing():
            return False
        process = _process_state.get()
        thread = process.thread
        closing = self.start_closing()
        if thread is not None and closing is not None and process.may_wait():
            closing.ended.wait(self._close_wait_s, unless=thread.stopped)
            if closing.has_finished:
                closing.result()
            if thread is not process.thread:
                thread.stopped.wait(EXIT_TIMEOUT_S)
        return closing is not None

    def start_closing(self) -> _Call[None] | None:
        """Schedule the client's cleanup once, and return it, or None if there is nothing to clean up."""
        self.is_closed = True
        thread = _process_state.get().thread
        if thread is None or self not in thread.tasks:
            return None
        closing = thread.closings.setdefault(self, _Call(partial(thread.close_client, self)))
        closing.submit(thread, None)
        return closing


class _Call[Result]:
    """A coroutine that runs on the background loop while another thread waits for it."""

    def __init__(self, work: Work[Result]) -> None:
        self._work = work
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Result] | None = None
        """The running task. It is freed on the loop, because its finalizer would swallow a signal's exception."""
        self._result: Result
        self._error: BaseException | None = None
        self._is_cancelled = False
        self.has_started = False
        self.has_finished = False
        """True if the coroutine has returned or raised an error, and was not cancelled."""
        self.ended = Event()

    @property
    def is_inherited(self) -> bool:
        """True in a child that was forked during the call, and so lacks the thread that runs it."""
        return not self.ended.process.is_current()

    def submit(self, thread: _LoopThread, client: BackgroundLoop | None) -> None:
        """Start the coroutine unless it has started. Closing `client` cancels it."""
        self._loop = thread.loop
        with suppress(RuntimeError):  # The loop has ended.
            thread.loop.call_soon_threadsafe(self._start, thread, client)

    def cancel(self) -> None:
        """Cancel the coroutine if it has not ended."""
        self._is_cancelled = True
        if self._loop is not None and not self.is_inherited:
            with suppress(RuntimeError):  # The loop has ended.
                self._loop.call_soon_threadsafe(lambda: self._task is not None and self._task.cancel())

    def result(self) -> Result:
        """Return the result of the coroutine, or raise its error, after `ended` is set."""
        if self._error is not None:
            raise self._error
        return self._result

    def _start(self, thread: _LoopThread, client: BackgroundLoop | None) -> None:
        if self._task is not None or self.ended.is_set:
            return
        if self._is_cancelled or (client is not None and (client.is_closed or client not in thread.tasks)):
            self._error = closed_during_call()
            self.ended.set()
            return
        tasks = set() if client is None else thread.tasks[client]
        self._task = thread.loop.create_task(self._run())
        tasks.add(self._task)
        self._task.add_done_callback(partial(self._end, tasks))

    async def _run(self) -> Result:
        self.has_started = True
        CURRENT_CALL.set(None)  # The task has a copy of the caller's context, which may be that of a blocking call.
        return await self._work()

    def _end(self, tasks: set[asyncio.Task[Any]], task: asyncio.Task[Result]) -> None:
        tasks.discard(task)
        self._task = None
        self._error = closed_during_call() if task.cancelled() else task.exception()
        if self._error is None:
            self._result = task.result()
        self.has_finished = not task.cancelled()
        self.ended.set()


class _LoopThread:
    """The background thread and its event loop."""

    def __init__(self, process: _ProcessState) -> None:
        self.loop = NativeEventLoop()
        self.tasks: dict[BackgroundLoop, set[asyncio.Task[Any]]] = {}
        """The calls in progress, for each client that uses the thread."""
        self.closings: dict[BackgroundLoop, _Call[None]] = {}
        self.stopped = Event()
        self._process = process
        start_thread("kvstore client", self._run_loop)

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


class _ProcessState:
    """The background thread of one process, and the lock that guards its start and its end."""

    def __init__(self) -> None:
        self.guard = NativeRLock()
        self.thread: _LoopThread | None = None

    @property
    def is_blocked_by_caller(self) -> bool:
        """True if the caller runs on the event loop, or has interrupted code that holds the guard."""
        thread = self.thread
        return (thread is not None and thread.loop is running_loop()) or self.guard.is_held_by_this_thread()

    def may_wait(self) -> bool:
        return not self.is_blocked_by_caller and may_wait_for_threads()


_process_state = PerProcess(_ProcessState)


def _close_all() -> None:
    process = _process_state.get()
    if (thread := process.thread) is not None:
        deadline_s = monotonic() + EXIT_TIMEOUT_S
        for closing in [client.start_closing() for client in list(thread.tasks)]:
            if closing is not None:
                closing.ended.wait(deadline_s - monotonic())
        if thread is not process.thread:
            thread.stopped.wait(EXIT_TIMEOUT_S)


call_after_exit_handlers(_close_all)
