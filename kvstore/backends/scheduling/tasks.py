"""Starts and cancels the asyncio tasks that outlive a call, whose event loop may end before they do."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running on this thread, if there is one."""
    loop: asyncio.AbstractEventLoop | None = asyncio._get_running_loop()  # noqa: SLF001 - asyncio exports it
    return loop


def start_background_task(work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Start a task that asyncio does not report if its loop is closed first. The caller must keep the task."""
    task = asyncio.get_running_loop().create_task(work, name=name)
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001
    return task


def ignore_error(future: asyncio.Future[Any]) -> None:
    """As a done callback, keep asyncio from logging an error that nobody may ask for."""
    if not future.cancelled():
        future.exception()


def cancel_from_anywhere(task: asyncio.Future[Any]) -> None:
    """Cancel a task of this process from any thread. The task's event loop may be stopped or closed."""
    if task.get_loop() is running_loop():
        task.cancel()
    elif not task.done():
        with suppress(RuntimeError):  # The loop is closed.
            task.get_loop().call_soon_threadsafe(task.cancel)


async def wait_until_ended(task: asyncio.Future[Any] | None) -> None:
    """Wait for a task without raising its error. A task of another event loop is not waited for."""
    if task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop():
        await asyncio.wait([task])
