"""Repeats a call that reads from the file system, without letting a hung volume stop the event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from kvstore.cluster.runtime.workers import in_daemon_thread

WAIT_S = 0.25
"""A healthy file system responds well within this time, even on a busy machine. Peers tolerate a much longer pause."""


class FileProbe[Result]:
    """Runs a call in a daemon thread, and raises TimeoutError if it is late.

    Until a late call has returned, further attempts fail at once, so a hang costs one wait and one thread.
    """

    def __init__(self, call: Callable[[], Result], name: str) -> None:
        self._call = call
        self._name = name
        self._running: Future[Result] | None = None
        self._is_late = False

    async def read(self) -> Result:
        """Return the call's result or raise its exception. Concurrent callers share one call."""
        running = self._start()
        if not self._is_late:
            with suppress(Exception):  # `_finish` raises it
                await asyncio.wait_for(asyncio.wrap_future(running), WAIT_S)
        return self._finish(running)

    def read_blocking(self) -> Result:
        """Do the same as `read` for a caller that cannot await."""
        running = self._start()
        if not self._is_late:
            with suppress(TimeoutError):
                running.exception(WAIT_S)
        return self._finish(running)

    def _start(self) -> Future[Result]:
        if self._running is None:
            self._running = in_daemon_thread(self._call, self._name)
        return self._running

    def _finish(self, running: Future[Result]) -> Result:
        if not running.done():
            self._is_late = True
            raise TimeoutError("Timeout: the file system does not respond")
        if running is self._running:
            self._running = None
            self._is_late = False
        return running.result()
