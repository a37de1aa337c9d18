"""A thread that does one thing after another for an event loop: SQLite's calls block, and the loop must not."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from typing import Any, TypeVar

T = TypeVar("T")
OnDone = Callable[[T | BaseException], None]


class WorkerThread:
    """One thread. A process that ends without ending it does not wait for it.

    A ThreadPoolExecutor would do, and cost twice the processor time that a load takes.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[tuple[asyncio.Future[Any], Callable[[], Any], OnDone[Any] | None] | None] = (
            SimpleQueue()
        )
        Thread(target=self._run, name=name, daemon=True).start()

    def submit(self, work: Callable[[], T], on_done: OnDone[T] | None = None) -> asyncio.Future[T]:
        """Does it after all that was given to it before; what it gives or raises.

        `then` is told that first, on the loop, even if whoever awaits the future is cancelled meanwhile: the work is
        done all the same.
        """
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._jobs.put((future, work, on_done))
        return future

    def stop(self) -> None:
        """Ends behind all that was given to it."""
        self._jobs.put(None)

    def _run(self) -> None:
        while self._run_next_job():  # a call each, so that no rows are held until the next
            pass

    def _run_next_job(self) -> bool:
        job = self._jobs.get()
        if job is None:
            return False
        future, work, on_done = job
        try:
            outcome = work()
        except BaseException as error:
            outcome = error
        with suppress(RuntimeError):  # the loop was closed meanwhile, and nobody waits
            future.get_loop().call_soon_threadsafe(_deliver, future, on_done, outcome)
        return True


def _deliver(future: asyncio.Future[T], on_done: OnDone[T] | None, outcome: T | BaseException) -> None:
    if on_done is not None:
        on_done(outcome)
    if future.done():  # whoever asked was cancelled
        return
    if isinstance(outcome, BaseException):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
