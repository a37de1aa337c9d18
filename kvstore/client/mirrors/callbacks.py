"""Calls the `on_change` function of a mirror, apart from the work that keeps the mirror current."""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from kvstore.backends.scheduling.threads import WorkerThread
from kvstore.client.mirrors.contents import Change, MirroredValue

OnChange = Callable[[str, MirroredValue | None, MirroredValue | None], object]

BACKLOG_MAX = 1_000
"""Once more changes than this wait for a slow function, those of the same key are merged, which bounds their memory."""
log = logging.getLogger("kvstore.client")


class ChangeQueue:
    """Passes changes to a function, one at a time and in order."""

    def __init__(self, on_change: OnChange) -> None:
        self._on_change = on_change
        self._changes: deque[Change] = deque()
        self._merge_above = BACKLOG_MAX
        self._added = asyncio.Event()

    def add(self, changes: Iterable[Change]) -> None:
        self._changes += changes
        if len(self._changes) > self._merge_above:
            merged: dict[str, Change] = {}
            for key, old, new in self._changes:
                merged[key] = key, merged.pop(key)[1] if key in merged else old, new
            self._changes = deque(change for change in merged.values() if change[1] != change[2])
            self._merge_above = max(BACKLOG_MAX, 2 * len(self._changes))
        self._added.set()

    async def deliver(self) -> None:
        """Run until the task is cancelled. It may be started again on another event loop."""
        self._added = asyncio.Event()
        while True:
            while self._changes:
                await self._call(self._changes.popleft())
                await asyncio.sleep(0)
            self._merge_above = BACKLOG_MAX
            self._added.clear()
            await self._added.wait()

    async def _call(self, change: Change) -> None:
        try:
            if inspect.isawaitable(result := self._on_change(*change)):
                await result
        except Exception:
            log.exception("the on_change function of a mirror failed for the key %r", change[0])


class OnOwnThread:
    """Runs the function of a synchronous client on its own thread, where it may block and may use the client."""

    def __init__(self, on_change: OnChange) -> None:
        if not callable(on_change) or inspect.iscoroutinefunction(on_change):
            raise TypeError("Invalid on_change: a synchronous client needs a plain function of key, old and new.")
        self._on_change = on_change
        self._thread_by_pid: dict[int, WorkerThread] = {}

    async def __call__(self, key: str, old: MirroredValue | None, new: MirroredValue | None) -> None:
        if (pid := os.getpid()) not in self._thread_by_pid:
            self._thread_by_pid[pid] = WorkerThread("kvstore mirror")
        await self._thread_by_pid[pid].submit(partial(self._call, key, old, new))

    def _call(self, key: str, old: MirroredValue | None, new: MirroredValue | None) -> None:
        try:
            self._on_change(key, old, new)
        except (SystemExit, KeyboardInterrupt, StopIteration) as error:  # A future cannot safely carry these.
            raise RuntimeError(f"on_change raised {type(error).__name__}") from error
