"""Tracks the event loop of an asynchronous client, and closes the client's objects there if the caller cannot wait.

Each object that needs closing has two methods for it. The public coroutine waits for the store. The other method works
on any thread and never waits: it ends the object's background work, and leaves the requests to the client's loop.
"""

import asyncio
import inspect
import sys
import traceback
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Protocol

from kvstore.process.forks import abandon, this_process
from kvstore.scheduling.cleanups import Cleanups
from kvstore.scheduling.shutdown import ShutdownGuard
from kvstore.scheduling.tasks import running_loop

type Work[Result] = Callable[[], Coroutine[Any, Any, Result]]


class RunOnLoop(Protocol):
    def __call__[Result](self, work: Work[Result], close_soon: Callable[[], None] | None = None) -> Result:
        """Run a coroutine on the background loop of a synchronous client, and return its result.

        A coroutine that closes an object comes with `close_soon`, which is called instead if the caller cannot wait.
        """


class ClientLoop:
    """The event loop that a client was last used on. The client shares it with its locks, watches and registrations."""

    _shutdown = ShutdownGuard()

    def __init__(self, cleanups: Cleanups | None = None) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = this_process()
        self._queued: deque[Work[None]] = deque()
        self.cleanups = cleanups or Cleanups()
        self.resume_functions: set[Callable[[], None]] = set()
        """The client calls these on each new loop, for mirrors that the application may neither keep nor read."""

    def is_bound_to(self, loop: asyncio.AbstractEventLoop | None) -> bool:
        return loop is self._loop

    @property
    def is_running(self) -> bool:
        """True if the loop is running in this process, on any thread."""
        return self._loop is not None and self._process.is_current() and self._loop.is_running()

    def bind(self, loop: asyncio.AbstractEventLoop) -> None:
        """Switch to another event loop. Raise RuntimeError if the previous one is still running."""
        if self.is_running:
            raise RuntimeError("The client is in use on another event loop. Create one client for each running loop.")
        if not self._process.is_current():
            abandon(self._loop)  # Its finalizer would change the epoll instance that the parent still uses.
            self._queued = deque()
        self._loop = loop
        self._process = this_process()

    @property
    def has_cleanups(self) -> bool:
        return self.cleanups.is_pending or (self._process.is_current() and bool(self._queued))

    def closes_without_waiting(self, close_soon: Callable[[], None]) -> bool:
        """Call `close_soon` and return True if the calling coroutine cannot wait for the store."""
        if self._shutdown.closes_at_shutdown(close_soon):
            return True
        loop = running_loop()
        if loop is None or (loop is not self._loop and self.is_running) or _is_coroutine_being_closed():
            close_soon()
            return True
        return False

    def run_soon(self, cleanup: Work[None]) -> None:
        """Run a cleanup on the loop, or on the next one if it has ended, but not in a forked child. Never block."""
        if self._loop is not None and self._process.is_current():
            self._queued.append(cleanup)
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self.start_queued)

    async def finish_cleanups(self) -> None:
        """Wait for the cleanups, including those that run_soon() has received."""
        if self._loop is asyncio.get_running_loop():
            self.start_queued()
            await self.cleanups.finish()

    def start_queued(self) -> None:
        """Start the cleanups that run_soon() has received, if the caller runs on the loop."""
        while self._queued and self._loop is asyncio.get_running_loop():
            self.cleanups.start(self._queued.popleft(), "kvstore cleanup")


def _is_coroutine_being_closed() -> bool:
    """Return True during the close() of a coroutine, for example one whose task is garbage collected.

    Such a coroutine must not suspend again. An asynchronous generator gets GeneratorExit too, but it may.
    """
    error = sys.exception()
    if not isinstance(error, GeneratorExit):
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames and frames[-1].f_code.co_flags & inspect.CO_COROUTINE)
