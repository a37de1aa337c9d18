"""Helpers for asyncio tasks, futures and callbacks.

The event loop holds only weak references to tasks, and a task that is never awaited fails silently. So every background
task is started through a Tasks object, which keeps a reference, logs a failure and cancels the task at shutdown.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import structlog

CANCEL_AGAIN_S = 0.5
"""How long to wait before a task is cancelled again. A task normally stops well within this time."""
log = structlog.get_logger()


def call_safely(callback: Callable[..., object], *arguments: object) -> None:
    """Call `callback`, and log any exception that it raises instead of passing the exception to the caller."""
    try:
        callback(*arguments)
    except Exception:
        log.exception("a callback failed", callback=getattr(callback, "__qualname__", repr(callback)))


def set_result_once[Result](future: asyncio.Future[Result], result: Result) -> None:
    """Set the result of the future, unless the future is already done or cancelled."""
    if not future.done():
        future.set_result(result)


async def await_callback[Result](begin: Callable[[Callable[[Result], None]], object]) -> Result:
    """Call `begin` with a callback, and return the first value that the callback gets."""
    future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    begin(partial(set_result_once, future))
    return await future


async def await_with_timer[Result](
    future: asyncio.Future[Result], first_s: float, on_timer: Callable[[], float]
) -> Result:
    """Await the future, and call `on_timer` after `first_s` seconds if the future is still pending.

    `on_timer` may resolve the future, and returns the seconds until its next call.
    """
    check = _RepeatedCheck(future, first_s, on_timer)
    try:
        return await future
    finally:
        check.timer.cancel()


class _RepeatedCheck:
    def __init__(self, future: asyncio.Future[Any], first_s: float, on_timer: Callable[[], float]) -> None:
        self._future = future
        self._on_timer = on_timer
        self.timer = future.get_loop().call_later(first_s, self._run)

    def _run(self) -> None:
        if not self._future.done():
            try:
                self.timer = self._future.get_loop().call_later(self._on_timer(), self._run)
            except Exception as error:
                self._future.set_exception(error)


async def poll_until(condition: Callable[[], bool], timeout_s: float, interval_s: float = 0.02) -> None:
    """Poll `condition` until it is true or the timeout expires. No error is raised on timeout.

    Use this for rare waits, where signalling an event would add a cost to every request.
    """
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    while not condition() and now_s() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(interval_s)


class Tasks:
    """Owns the background tasks of one node: keeps them alive, logs their failures and cancels them at shutdown."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, work: Coroutine[Any, Any, Any], name: str, *, is_eager: bool = False) -> asyncio.Task[Any]:
        """Start `work` as a background task. If the task fails, the error is logged with `name`.

        Pass functions to `work`, not coroutines. If the task is cancelled before it starts, nothing would await them.
        With `is_eager`, the work runs until its first wait before this returns.
        """
        loop = asyncio.get_running_loop()
        task = asyncio.Task(work, name=name, eager_start=True) if is_eager else loop.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def report(self, work: Callable[[], Awaitable[Any]], on_outcome: Callable[[Any], None], name: str) -> None:
        """Start `work` as a background task, and pass its result or its exception to `on_outcome`."""

        async def run() -> None:
            try:
                outcome = await work()
            except Exception as error:
                outcome = error
            on_outcome(outcome)

        self.spawn(run(), name)

    def keep_running(
        self, task: asyncio.Task[Any] | None, work: Callable[[], Coroutine[Any, Any, Any]], name: str
    ) -> asyncio.Task[Any]:
        """Return `task` if it is still running. Otherwise start `work` as a new task and return that task."""
        return self.spawn(work(), name) if task is None or task.done() else task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a background task failed", task=task.get_name(), exc_info=error)

    async def cancel_all(self) -> None:
        """Cancel all running tasks and wait until they have finished.

        Cancellation is repeated if necessary, because a task can catch it, or wait again while it cleans up.
        """
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=CANCEL_AGAIN_S)
