"""Tasks: every background task has an owner that keeps it, hears of its failure and ends it.

The event loop holds only weak references to tasks, and a task nobody awaits dies in silence.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import structlog

CANCEL_AGAIN_S = 0.5
"""Longer than a task of ours takes to end."""
Result = TypeVar("Result")
log = structlog.get_logger()


def call_safely(callback: Callable[..., object], *arguments: object) -> None:
    """Calls back somebody whose fault must not become the caller's: what it raises is logged and goes no further."""
    try:
        callback(*arguments)
    except Exception:
        log.exception("a callback failed", callback=getattr(callback, "__qualname__", repr(callback)))


def set_result_once(future: asyncio.Future[Result], result: Result) -> None:
    """Gives the future its result, unless it has one, or whoever awaited it was cancelled."""
    if not future.done():
        future.set_result(result)


async def await_with_timer(future: asyncio.Future[Result], first_s: float, on_timer: Callable[[], float]) -> Result:
    """Await the future, and call `look` after `first_s` seconds while it is pending.

    `look` may resolve the future, and returns the seconds until its next call. This costs less than asyncio.wait().
    """
    repeating = _RepeatingTimer(future, first_s, on_timer)
    try:
        return await future
    finally:
        repeating.timer.cancel()


class _RepeatingTimer:
    """The repeating timer of watched()."""

    def __init__(self, future: asyncio.Future[Any], first_s: float, on_timer: Callable[[], float]) -> None:
        self._future = future
        self._on_timer = on_timer
        self.timer = future.get_loop().call_later(first_s, self._tick)

    def _tick(self) -> None:
        if not self._future.done():
            self.timer = self._future.get_loop().call_later(self._on_timer(), self._tick)


async def poll_until(condition: Callable[[], bool], timeout_s: float, interval_s: float = 0.02) -> None:
    """Returns when it is true, or the time is up: for rare waits, where an event would cost each request something."""
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    while not condition() and now_s() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(interval_s)


class Tasks:
    """The tasks of one node."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Starts the work; if it fails, that is logged under its name."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def keep_running(
        self, task: asyncio.Task[Any] | None, work: Callable[[], Coroutine[Any, Any, Any]], name: str
    ) -> asyncio.Task[Any]:
        """The task, if it still runs; else the work begins anew."""
        return self.spawn(work(), name) if task is None or task.done() else task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a background task failed", task=task.get_name(), exc_info=error)

    async def cancel_all(self) -> None:
        """Cancels what still runs and waits for its end.

        More than once if need be: wait_for() of Python 3.11 swallows it where what it waits for comes just then.
        """
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=CANCEL_AGAIN_S)
