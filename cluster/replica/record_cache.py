"""A size-bounded cache of replica states. It evicts keys not used recently, but never one with an uncommitted change.

Eviction uses the CLOCK algorithm (Corbato, "A Paging Experiment with the Multics System", 1968). A hand moves round
over all entries, skips those that were used since its last pass, and evicts the others. The result is close to LRU, but
a cache hit only sets a flag in the entry that is being read anyway. Keeping an exact LRU order would touch several
distant memory locations on each hit.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from kvstore.cluster.replica.filters.key_filter import KeyFilter
from kvstore.cluster.replica.filters.large_values import SMALL_VALUE_BYTES_MAX, LargeValueFilter
from kvstore.storage.keyspace import hashes_of
from kvstore.storage.record import EMPTY_STATE, ReplicaState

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
"""The approximate memory for one entry in a key's request log. The log itself counts as one more."""
FENCE_BYTES = 200
"""The approximate memory for one fencing token in a record: the lock name, the number and the dictionary slot."""


class CacheEntry(msgspec.Struct, eq=False, gc=False):
    """The cached state of one key.

    An entry cannot be part of a reference cycle, so Python's cycle collector does not track it. Otherwise collections
    would take longer as the cache fills.
    """

    state: ReplicaState
    ticket: int
    """The number of the disk commit that stores the state, or 0 if the state was loaded from disk."""
    size: int
    position: int
    """The hash of the key, from which its partition and its hash tree leaf are computed."""
    digest: int | None = None
    """The digest of the record in the hash tree, or None if it has not been computed yet."""
    is_used: bool = False
    """True if the entry has been used since eviction last passed over it."""


class RecordCache:
    """Maps keys to their cached replica states, within a memory limit."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._entries: dict[bytes, CacheEntry] = {}
        self._clock_queue: deque[bytes] = deque()
        """All cached keys in the order in which eviction visits them. It may also contain keys that were removed."""
        self._maybe_absent: list[bytes] = []
        """All cached keys that have no record, and others that had none when they were cached."""
        self._maybe_absent_max = STALE_KEYS_MAX
        self.size_bytes = 0
        """The estimated memory use of all cache entries."""
        self.key_filter = KeyFilter()
        """A Bloom filter that contains every key that is cached or stored."""
        self.large_values = LargeValueFilter()
        """A Bloom filter that contains every key that was evicted with a large value."""

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._entries)

    def get(self, key: bytes) -> CacheEntry | None:
        """Return the key's cache entry and mark it as recently used, or return None if the key is not cached."""
        entry = self._entries.get(key)
        if entry is not None:
            entry.is_used = True
        return entry

    def get_all(self, keys: Iterable[bytes]) -> list[CacheEntry | None]:
        """Return what get() returns for each of the keys."""
        entries = list(map(self._entries.get, keys))
        for entry in filter(None, entries):
            entry.is_used = True
        return entries

    def add_new(self, keys: list[bytes]) -> dict[bytes, CacheEntry]:
        """Cache an empty state for each key that is certainly new to this replica, and return the new entries."""
        added = {
            key: CacheEntry(EMPTY_STATE, 0, ENTRY_OVERHEAD_BYTES + len(key), position, 0)
            for key, position in self.key_filter.add_new(keys).items()
        }
        self._insert(added, ENTRY_OVERHEAD_BYTES * len(added) + sum(map(len, added)))
        self._note_absent(added)
        return added

    def add_loaded(self, states: Mapping[bytes, ReplicaState]) -> dict[bytes, CacheEntry]:
        """Cache states that were read from disk, except for keys that are already cached. Return the new entries."""
        positions = hashes_of(states)
        self.key_filter.add_all(positions)
        cached = self._entries
        added = {
            key: CacheEntry(state, 0, _size(key, state), position)
            for (key, state), position in zip(states.items(), positions, strict=True)
            if key not in cached
        }
        self._insert(added, sum([entry.size for entry in added.values()]))
        self._note_absent([key for key, entry in added.items() if entry.state.record is None])
        return added

    def _insert(self, added: dict[bytes, CacheEntry], size_bytes: int) -> None:
        self._entries.update(added)
        self._clock_queue.extend(added)
        self.size_bytes += size_bytes

    def put(self, key: bytes, state: ReplicaState, ticket: int) -> None:
        """Cache a key's state. `ticket` is the number of the disk commit that will store the state."""
        if (entry := self.get(key)) is None:
            self.add_loaded({key: state})[key].ticket = ticket
        else:
            self.replace(key, entry, state, ticket)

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
        if state.record is None:
            self._note_absent((key,))
        return self.size_bytes > self._bytes_max

    def update_sizes(self, entries: Mapping[bytes, CacheEntry]) -> None:
        """Recompute the memory use of cache entries whose states have changed."""
        growth = 0
        for key, entry in entries.items():
            record = entry.state.record
            if record is not None and record.fences is None and record.ancestry is None:
                size = ENTRY_OVERHEAD_BYTES + len(key) + len(record.value or b"")  # This is _size() for most records.
                if record.requests is not None:
                    size += REQUEST_BYTES * (1 + len(record.requests.entries))
            else:
                size = _size(key, entry.state)
            growth += size - entry.size
            entry.size = size
        self.size_bytes += growth

    def remove(self, key: bytes) -> None:
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.size_bytes -= entry.size
            if len(self._clock_queue) > 2 * len(self._entries) + STALE_KEYS_MAX:
                self._clock_queue = deque(self._entries)
                self._entries = dict(self._entries)  # A dict does not shrink when its keys are deleted.

    def _note_absent(self, keys: Iterable[bytes]) -> None:
        self._maybe_absent += keys
        if len(self._maybe_absent) > self._maybe_absent_max:
            self.absent_entries()

    def absent_entries(self) -> dict[bytes, CacheEntry]:
        """Return the entries of the keys that have no record, without reading the whole cache."""
        entries = zip(self._maybe_absent, map(self._entries.get, self._maybe_absent), strict=True)
        absent = {key: entry for key, entry in entries if entry is not None and entry.state.record is None}
        self._maybe_absent = list(absent)
        self._maybe_absent_max = 2 * len(absent) + STALE_KEYS_MAX
        return absent

    def entries_in(self, start: int, end: int) -> list[tuple[bytes, CacheEntry]]:
        """Return the (key, entry) pairs whose key hash is in the range [start, end). This reads the whole cache."""
        return [(key, entry) for key, entry in self._entries.items() if start <= entry.position < end]

    def shrink(self, committed: int) -> None:
        """Evict entries until the cache is within its memory limit, but keep those that are not on disk yet.

        `committed` is the number of the last disk commit that has finished.
        """
        if (excess := self.size_bytes - self._bytes_max) <= 0:
            return
        entries = self._entries
        hand = self._clock_queue
        skipped = 0
        uncommitted = 0
        while excess > 0 and hand and uncommitted < SKIPPED_MAX:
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
                excess -= entry.size
                if entry.size > ENTRY_OVERHEAD_BYTES + SMALL_VALUE_BYTES_MAX:
                    self.large_values.add(entry.position)
                skipped = 0
        self.size_bytes = self._bytes_max + excess


def _size(key: bytes, state: ReplicaState) -> int:
    size = ENTRY_OVERHEAD_BYTES + len(key)
    if (record := state.record) is not None:
        if record.value is not None:
            size += len(record.value) + len(record.marks)
        if record.fences is not None:
            size += FENCE_BYTES * len(record.fences)
        if record.requests is not None:
            size += REQUEST_BYTES * (1 + len(record.requests.entries))
    return size
