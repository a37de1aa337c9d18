"""An index in memory of the locks that are held, so that listing them does not read the free ones."""

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import nsmallest

from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record


class HeldLocks:
    """The keys of all locks that are held according to this replica.

    The index may also have locks that have moved away, until its next rebuild.
    """

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._written_during_rebuild: set[bytes] | None = None
        self.is_complete = False

    def note_write(self, key: bytes, record: Record | None) -> None:
        if record is None or record.value is None or record.expires_at_ms:  # Only a free lock has an expiry time.
            self._keys.discard(key)
        else:
            self._keys.add(key)
        if self._written_during_rebuild is not None:
            self._written_during_rebuild.add(key)

    def first_in(self, keys: KeyRange, limit: int) -> list[bytes]:
        return nsmallest(limit, (key for key in self._keys if key in keys))

    @contextmanager
    def rebuilding(self) -> Iterator[set[bytes]]:
        """Yield a set for the held locks that the caller finds on disk, once all earlier writes are committed."""
        found: set[bytes] = set()
        written = self._written_during_rebuild = set()
        try:
            yield found
        finally:
            self._written_during_rebuild = None
        self._keys = (found - written) | (self._keys & written)
        self.is_complete = True
