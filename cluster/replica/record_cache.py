"""A size-bounded cache of replica states. It evicts keys not used recently, but never one with an uncommitted change.

Eviction uses the CLOCK algorithm (Corbato, "A Paging Experiment with the Multics System", 1968). A hand moves round
over all entries, skips those that were used since its last pass, and evicts the others. The result is close to LRU, but
a cache hit only sets a flag in the entry that is being read anyway. Keeping an exact LRU order would touch several
distant memory locations on each hit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from kvstore.cluster.replica.key_filter import KeyFilter
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import ReplicaState

ENTRY_OVERHEAD_BYTES = 720
"""The memory that Python needs for one cached key apart from its data, as measured with a million entries."""
SKIPPED_MAX = 8
"""Cache eviction skips at most this many recently used entries in a row, and then evicts one anyway.

Without this limit, a cache in which every entry is in use would need a full pass to find that out.

An eviction pass also stops after it has met this many entries that are not on disk yet. The number is above one, so
that a key that is written constantly does not block the eviction of all others.
"""
STALE_KEYS_MAX = 1_024
"""The cache's eviction queue is rebuilt when its stale keys outnumber the cached keys by more than this."""
REQUEST_BYTES = 200
"""The approximate memory for one entry in a key's log of recent idempotent writes. The log itself counts as one more.
"""
FENCE_BYTES = 200
"""The approximate memory for one fencing token in a record: the lock name, the number and the dictionary slot."""


class CacheEntry:
    """The cached state of one key, with the number of the disk commit that stores it (0 if it was loaded from disk)."""

    __slots__ = ("digest", "is_used", "position", "size", "state", "ticket")

    def __init__(self, state: ReplicaState, ticket: int, size: int, position: int) -> None:
        self.state = state
        self.ticket = ticket
        self.size = size
        self.is_used = False
        """True if the entry has been used since eviction last passed over it."""
        self.position = position
        """The hash of the key, from which its partition and its hash tree leaf are computed."""
        self.digest: int | None = None
        """The digest of the record in the hash tree, or None if it has not been computed yet."""


class RecordCache:
    """Maps keys to their cached replica states, within a memory limit."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._entries: dict[bytes, CacheEntry] = {}
        self._clock_queue: deque[bytes] = deque()
        """All cached keys in the order in which eviction visits them. It may also contain keys that were removed."""
        self.size_bytes = 0
        """The estimated memory use of all cache entries."""
        self.key_filter = KeyFilter()
        """A Bloom filter that contains every key that has ever been cached."""

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes) -> CacheEntry | None:
        """Return the key's cache entry and mark it as recently used, or return None if the key is not cached."""
        entry = self._entries.get(key)
        if entry is not None:
            entry.is_used = True
        return entry

    def put(self, key: bytes, state: ReplicaState, ticket: int) -> None:
        """Cache a key's state. `ticket` is the number of the disk commit that will store the state."""
        entry = self._entries.get(key)
        if entry is None:
            size = _size(key, state)
            position = hash_of(key)
            self._entries[key] = CacheEntry(state, ticket, size, position)
            self.key_filter.add(position)
            self._clock_queue.append(key)
            self.size_bytes += size
        else:
            self.replace(key, entry, state, ticket)
            entry.is_used = True

    def replace(
        self, key: bytes, entry: CacheEntry, state: ReplicaState, ticket: int, digest: int | None = None
    ) -> bool:
        """Update a cache entry that get() has just returned. Return True if the cache is now over its memory limit.

        `digest` is the digest of the new record, if the caller knows it.
        """
        size = _size(key, state)
        if size != entry.size:
            self.size_bytes += size - entry.size
            entry.size = size
        entry.state = state
        entry.ticket = ticket
        entry.digest = digest
        return self.size_bytes > self._bytes_max

    def update_sizes(self, entries: Iterable[tuple[bytes, CacheEntry]]) -> bool:
        """Recompute the memory use of changed cache entries. Return True if the cache is now over its limit."""
        for key, entry in entries:
            size = ENTRY_OVERHEAD_BYTES + len(key)  # This is _size(), inlined for speed.
            record = entry.state.record
            if record is not None:
                if record.value is not None:
                    size += len(record.value)
                if record.fences is not None:
                    size += FENCE_BYTES * len(record.fences)
                if record.requests is not None:
                    size += REQUEST_BYTES * (1 + len(record.requests.entries))
            if size != entry.size:
                self.size_bytes += size - entry.size
                entry.size = size
        return self.size_bytes > self._bytes_max

    def remove(self, key: bytes) -> None:
        """Remove the key from the cache, if it is cached."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.size_bytes -= entry.size
            if len(self._clock_queue) > 2 * len(self._entries) + STALE_KEYS_MAX:
                self._clock_queue = deque(self._entries)

    def entries(self) -> list[tuple[bytes, CacheEntry]]:
        """Return a list of all (key, entry) pairs. This copies the whole cache, so it is only for rare operations."""
        return list(self._entries.items())

    def shrink(self, committed: int) -> None:
        """Evict entries until the cache is within its memory limit, but keep those that are not on disk yet.

        `committed` is the number of the last disk commit that has finished.
        """
        entries = self._entries
        hand = self._clock_queue
        skipped = 0
        uncommitted = 0
        while self.size_bytes > self._bytes_max and hand and uncommitted < SKIPPED_MAX:
            key = hand.popleft()
            entry = entries.get(key)
            if entry is None:
                continue
            if entry.ticket > committed:
                hand.append(key)
                uncommitted += 1
            elif entry.is_used and skipped < SKIPPED_MAX:
                entry.is_used = False
                hand.append(key)
                skipped += 1
            else:
                del entries[key]
                self.size_bytes -= entry.size
                skipped = 0


def _size(key: bytes, state: ReplicaState) -> int:
    size = ENTRY_OVERHEAD_BYTES + len(key)
    if (record := state.record) is not None:
        if record.value is not None:
            size += len(record.value)
        if record.fences is not None:
            size += FENCE_BYTES * len(record.fences)
        if record.requests is not None:
            size += REQUEST_BYTES * (1 + len(record.requests.entries))
    return size
