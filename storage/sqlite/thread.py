"""A worker thread that runs blocking SQLite calls in order, so that they do not block the event loop."""

import asyncio
from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from typing import Any

type OnDone[T] = Callable[[T | BaseException], None]


class DatabaseThread:
    """A daemon thread that runs submitted functions one at a time. It never delays the exit of the process.

    A ThreadPoolExecutor would also work, but it uses much more CPU time per call.
    """

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[asyncio.Future[Any], Callable[[], Any], OnDone[Any] | None] | None] = (
            SimpleQueue()
        )
        Thread(target=self._run, name=name, daemon=True).start()

    def submit[T](self, work: Callable[[], T], on_done: OnDone[T] | None = None) -> asyncio.Future[T]:
        """Queue `work` to run in the thread, and return a future for its result or exception.

        `on_done` is called on the event loop with that result or exception, before the future completes. Both `work`
        and `on_done` run even if the future is cancelled.
        """
        future: asyncio.Future[T] = self._loop.create_future()
        self._jobs.put((future, work, on_done))
        return future

    def stop(self) -> None:
        """Make the thread exit after it has run all functions submitted so far."""
        self._jobs.put(None)

    def _run(self) -> None:
        while self._run_next_job():  # One call per job frees the job's data before the thread waits for the next.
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
        try:  # noqa: SIM105 - suppress() would keep the GIL from the event loop that has just been woken
            self._loop.call_soon_threadsafe(_deliver, future, on_done, outcome)
        except RuntimeError:  # The event loop has been closed, so nothing waits for the result.
            pass
        return True


def _deliver[T](future: asyncio.Future[T], on_done: OnDone[T] | None, outcome: T | BaseException) -> None:
    if on_done is not None:
        on_done(outcome)
    if future.done():  # The caller was cancelled.
        return
    if isinstance(outcome, BaseException):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
