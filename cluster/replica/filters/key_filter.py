"""A Bloom filter of the keys that this replica holds, which saves a disk read for most new keys.

This is a blocked Bloom filter (Putze, Sanders and Singler, "Cache-, Hash- and Space-Efficient Bloom Filters", 2007).
One part of a key's hash selects a 64-bit word, and the rest selects a pattern of bits, so a lookup reads memory once.
The bits are set when the key is found on disk or enters the cache. A clear bit therefore proves that a key is new. If
other keys have set all of its bits, a new key is looked up on disk as if there were no filter. That happens to one new
key in 3,000 with a million keys, and to one in 100 with ten million. Purged keys count until the next refill.
"""

import asyncio
import mmap
from collections.abc import Collection, Iterable
from hashlib import blake2b
from itertools import batched

from kvstore.cluster.replica.filters.refills import RefillSchedule
from kvstore.storage.engine import StorageEngine
from kvstore.storage.keyspace import HASH_BITS, hashes_of

WORD_BITS = 21
"""The number of hash bits that select a word of the Bloom filter. Two million words take 16 MiB."""
BITS_PER_KEY = 6
"""The number of bits that a key sets in its word. This number gives the fewest false positives at ten million keys."""
KEYS_PER_STEP = 4_096
"""The number of keys read at a time to fill the Bloom filter. Each read blocks the event loop for a millisecond or two.
"""
PAUSE_S = 0.01
"""The pause between two batches of keys while the Bloom filter is filled from disk, which leaves time for requests."""
REFILL_KEYS_MIN = 2_000_000
"""With this many stale keys in the filter, one batch of 100 new keys in ten needs a disk read."""
_WORD_MASK = (1 << WORD_BITS) - 1
_PATTERNS = [
    sum({1 << byte % 64 for byte in blake2b(number.to_bytes(2), digest_size=BITS_PER_KEY).digest()})
    for number in range(1 << HASH_BITS - WORD_BITS)
]


class KeyFilter:
    """A Bloom filter that takes at most 16 MiB for any number of keys, and twice that while it is refilled."""

    def __init__(self) -> None:
        self._words = _empty_words()
        self._next_words: memoryview | None = None
        """The filter that is being filled, which also gets every key that is added in the meantime."""
        self.is_complete = False
        """True once all keys on disk have been added to the Bloom filter. Until then, any key may exist."""
        self.refills = RefillSchedule(REFILL_KEYS_MIN)

    def add_all(self, positions: Collection[int]) -> None:
        """Add keys to the Bloom filter. `positions` are the hashes of the keys (keyspace.hash_of)."""
        _set_bits(self._words, positions)
        if self._next_words is not None:
            _set_bits(self._next_words, positions)

    def is_new(self, key: bytes) -> bool:
        """Return True if the key is certainly neither cached nor stored."""
        return self.are_new((key,))[0]

    def are_new(self, keys: Collection[bytes]) -> list[bool]:
        if not self.is_complete:
            return [False] * len(keys)
        words = self._words
        return [
            words[position & _WORD_MASK] & (pattern := _PATTERNS[position >> WORD_BITS]) != pattern
            for position in hashes_of(keys)
        ]

    def add_new(self, keys: list[bytes]) -> dict[bytes, int]:
        """Add those keys that are certainly new, and return them with their hashes."""
        new: dict[bytes, int] = {}
        if self.is_complete:
            words = self._words
            for key, position in zip(keys, hashes_of(keys), strict=True):
                word = words[position & _WORD_MASK]
                if (updated := word | _PATTERNS[position >> WORD_BITS]) != word:
                    words[position & _WORD_MASK] = updated
                    new[key] = position
            if self._next_words is not None:
                _set_bits(self._next_words, new.values())
            self.refills.count(len(keys))  # The others count too, because no key is new to a full filter.
        return new

    async def fill(self, engine: StorageEngine, cached_keys: Iterable[bytes]) -> int:
        """Rebuild the filter, and return the number of keys on disk. Raises StorageError.

        The keys that are cached now must be included, because they can be written after the scan has passed them.
        """
        words = self._next_words = _empty_words()
        try:
            for cached in batched(list(cached_keys), KEYS_PER_STEP):
                _set_bits(words, hashes_of(cached))
                await asyncio.sleep(PAUSE_S)
            count = 0
            last = b""
            while keys := await engine.keys(last, KEYS_PER_STEP):
                _set_bits(words, hashes_of(keys))
                count += len(keys)
                last = keys[-1]
                await asyncio.sleep(PAUSE_S)
            if self._next_words is words:
                self._words = words
                self.is_complete = True
        finally:
            self._next_words = None
        return count

    def invalidate(self) -> None:
        """Discard the filter and any running fill, because a corrupt index may have hidden keys from them."""
        self.is_complete = False
        self._next_words = None
        self.refills.request()


def _empty_words() -> memoryview:
    # The operating system allocates the pages of an anonymous mapping only when they are first written.
    return memoryview(mmap.mmap(-1, 8 << WORD_BITS, access=mmap.ACCESS_COPY)).cast("Q")


def _set_bits(words: memoryview, positions: Iterable[int]) -> None:
    for position in positions:
        words[position & _WORD_MASK] |= _PATTERNS[position >> WORD_BITS]
