"""Decides when a mirror saves to its cache file, and keeps that work off the event loop."""

import asyncio
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from math import inf

from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.saved.cache_file import CacheFile
from kvstore.client.mirrors.saved.saved_state import Deletions
from kvstore.client.mirrors.saved.state_log import Stamp
from kvstore.scheduling import timers
from kvstore.scheduling.threads import WorkerThread

PAUSE_S = 0.02
"""The pause after a save that had changes, which limits the syncs under constant writes."""
FAILURE_PAUSE_S = 2.0
"""The pause after a failed save, which may have written the whole state to a full disk."""
DISK_WAIT_S = 5.0
"""How long starting or closing a mirror waits for a disk that hangs."""

ReadState = Callable[[], tuple[dict[str, MirroredValue], Stamp]]


class CacheWriter:
    """Belongs to one process. Its thread ends when the object is dropped."""

    def __init__(self, file: CacheFile) -> None:
        self._file = file
        self._changed: set[str] = set()
        self._deleted_versions: dict[str, str] = {}
        self._erased_versions: dict[str, str] = {}
        self._is_due = asyncio.Event()
        self._has_state = False

    @cached_property
    def _thread(self) -> WorkerThread:
        return WorkerThread("kvstore mirror cache")

    async def load(self) -> dict[str, MirroredValue] | None:
        loading = self._thread.submit(self._file.load)
        await timers.wait([loading], DISK_WAIT_S)
        return loading.result() if loading.done() else None

    def save_soon(self, changed: Iterable[str] = (), deletions: Deletions = ()) -> None:
        self._changed.update(changed)
        self._deleted_versions.update(deletions)
        self._has_state = True
        self._is_due.set()

    def erase_soon(self, erased_versions: dict[str, str]) -> None:
        """Rewrite the file without each key's earlier values up to this version."""
        self._erased_versions.update(erased_versions)
        self.save_soon()

    async def save_now(self, read_state: ReadState, timeout_s: float = DISK_WAIT_S) -> None:
        """Save, and wait for that. The save goes on after the timeout or a cancellation."""
        values, stamp = read_state()
        changed, self._changed = self._changed, set()
        deleted, self._deleted_versions = self._deleted_versions, {}
        erased, self._erased_versions = self._erased_versions, {}
        save = partial(self._file.save, values.copy(), changed, stamp, deleted.items(), erased.items())
        await timers.wait([self._thread.submit(save)], timeout_s)

    async def run(self, read_state: ReadState) -> None:
        """Save until the task is cancelled, and then once more. It may be started again on another event loop."""
        self._is_due = asyncio.Event()
        try:
            while True:
                if not self._changed:
                    await self._is_due.wait()
                self._is_due.clear()
                has_changes = bool(self._changed)
                await self.save_now(read_state, inf)
                if has_changes or self._file.is_failing:
                    await timers.sleep(FAILURE_PAUSE_S if self._file.is_failing else PAUSE_S)
        except asyncio.CancelledError:
            if self._has_state:
                await self.save_now(read_state)
            raise
