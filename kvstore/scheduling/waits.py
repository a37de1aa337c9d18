"""Sleeps, starts concurrent tasks and waits for them, on an event loop or in a blocking call, whichever is running."""

import asyncio
import math
import threading
from collections.abc import Collection, Coroutine, Iterable
from typing import Any, Protocol, cast

from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.blocking_call import CURRENT_CALL, BlockingTask, suspend
from kvstore.scheduling.tasks import ignore_error, running_loop


class Task[T](Protocol):
    """The methods that an asyncio task and a task of a blocking call have in common."""

    def done(self) -> bool: ...
    def cancel(self) -> object: ...
    def cancelled(self) -> bool: ...
    def result(self) -> T: ...


class Signal(Task[None], Protocol):
    """A task without a coroutine, which is done once set_result() has been called."""

    def set_result(self, result: None, /) -> None: ...


def is_blocking() -> bool:
    """Return True if the running coroutine belongs to a blocking call, and False if it runs on an event loop."""
    return CURRENT_CALL.get() is not None


def caller() -> object:
    """Return the thread that makes the current blocking call, or else the current asyncio task."""
    return threading.current_thread() if is_blocking() else asyncio.current_task()


def now_s() -> float:
    """Return the monotonic time by which sleep() and wait() measure their seconds."""
    return monotonic() if is_blocking() else timers.clock_of(asyncio.get_running_loop())()


def start[T](work: Coroutine[Any, Any, T], *, outlives_call: bool = False) -> Task[T]:
    """Run a coroutine concurrently. The caller must keep the task until it is done.

    A blocking call cancels its unfinished tasks when it ends. With `outlives_call`, the task pauses instead, and
    continues during the client's next call.
    """
    if (call := CURRENT_CALL.get()) is not None:
        return call.start(work, outlives_call)
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(ignore_error)
    return task


def new_signal() -> Signal:
    """Return an object with which one task can wake another that has passed it to wait()."""
    return BlockingTask(None) if is_blocking() else asyncio.get_running_loop().create_future()


async def sleep(seconds: float) -> None:
    """Pause the running task. With 0 seconds, only let other tasks or greenlets run."""
    await (suspend(monotonic() + seconds) if is_blocking() else timers.sleep(seconds))


async def wait(tasks: Collection[Task[Any]], timeout_s: float = math.inf) -> None:
    """Wait until one of the tasks is done or the timeout has passed. The wait never cancels a task."""
    if is_blocking():
        await suspend(monotonic() + timeout_s, awaited=cast("Collection[BlockingTask]", tasks))
    else:
        await timers.wait(cast("Collection[asyncio.Future[Any]]", tasks), timeout_s)


async def stop(tasks: Collection[Task[Any]]) -> None:
    """Cancel the tasks, and wait until they have cleaned up."""
    for task in tasks:
        if _is_stranded(task):
            return
        task.cancel()
    while unfinished := [task for task in tasks if not task.done()]:
        await wait(unfinished)


async def gather[T](works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines concurrently, and return their results in order."""
    tasks = [start(work) for work in works]
    try:
        while unfinished := [task for task in tasks if not task.done()]:
            await wait(unfinished)
        return [task.result() for task in tasks]
    finally:
        for task in tasks:
            if not _is_stranded(task):
                task.cancel()


def _is_stranded(task: Task[Any]) -> bool:
    """Return True if the task's event loop is not the running one, so that the caller must not cancel it.

    That happens when the garbage collector closes a coroutine of a loop that was closed or inherited.
    """
    return isinstance(task, asyncio.Future) and task.get_loop() is not running_loop()
