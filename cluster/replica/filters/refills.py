"""Decides when a Bloom filter is filled from disk again.

A Bloom filter cannot remove a key. Under ever new names, as in a queue, all its bits would end up set, and each request
would read the disk. A filter is therefore rebuilt from the keys that still exist, while the old one stays in use.
"""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

import structlog

from kvstore.storage.engine import StorageError

RETRY_S = 60.0
"""The pause after a failed fill. Its usual causes, a full disk or a corrupt index, last at least this long."""
log = structlog.get_logger()


class RefillSchedule:
    """Starts a fill after as many keys have been added as the last fill found, which bounds the cost for each key."""

    def __init__(self, keys_min: int) -> None:
        self._keys_min = keys_min
        self._keys_left = inf
        self._is_due = asyncio.Event()

    def count(self, keys: int) -> None:
        self._keys_left -= keys
        if self._keys_left <= 0:
            self.request()

    def request(self) -> None:
        self._is_due.set()

    async def run(self, fill: Callable[[], Awaitable[int]]) -> None:
        """Call `fill` now and whenever it is due, until cancelled. It returns the number of keys that it has found."""
        while True:
            self._is_due.clear()
            self._keys_left = inf
            try:
                self._keys_left = max(self._keys_min, await fill())
            except StorageError as error:
                log.warning("Failed to fill a Bloom filter; uncached keys may cost more disk reads", error=str(error))
                await asyncio.sleep(RETRY_S)
            else:
                await self._is_due.wait()
