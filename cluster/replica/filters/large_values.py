"""Remembers which uncached keys may have a large value, which saves most requests a disk read.

A request reserves memory for the stored value of its key before it starts, unless that value is small. Without this
filter, a request for an uncached key would first have to read the size of the value from disk.

The filter is a Bloom filter with one hash function. A key is added when it leaves the cache with a large value, or if
it had one on disk when the filter was last filled. A clear bit therefore proves that the value is small.
"""

import asyncio

from kvstore.cluster.replica.filters.refills import RefillSchedule
from kvstore.storage.engine import StorageEngine
from kvstore.storage.keyspace import hash_of, hashes_of

SMALL_VALUE_BYTES_MAX = 8 << 10
"""A larger value counts as large. A request may replace a small value by another without reserving memory."""
FILTER_BYTES = 256 << 10
"""The size of the filter. With 100,000 large values, the size of one small value in 20 is still read from disk."""
ROWS_PER_STEP = 16_384
"""The number of rows that are examined at a time to fill the filter. SQLite needs a few milliseconds for them."""
PAUSE_S = 0.02
"""The pause between two steps while the filter is filled from disk, which leaves the disk to requests."""
REFILL_KEYS_MIN = 200_000
"""This many stale keys set a tenth of the bits."""


class LargeValueFilter:
    """A Bloom filter of the uncached keys whose values may be larger than SMALL_VALUE_BYTES_MAX."""

    def __init__(self) -> None:
        self._bits = bytearray(FILTER_BYTES)
        self._next_bits: bytearray | None = None
        """The filter that is being filled, which also gets every key that is added in the meantime."""
        self._is_complete = False
        self.refills = RefillSchedule(REFILL_KEYS_MIN)

    def add(self, position: int) -> None:
        """Record that a key has a large value. `position` is the key's hash (keyspace.hash_of)."""
        if not self._has_bit(position):
            _set_bit(self._bits, position)
            self.refills.count(1)
        if self._next_bits is not None:
            _set_bit(self._next_bits, position)

    def is_small(self, key: bytes) -> bool:
        """Return True if the key, which must not be cached, certainly has no large value on this replica."""
        return self._is_complete and not self._has_bit(hash_of(key))

    def _has_bit(self, position: int) -> bool:
        return bool(self._bits[(position >> 3) % FILTER_BYTES] >> (position & 7) & 1)

    async def fill(self, engine: StorageEngine) -> int:
        """Rebuild the filter, and return the number of large values on disk. Raises StorageError."""
        bits = self._next_bits = bytearray(FILTER_BYTES)
        count = 0
        cursor: int | None = 0
        try:
            while cursor is not None:
                keys, cursor = await engine.large_keys(cursor, ROWS_PER_STEP, SMALL_VALUE_BYTES_MAX)
                for position in hashes_of(keys):
                    _set_bit(bits, position)
                count += len(keys)
                if cursor is not None:
                    await asyncio.sleep(PAUSE_S)
        finally:
            self._next_bits = None
        self._bits = bits
        self._is_complete = True
        return count


def _set_bit(bits: bytearray, position: int) -> None:
    bits[(position >> 3) % FILTER_BYTES] |= 1 << (position & 7)
