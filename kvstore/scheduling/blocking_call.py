"""Runs a coroutine to its end on the caller's thread, without an event loop.

A call usually has one task, which waits for one socket. It gets further tasks when it needs a liveness probe or a
second attempt while the first is still open. The thread then blocks in one poll() for all of them. Under gevent and
eventlet, that poll() lets other greenlets run.

Calls share no locks and no tasks, so a signal handler may raise an exception at any point. The exception closes the
call's coroutines, and with them every socket whose exchange is unfinished.
"""

import math
import select
import time
import types
from collections.abc import Collection, Coroutine, Generator, Mapping
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any

from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.process.forks import Process, this_process
from kvstore.process.unpatched import is_patched, monotonic

READABLE: int = getattr(select, "POLLIN", 1)
WRITABLE: int = getattr(select, "POLLOUT", 4)
WAIT_SLICE_S = 0.1
"""The longest single wait. Between two waits, a call notices that its client was closed, and Windows handles Ctrl-C."""

_Condition = tuple[float, int, int, Collection["BlockingTask"]]
"""What a task waits for: a deadline, a file descriptor with its events, or any one of some other tasks."""
_AT_ONCE: _Condition = (0.0, -1, 0, ())


@types.coroutine
def suspend(
    deadline_s: float, fd: int = -1, events: int = 0, awaited: Collection[BlockingTask] = ()
) -> Generator[_Condition, bool, bool]:
    """Pause a task until the deadline, one of the socket's events or the end of an awaited task.

    Return True if the socket is ready.
    """
    return (yield deadline_s, fd, events, awaited)


def _wait_for_sockets(events_by_fd: Mapping[int, int], deadline_s: float) -> Collection[int]:
    """Block until a socket is ready or has failed, but at most for one slice, and return the ready descriptors.

    The functions of `select` and `time` are looked up each time, because a server may monkey-patch them late.
    """
    left_s = deadline_s - monotonic()
    timeout_s = WAIT_SLICE_S if left_s > WAIT_SLICE_S else left_s if left_s > 0 else 0.0
    if not events_by_fd:
        if timeout_s > 0 or is_patched():
            time.sleep(timeout_s)
        return ()
    if hasattr(select, "poll"):
        poll = select.poll()
        for fd, events in events_by_fd.items():
            poll.register(fd, events)
        return dict(poll.poll(timeout_s * 1000))
    # Windows and eventlet have no poll(). Windows reports a failed connection in the third list.
    reading, writing = ([fd for fd in events_by_fd if events_by_fd[fd] & event] for event in (READABLE, WRITABLE))
    return {fd for ready in select.select(reading, writing, writing, timeout_s) for fd in ready}


def closed_during_call() -> OutcomeUnknown:
    """Return the error for a call that was in progress when its client was closed."""
    return OutcomeUnknown(
        "Outcome unknown: the client was closed during this call, so the request may or may not have been applied."
    )


def forked_during_call() -> OutcomeUnknown:
    """Return the error that a forked child gets for a call that was in progress, such as that of another greenlet."""
    return OutcomeUnknown(
        "Outcome unknown: the process forked during this call, which continues only in the parent process. "
        "Do not repeat a write in the child."
    )


class BlockingTask:
    """One coroutine of a blocking call, with the methods of an asyncio task."""

    __slots__ = ("condition", "error", "is_cancelled", "is_done", "outlives_call", "value", "work")

    def __init__(self, work: Coroutine[Any, Any, Any] | None, outlives_call: bool = False) -> None:
        self.work = work
        self.outlives_call = outlives_call
        self.condition = _AT_ONCE
        self.is_done = self.is_cancelled = False
        self.value: Any = None
        self.error: KvstoreError | None = None

    def done(self) -> bool:
        return self.is_done

    def cancelled(self) -> bool:
        return self.is_cancelled

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value

    def set_result(self, result: Any, /) -> None:
        self.value = result
        self.is_done = True

    def cancel(self) -> None:
        """Close the coroutine, which runs its `finally` clauses at once."""
        if not self.is_done:
            self.is_done = self.is_cancelled = True
            if self.work is not None:
                self.work.close()


class BlockingCall:
    """The tasks of one synchronous call."""

    __slots__ = ("_process", "_runner", "_running", "_tasks")

    def __init__(self, runner: BlockingRunner, process: Process, main: BlockingTask) -> None:
        self._process = process
        self._runner = runner
        self._running = main
        self._tasks = [main]

    def start(self, work: Coroutine[Any, Any, Any], outlives_call: bool) -> BlockingTask:
        """Add a task, which begins when the running task waits."""
        task = BlockingTask(work, outlives_call or self._running.outlives_call)
        self._tasks.append(task)
        return task

    def may_block(self) -> bool:
        """Return True if no other task or greenlet needs the thread, so that the running task may wait by itself.

        That saves suspending and resuming each of its coroutines, which is a tenth of the cost of a get.
        """
        return len(self._tasks) == 1 and not is_patched()

    def run(self) -> Any:
        """Run all tasks until the first one has ended, and return its result."""
        CURRENT_CALL.set(self)
        main = self._running
        paused = self._runner.paused_tasks
        try:
            if paused:
                with suppress(IndexError):  # Another thread has just taken them.
                    self._tasks += paused.pop()
            self._step(main, False)
            while not main.is_done:
                self._wait_and_step()
            if len(self._tasks) > 1:
                self._end_other_tasks()
        except BaseException:
            for task in self._tasks:  # A task that outlives the call may have been interrupted too.
                task.cancel()
            raise
        return main.result()

    def _wait_and_step(self) -> None:
        """Wait until some task can continue, and run each such task up to its next wait."""
        if self._runner.is_closed:
            raise closed_during_call()
        waiting = []
        events_by_fd = {}
        first_deadline_s = math.inf
        for task in self._tasks:
            if not task.is_done:
                waiting.append(task)
                deadline_s, fd, events, awaited = task.condition
                if events:
                    events_by_fd[fd] = events
                if awaited and any(map(BlockingTask.done, awaited)):
                    task.condition = _AT_ONCE
                    deadline_s = 0.0
                first_deadline_s = min(first_deadline_s, deadline_s)
        self._tasks = waiting
        ready = _wait_for_sockets(events_by_fd, first_deadline_s)
        if not self._process.is_current():
            raise forked_during_call()
        for task in waiting:
            deadline_s, fd, _, _ = task.condition
            if not task.is_done and (fd in ready or deadline_s <= monotonic()):
                self._step(task, fd in ready)

    def _step(self, task: BlockingTask, is_ready: bool) -> None:
        """Resume a task. Any exception but a KvstoreError ends the whole call, as it may come from a signal handler."""
        assert task.work is not None
        self._running = task
        try:
            task.condition = task.work.send(is_ready or None)
        except StopIteration as ended:
            task.value = ended.value
            task.is_done = True
        except KvstoreError as error:
            task.error = error
            task.is_done = True

    def _end_other_tasks(self) -> None:
        for task in self._tasks:
            if not task.outlives_call:
                task.cancel()
            elif task.condition is _AT_ONCE and not task.is_done:
                self._step(task, False)  # No later call may come, and Python warns about a coroutine that never began.
        if unfinished := [task for task in self._tasks if not task.is_done]:
            self._runner.paused_tasks.append(unfinished)


CURRENT_CALL: ContextVar[BlockingCall | None] = ContextVar("kvstore_blocking_call", default=None)
"""The blocking call that the running code belongs to. Each thread and each greenlet has its own value."""


class BlockingRunner:
    """Runs the blocking calls of one client. Any number of threads and greenlets may use it."""

    def __init__(self) -> None:
        self.is_closed = False
        self.paused_tasks: list[list[BlockingTask]] = []
        """The unfinished tasks that earlier calls have left for later ones, in groups that wait for each other."""
        self.process: Process | None = None
        """The process that made the last call."""

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that waits only through waits.py, and return its result."""
        try:
            if self.process is None or not self.process.is_current():
                self.paused_tasks = []  # Their sockets belong to the parent process.
                self.process = this_process()
            # The call gets a context of its own, so that no exception can leave CURRENT_CALL set.
            result: T = copy_context().run(BlockingCall(self, self.process, BlockingTask(work)).run)
        except BaseException as error:
            work.close()  # Otherwise Python warns if it has not started.
            if self.is_closed and type(error) is RuntimeError:  # The call may have sent other requests before this one.
                raise closed_during_call() from error
            raise
        return result

    def close(self) -> None:
        """Make the calls in progress fail soon, and drop the paused tasks."""
        self.is_closed = True
        self.paused_tasks = []
