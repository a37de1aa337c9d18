"""KeyFilter: keys that this replica surely never held, so that nobody looks for them on disk.

Bloom, "Space/Time Trade-offs in Hash Coding with Allowable Errors" (1970), with one hash: the key space is cut into 16
million slices, and each has a bit. It is set when a key of that slice is found on disk or comes into memory, and stays
set. So a clear bit is certain. A set one may be another key's: among a million keys that is so for one new key in
seventeen, which is then looked for as if there were no filter.
"""

from __future__ import annotations

import asyncio

import structlog

from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.keyspace import HASH_BITS, hash_of

SLICE_BITS = 24
KEYS_PER_STEP = 4_096
"""Read at a time, and the loop is held up for a millisecond or two by each step."""
PAUSE_S = 0.01
"""Between two steps."""
_BYTE_SHIFT = HASH_BITS - SLICE_BITS + 3
_BIT_SHIFT = HASH_BITS - SLICE_BITS
log = structlog.get_logger()


class KeyFilter:
    """One replica's: 2 MiB, whatever it holds."""

    def __init__(self) -> None:
        self._bits = bytearray(1 << SLICE_BITS - 3)
        self.is_complete = False
        """Whether all that is on disk is in here; until then nothing is certain."""

    def add(self, position: int) -> None:
        """A key with this place (keyspace.hash_of) is held, or may be from now on."""
        self._bits[position >> _BYTE_SHIFT] |= 1 << (position >> _BIT_SHIFT & 7)

    def is_new(self, key: bytes) -> bool:
        """Whether nothing was ever held of the key."""
        position = hash_of(key)
        return self.is_complete and not self._bits[position >> _BYTE_SHIFT] >> (position >> _BIT_SHIFT & 7) & 1

    async def fill(self, engine: StorageEngine) -> None:
        """Adds all keys on disk. What comes into memory meanwhile is added by those who bring it."""
        last = b""
        try:
            while keys := await engine.keys(last, KEYS_PER_STEP):
                for key in keys:
                    self.add(hash_of(key))
                last = keys[-1]
                await asyncio.sleep(PAUSE_S)
        except StorageError as error:
            log.warning("new keys are looked for on disk, too, until the next start", reason=str(error))
        else:
            self.is_complete = True
