"""Starts and cancels the asyncio tasks that outlive a call, whose event loop may end before they do."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Any


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running on this thread, if there is one."""
    loop: asyncio.AbstractEventLoop | None = asyncio._get_running_loop()  # noqa: SLF001 - asyncio exports it
    return loop


def start_background_task[T](work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Start a task that asyncio does not report if its loop is closed first. The caller must keep the task."""
    task = asyncio.get_running_loop().create_task(work, name=name)
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001
    return task


async def close_stream(stream: AsyncGenerator[Any]) -> None:
    """Close a generator that a background task has read.

    If the task is garbage collected while it waits for an item, the generator counts as running and cannot be closed.
    """
    if not getattr(stream, "ag_running", False):
        await stream.aclose()


def ignore_error(future: asyncio.Future[Any]) -> None:
    """As a done callback, keep asyncio from logging an error that nobody may ask for."""
    if not future.cancelled():
        future.exception()


def call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function now if this thread runs the loop, and otherwise schedule it there, unless the loop is closed."""
    if loop is running_loop():
        function()
    else:
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(function)


def cancel_from_anywhere(task: asyncio.Future[Any]) -> None:
    """Cancel a task of this process from any thread. The task's event loop may be stopped or closed."""
    if task.get_loop() is running_loop() or not task.done():
        call_on_loop(task.get_loop(), task.cancel)


async def wait_until_ended(task: asyncio.Future[Any] | None) -> None:
    """Wait for a task without raising its error. A task of another event loop is not waited for."""
    if task is None or task.done() or (loop := task.get_loop()) is not asyncio.get_running_loop():
        return
    ended = loop.create_future()

    def wake(_: object) -> None:
        if not ended.done():
            ended.set_result(None)

    task.add_done_callback(wake)
    try:
        await ended
    finally:
        task.remove_done_callback(wake)
