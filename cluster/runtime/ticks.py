"""Runs the work that a node has collected during one event loop iteration (a tick)."""

import asyncio
from collections.abc import Callable
from functools import cached_property

from kvstore.cluster.runtime.tasks import call_safely


class TickScheduler:
    """Starts the batches of reads and writes of a tick, and then sends its network frames, in a single callback.

    The messages of a batch therefore leave before the local commit starts, and share a frame with the other messages of
    their tick. The peer wakes up once, and can store them in one commit.
    """

    def __init__(self) -> None:
        self._batches: list[Callable[[], None]] = []
        self._frames: list[Callable[[], None]] = []
        self._is_starting_batches = False

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def add_batch(self, start: Callable[[], None]) -> None:
        """Call `start` at the end of this tick."""
        if not self._batches and (self._is_starting_batches or not self._frames):
            self._loop.call_soon(self._run)
        self._batches.append(start)

    def add_frame(self, send: Callable[[], None]) -> None:
        if not (self._frames or self._batches or self._is_starting_batches):
            self._loop.call_soon(self._run)
        self._frames.append(send)

    def _run(self) -> None:
        if self._batches:
            batches, self._batches = self._batches, []
            self._is_starting_batches = True
            for start in batches:
                call_safely(start)
            self._is_starting_batches = False
        frames, self._frames = self._frames, []
        for send in frames:
            call_safely(send)
