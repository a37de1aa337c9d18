"""Remembers which uncached keys may have a large value, which saves most requests a disk read.

A request reserves memory for the stored value of its key before it starts, unless that value is small. Without this
filter, a request for an uncached key would first have to read the size of the value from disk.

The filter is a Bloom filter with one hash function. A key is added when it leaves the cache with a large value, or if
it had one on disk when the node started. Keys are never removed, so a clear bit proves that the value is small.
"""

from __future__ import annotations

import asyncio

import structlog

from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.keyspace import hash_of, hashes_of

SMALL_VALUE_BYTES_MAX = 8 << 10
"""A larger value counts as large. A request may replace a small value by another without reserving memory."""
FILTER_BYTES = 256 << 10
"""The size of the filter. With 100,000 large values, the size of one small value in 20 is still read from disk."""
ROWS_PER_STEP = 16_384
"""The number of rows that are examined at a time to fill the filter. SQLite needs a few milliseconds for them."""
PAUSE_S = 0.02
"""The pause between two steps while the filter is filled from disk, which leaves the disk to requests."""
log = structlog.get_logger()


class LargeValueFilter:
    """A Bloom filter of the uncached keys whose values may be larger than SMALL_VALUE_BYTES_MAX."""

    def __init__(self) -> None:
        self._bits = bytearray(FILTER_BYTES)
        self._is_complete = False

    def add(self, position: int) -> None:
        """Record that a key has a large value. `position` is the key's hash (keyspace.hash_of)."""
        self._bits[(position >> 3) % FILTER_BYTES] |= 1 << (position & 7)

    def is_small(self, key: bytes) -> bool:
        """Return True if the key, which must not be cached, certainly has no large value on this replica."""
        position = hash_of(key)
        return self._is_complete and not self._bits[(position >> 3) % FILTER_BYTES] >> (position & 7) & 1

    async def fill(self, engine: StorageEngine) -> None:
        """Add the keys that have large values on disk. Until this has finished, any value may be large."""
        cursor: int | None = 0
        try:
            while cursor is not None:
                keys, cursor = await engine.large_keys(cursor, ROWS_PER_STEP, SMALL_VALUE_BYTES_MAX)
                for position in hashes_of(keys):
                    self.add(position)
                if cursor is not None:
                    await asyncio.sleep(PAUSE_S)
        except StorageError as error:
            log.warning(
                "cannot find the large values; until the next restart, uncached keys cost an extra disk read",
                reason=str(error),
            )
        else:
            self._is_complete = True
