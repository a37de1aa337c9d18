"""A Bloom filter of the keys that this replica has ever held, which saves a disk read for most new keys.

See Bloom, "Space/Time Trade-offs in Hash Coding with Allowable Errors" (1970). This filter uses one hash function. The
key space is divided into 16 million slices with one bit each. A bit is set when a key of its slice is found on disk or
enters the cache, and is never cleared. A clear bit therefore proves that a key is new. A set bit may come from another
key: with a million keys this happens to one new key in seventeen, which is then looked up on disk as if there were no
filter.
"""

from __future__ import annotations

import asyncio

import structlog

from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.keyspace import HASH_BITS, hash_of

SLICE_BITS = 24
KEYS_PER_STEP = 4_096
"""The number of keys read at a time to fill the Bloom filter. Each read blocks the event loop for a millisecond or two.
"""
PAUSE_S = 0.01
"""The pause between two batches of keys while the Bloom filter is filled from disk, which leaves time for requests."""
_BYTE_SHIFT = HASH_BITS - SLICE_BITS + 3
_BIT_SHIFT = HASH_BITS - SLICE_BITS
log = structlog.get_logger()


class KeyFilter:
    """A Bloom filter of the keys that one replica has ever held. It takes 2 MiB regardless of the number of keys."""

    def __init__(self) -> None:
        self._bits = bytearray(1 << SLICE_BITS - 3)
        self.is_complete = False
        """True once all keys on disk have been added to the Bloom filter. Until then, any key may exist."""

    def add(self, position: int) -> None:
        """Add a key to the Bloom filter. `position` is the key's hash (keyspace.hash_of)."""
        self._bits[position >> _BYTE_SHIFT] |= 1 << (position >> _BIT_SHIFT & 7)

    def is_new(self, key: bytes) -> bool:
        """Return True if this replica has certainly never held the key."""
        position = hash_of(key)
        return self.is_complete and not self._bits[position >> _BYTE_SHIFT] >> (position >> _BIT_SHIFT & 7) & 1

    async def fill(self, engine: StorageEngine) -> None:
        """Add all keys on disk to the filter. Keys that enter the cache in the meantime are added by the cache."""
        last = b""
        try:
            while keys := await engine.keys(last, KEYS_PER_STEP):
                for key in keys:
                    self.add(hash_of(key))
                last = keys[-1]
                await asyncio.sleep(PAUSE_S)
        except StorageError as error:
            log.warning(
                "cannot build the key filter; until the next restart, every new key costs a disk read",
                reason=str(error),
            )
        else:
            self.is_complete = True
