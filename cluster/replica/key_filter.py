"""A Bloom filter of the keys that this replica has ever held, which saves a disk read for most new keys.

This is a blocked Bloom filter (Putze, Sanders and Singler, "Cache-, Hash- and Space-Efficient Bloom Filters", 2007).
One part of a key's hash selects a 64-bit word, and the rest selects a pattern of bits, so a lookup reads memory once.
The bits are set when the key is found on disk or enters the cache, and are never cleared. A clear bit therefore proves
that a key is new. If other keys have set all of its bits, a new key is looked up on disk as if there were no filter.
That happens to one new key in 3,000 with a million keys, and to one in 100 with ten million.
"""

from __future__ import annotations

import asyncio
import mmap
from collections.abc import Iterable
from hashlib import blake2b

import structlog

from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.keyspace import HASH_BITS, hash_of, hashes_of

WORD_BITS = 21
"""The number of hash bits that select a word of the Bloom filter. Two million words take 16 MiB."""
BITS_PER_KEY = 6
"""The number of bits that a key sets in its word. This number gives the fewest false positives at ten million keys."""
KEYS_PER_STEP = 4_096
"""The number of keys read at a time to fill the Bloom filter. Each read blocks the event loop for a millisecond or two.
"""
PAUSE_S = 0.01
"""The pause between two batches of keys while the Bloom filter is filled from disk, which leaves time for requests."""
_WORD_MASK = (1 << WORD_BITS) - 1
_PATTERNS = [
    sum({1 << byte % 64 for byte in blake2b(number.to_bytes(2), digest_size=BITS_PER_KEY).digest()})
    for number in range(1 << HASH_BITS - WORD_BITS)
]
log = structlog.get_logger()


class KeyFilter:
    """A Bloom filter of the keys that one replica has ever held. It takes at most 16 MiB for any number of keys."""

    def __init__(self) -> None:
        # The operating system allocates the pages of an anonymous mapping only when they are first written.
        self._words = memoryview(mmap.mmap(-1, 8 << WORD_BITS, access=mmap.ACCESS_COPY)).cast("Q")
        self.is_complete = False
        """True once all keys on disk have been added to the Bloom filter. Until then, any key may exist."""

    def add_all(self, positions: Iterable[int]) -> None:
        """Add keys to the Bloom filter. `positions` are the hashes of the keys (keyspace.hash_of)."""
        words = self._words
        for position in positions:
            words[position & _WORD_MASK] |= _PATTERNS[position >> WORD_BITS]

    def is_new(self, key: bytes) -> bool:
        """Return True if this replica has certainly never held the key."""
        position = hash_of(key)
        pattern = _PATTERNS[position >> WORD_BITS]
        return self.is_complete and self._words[position & _WORD_MASK] & pattern != pattern

    def add_new(self, keys: list[bytes]) -> dict[bytes, int]:
        """Add those keys that this replica has certainly never held, and return them with their hashes."""
        new: dict[bytes, int] = {}
        if self.is_complete:
            words = self._words
            for key, position in zip(keys, hashes_of(keys), strict=True):
                word = words[position & _WORD_MASK]
                if (updated := word | _PATTERNS[position >> WORD_BITS]) != word:
                    words[position & _WORD_MASK] = updated
                    new[key] = position
        return new

    async def fill(self, engine: StorageEngine) -> None:
        """Add all keys on disk to the filter. Keys that enter the cache in the meantime are added by the cache."""
        last = b""
        try:
            while keys := await engine.keys(last, KEYS_PER_STEP):
                self.add_all(hashes_of(keys))
                last = keys[-1]
                await asyncio.sleep(PAUSE_S)
        except StorageError as error:
            log.warning(
                "cannot build the key filter; until the next restart, every new key costs a disk read",
                reason=str(error),
            )
        else:
            self.is_complete = True
