"""Runs the requests that give up a lock or a registered key, which must outlive their caller and its event loop.

`asyncio.run()` cancels all tasks when it ends, and then closes the loop's asynchronous generators. One such generator
restarts the cancelled cleanups, and gives them a moment to finish. Those that are still unfinished run again on the
client's next event loop, so every cleanup must be safe to repeat. It must not use an asynchronous generator, such as
an `asynccontextmanager`, which the ending loop would close under it.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvstore.process.forks import abandon, this_process
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import cancel_from_anywhere, ignore_error, running_loop, start_background_task

RETRY_S = 0.2
"""The pause before a cleanup that has failed is tried again."""
IN_FLIGHT_S = 0.2
"""The pause after which a cleanup is repeated, if it may have overtaken the cancelled request that it undoes."""
GRACE_S = 2.0
"""How long cleanups may delay the end of an event loop or a cancelled close(). A healthy store needs far less."""
RETRIES_MAX = 10_000
"""The most failed cleanups that are remembered. The limit only bounds memory use during a long outage."""

Attempt = Callable[[], Awaitable[bool]]
"""A function that tries a cleanup once, within a time limit, and returns False if it should be called again later."""


@dataclass(eq=False)
class _Cleanup:
    work: Callable[[], Coroutine[Any, Any, None]]
    name: str
    task: asyncio.Task[None] | None = None
    is_waiting: bool = False
    """True if this cleanup closes the client, and so waits for the others. Two of them must not wait for each other."""


class Cleanups:
    """The unfinished cleanups of one backend and its client. A forked child leaves those of its parent alone."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._process = this_process()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_end: AsyncGenerator[None] | None = None
        self._resume_timer: asyncio.TimerHandle | None = None
        self._unfinished: dict[_Cleanup, None] = {}
        """The cleanups that close() waits for, oldest first."""
        self._retries: dict[Attempt, asyncio.Task[None] | None] = {}
        """The cleanups that have failed, oldest first."""
        self._is_closed = False

    def _reset_if_forked(self) -> None:
        if not self._process.is_current():
            abandon((self._unfinished, self._retries))
            self._reset()

    @property
    def is_pending(self) -> bool:
        return self._process.is_current() and bool(self._unfinished or self._retries)

    @property
    def includes_current_task(self) -> bool:
        task = asyncio.current_task() if running_loop() else None
        return task is not None and task in [*(each.task for each in list(self._unfinished)), *self._retries.values()]

    def open(self, stop_helpers: Callable[[], Awaitable[None]] | None = None) -> None:
        """Switch to the running event loop, and continue the cleanups of the previous one on it.

        At the end of the loop, `stop_helpers` is awaited to end the backend's tasks that the cleanups have started.
        """
        self._reset_if_forked()
        self._is_closed = False
        if self._loop is not (loop := asyncio.get_running_loop()):
            self._loop = loop
            self._resume_timer = None
            self._retrying = asyncio.Lock()
            self._loop_end = _call_at_loop_end(partial(self._end_loop, stop_helpers))
            for attempt in self._stop_retries():
                self._unfinished[_Cleanup(partial(self.try_or_retry, attempt), "kvstore cleanup")] = None
        self._resume()

    def start(self, work: Callable[[], Coroutine[Any, Any, None]], name: str) -> asyncio.Task[None]:
        """Run a cleanup in a task of the running event loop. If that task is cancelled, run the cleanup again."""
        self._reset_if_forked()
        cleanup = _Cleanup(work, name)
        task = self._start(cleanup)
        self._unfinished[cleanup] = None
        return task

    def keep_trying(self, attempt: Attempt) -> asyncio.Task[None] | None:
        """Call `attempt` in the background until it returns True, and return the task of the first call.

        If the garbage collector calls this method outside the event loop, the first call is put off.
        """
        if self._loop is not None and self._loop is running_loop():
            return self.start(partial(self.try_or_retry, attempt), "kvstore cleanup")
        self._unfinished[_Cleanup(partial(self.try_or_retry, attempt), "kvstore cleanup")] = None
        return None

    async def try_or_retry(self, attempt: Attempt) -> None:
        """Call `attempt` now, and leave it to retry() if it fails."""
        if not await attempt():
            self.retry(attempt)

    def retry(self, attempt: Attempt) -> None:
        """Like keep_trying(), for a cleanup that has just failed. close() does not wait for it."""
        if self._is_closed:
            return
        # The first and the last request of an outage are the likeliest to have been applied.
        if len(self._retries) >= RETRIES_MAX and (dropped := self._retries.popitem()[1]) is not None:
            cancel_from_anywhere(dropped)
        self._retries[attempt] = None
        self._start_retry(attempt)

    async def finish(self) -> None:
        """Wait for all cleanups that have not failed yet."""
        try:
            await self._wait()
        except asyncio.CancelledError:  # The caller is about to close the connections that the cleanups need.
            await self._finish_briefly()
            raise

    async def close(self) -> None:
        """Finish the cleanups, and abandon those that fail."""
        try:
            await self.finish()
        finally:
            self._is_closed = True
            self._loop_end = None
            tasks = [task for task in self._retries.values() if task is not None and task.get_loop() is running_loop()]
            self._stop_retries()
        if tasks:
            await asyncio.wait(tasks)

    async def _wait(self) -> None:
        caller, loop = asyncio.current_task(), asyncio.get_running_loop()
        while self.is_pending:
            self._resume()
            unfinished = list(self._unfinished)
            if own := next((each for each in unfinished if each.task is caller), None):
                own.is_waiting = True
            others = [each.task for each in unfinished if not (own and each.is_waiting)]
            if not (tasks := [task for task in others if task and task.get_loop() is loop and not task.done()]):
                return
            await asyncio.wait(tasks)

    async def _finish_briefly(self) -> None:
        with suppress(TimeoutError):
            async with timers.timeout(GRACE_S):
                await self._wait()

    async def _end_loop(self, stop_helpers: Callable[[], Awaitable[None]] | None) -> None:
        """Finish the cleanups if possible, and leave no task running."""
        await self._finish_briefly()
        tasks = filter(None, [*(cleanup.task for cleanup in list(self._unfinished)), *self._retries.values()])
        if cancelled := [task for task in tasks if task.get_loop() is running_loop() and task.cancel()]:
            await asyncio.wait(cancelled)
        if stop_helpers is not None:
            await stop_helpers()

    def _start(self, cleanup: _Cleanup) -> asyncio.Task[None]:
        async def run() -> None:
            cleanup.task = asyncio.current_task()  # An eager task runs before it is returned.
            await cleanup.work()

        task = cleanup.task = start_background_task(run(), cleanup.name)
        task.add_done_callback(partial(self._on_done, cleanup))
        return task

    def _on_done(self, cleanup: _Cleanup | None, task: asyncio.Task[None]) -> None:
        ignore_error(task)
        if task.cancelled():
            if self._resume_timer is None and self._loop is task.get_loop() and not self._is_closed:
                # The timer also keeps this object alive until the loop ends, if the application has dropped its client.
                self._resume_timer = self._loop.call_later(GRACE_S, self._resume)
        elif cleanup is not None:
            self._unfinished.pop(cleanup, None)

    def _resume(self) -> None:
        """Restart the cleanups whose task was cancelled, or belongs to an event loop that has stopped."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
            self._resume_timer = None
        for cleanup in list(self._unfinished):
            task = cleanup.task
            if task is None or task.cancelled() or not (task.done() or task.get_loop().is_running()):
                self._start(cleanup)
            elif task.done():
                self._unfinished.pop(cleanup, None)
        for attempt, task in list(self._retries.items()):
            if task is None or task.done():
                self._start_retry(attempt)

    def _start_retry(self, attempt: Attempt) -> None:
        if self._loop is running_loop():
            task = self._retries[attempt] = start_background_task(self._retry(attempt), "kvstore cleanup retries")
            task.add_done_callback(partial(self._on_done, None))

    async def _retry(self, attempt: Attempt) -> None:
        with suppress(Exception):  # The client was closed.
            while True:
                await timers.sleep(RETRY_S)
                async with self._retrying:  # One request at a time spares a store that is recovering.
                    if await attempt():
                        break
        self._retries.pop(attempt, None)

    def _stop_retries(self) -> list[Attempt]:
        retries, self._retries = self._retries, {}
        for task in filter(None, retries.values()):
            if self._process.is_current():
                cancel_from_anywhere(task)
        return list(retries)


def _call_at_loop_end(function: Callable[[], Awaitable[None]]) -> AsyncGenerator[None] | None:
    """Await a function in the running loop's shutdown_asyncgens(), unless the caller drops the result before then."""
    if getattr(running_loop(), "_asyncgens_shutdown_called", False):
        return None

    async def wait_for_shutdown() -> AsyncGenerator[None]:
        try:
            yield
        finally:
            await function()

    generator = wait_for_shutdown()
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(hooks.firstiter, lambda _: None)  # The loop's finalizer would close a dropped generator.
    try:
        first_step = generator.asend(None)
    finally:
        sys.set_asyncgen_hooks(*hooks)
    with suppress(StopIteration):
        first_step.send(None)
    return generator
