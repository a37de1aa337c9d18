"""Updates a replica's record cache, next group commit and hash trees together, so that they stay consistent.

The cache is always at least as new as the disk: a state stays cached until the commit that stores it has finished.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import repeat

from kvstore.cluster.model.locks.state import LOCK_PREFIX
from kvstore.cluster.protocol.acceptor import AcceptorDecision
from kvstore.cluster.replica import hash_trees
from kvstore.cluster.replica.displaced_index import DisplacedIndex
from kvstore.cluster.replica.hash_trees import HashTrees, digest_of_record
from kvstore.cluster.replica.held_locks import HeldLocks
from kvstore.cluster.replica.record_cache import CacheEntry, RecordCache
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.cluster.write_path.hooks import WriteHooks
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.keyspace import hash_of, hashes_of, slices_of
from kvstore.storage.record import EMPTY_STATE, Record, ReplicaState

StateChange = tuple[bytes, CacheEntry, Record | None, AcceptorDecision]
"""A change to one key, as (key, cache entry, previous record, the Paxos acceptor's decision)."""

BULK_KEYS_MIN = 3
"""The number of keys that one message must change before the bulk path of write_all() is faster than single writes."""


class KeyStates:
    """Applies changes to the keys of one replica, in its cache, its next group commit and its hash trees."""

    def __init__(
        self,
        hooks: WriteHooks,
        commits: GroupCommit,
        trees: HashTrees,
        watermarks: PartitionWatermarks,
        *,
        cache_bytes_max: int,
        on_displaced: Callable[[bytes, Record], None],
    ) -> None:
        self.hooks = hooks
        self.commits = commits
        self.trees = trees
        self.watermarks = watermarks
        self.on_displaced = on_displaced
        """Is called after an overwritten weak write has been saved on disk to be proposed again."""
        self.cache = RecordCache(cache_bytes_max)
        self.displaced = DisplacedIndex(self.cache)
        self.held_locks = HeldLocks()
        self.corrupt: dict[bytes, str] = {}
        """The keys whose checksum did not match, each with an error message. The replica rejects requests for them."""
        self.purging: dict[int, set[bytes]] = {}
        """For each partition whose tombstones are being purged, the keys that have changed since the purge began."""
        self._dropping: dict[int, set[bytes]] = {}
        """The keys whose rows each unfinished commit purges. Few are ever requested, so they are not cached."""
        self._watermarks_ticket = 0
        self._is_eviction_paused = False
        self.before_purge: Callable[[Mapping[bytes, int]], Awaitable[None]] | None = None
        """Is awaited with the keys and ballots of the rows that a purge is about to delete."""

    def write(self, key: bytes, entry: CacheEntry | None, before: Record | None, decision: AcceptorDecision) -> int:
        """Apply a Paxos acceptor's decision to the cache, queue it for the next disk commit, and return that commit's
        number.

        The hash tree is updated too. It covers the record's ballot and its fencing tokens, which can change under the
        same ballot. `entry` is the key's cache entry, which must hold the record `before`, or None if the caller has no
        entry.
        """
        if self.purging:
            self.exclude_from_purge(key)
        hooks = self.hooks
        state = decision.state
        ticket = self.commits.put(key, state)
        digest = None if entry is None else entry.digest
        if state.record is not before:
            if not key[0] and key.startswith(LOCK_PREFIX):  # The first test is much cheaper, and fails for most keys.
                self.held_locks.note_write(key, state.record)
            for on_change in hooks.on_change:
                on_change(((key, before, state.record),))
            if hooks.on_accepted and entry is not None and state.record is not None:
                hooks.on_accepted(((key, before, state.record),), ticket)
            if before is not None and before.weak and state.record is not None and hooks.on_weak_overwritten:
                hooks.on_weak_overwritten(key, before.version, state.record)
            old_digest = digest if digest is not None else digest_of_record(key, before)
            digest = digest_of_record(key, state.record)
            if digest != old_digest:
                position = hash_of(key) if entry is None else entry.position
                self.commits.set_leaf(*self.trees.replace_digest(position, old_digest, digest))
        if entry is None:
            self.cache.put(key, state, ticket)
            self.shrink()
        elif self.cache.replace(key, entry, state, ticket, digest):
            self.shrink()
        if decision.displaced is not None:
            ticket = self._displace(key, decision.displaced)
        return ticket

    def write_all(self, changed: list[StateChange]) -> None:
        """Apply the key changes of one peer message to the cache, the hash tree and the next disk commit, all at once.

        Calling write() for each key would cost more than the work itself, and three replicas do that work for each put.
        The caller has already set the new state and the number of the next commit in each cache entry, which protects
        the entry from eviction. Afterwards the cache is shrunk to its memory limit, even if nothing has changed.
        """
        if len(changed) < BULK_KEYS_MIN:
            for change in changed:
                self.write(*change)
            self.shrink()
            return
        hooks = self.hooks
        states = {}
        entries = {}
        accepted = []
        digests = []
        for key, entry, before, decision in changed:
            states[key] = state = decision.state
            entries[key] = entry
            record = state.record
            if record is not before and record is not None:
                accepted.append((key, before, record))
                if not key[0] and key.startswith(LOCK_PREFIX):
                    self.held_locks.note_write(key, record)
                old_digest = digest_of_record(key, before) if entry.digest is None else entry.digest
                entry.digest = digest = digest_of_record(key, record)
                digests.append((entry.position, old_digest, digest))
                if before is not None and before.weak and hooks.on_weak_overwritten:
                    hooks.on_weak_overwritten(key, before.version, record)
                if decision.displaced is not None:
                    self._displace(key, decision.displaced)
        self.exclude_all_from_purge(states)
        ticket = self.commits.put_all(states, self.trees.replace_digests(digests))
        if accepted:
            for on_change in hooks.on_change:
                on_change(accepted)
            if hooks.on_accepted:
                hooks.on_accepted(accepted, ticket)
        self.cache.update_sizes(entries)
        self.shrink()

    def store_displaced(self, key: bytes, record: Record, on_durable: Callable[[], None]) -> None:
        """Save a weak write that was not applied, so that it can be proposed again. Call `on_durable` once it is on
        disk.
        """
        self.commits.on_durable(self._write_displaced(key, record), on_durable)

    def _displace(self, key: bytes, record: Record) -> int:
        """Save a record that an accept has replaced. Reads see it at once, because their replies await the commit."""
        self.displaced.add(key, record, was_accepted=True)
        return self._write_displaced(key, record)

    def _write_displaced(self, key: bytes, record: Record) -> int:
        ticket = self.commits.put_displaced(key, record)
        self.commits.on_durable(ticket, partial(self.on_displaced, key, record))
        return ticket

    def drop(self, key: bytes, record: Record | None) -> int:
        """Delete the key's row, which holds `record`, in the next disk commit, and return that commit's number.

        The caller must update the cache.
        """
        self.exclude_from_purge(key)
        if record is not None:
            self.commits.set_leaf(*self.trees.replace_digest(hash_of(key), digest_of_record(key, record), 0))
        return self.commits.drop(key)

    async def drop_all(self, ballots: Mapping[bytes, int], fences: Mapping[bytes, int]) -> None:
        """Delete the rows of keys that are neither cached nor being loaded, and wait until that is on disk.

        `ballots` has the ballot of each key's record, or NONE if there is no record. `fences` has the digest of the
        fencing tokens of each key that has any.
        """
        digests = [
            hash_trees.digest(key, ballot, fences.get(key, 0)) if ballot else 0 for key, ballot in ballots.items()
        ]
        leaf_sums = self.trees.replace_digests(zip(hashes_of(ballots), digests, repeat(0)))
        ticket = self.commits.drop_all(ballots, leaf_sums)
        self._dropping.setdefault(ticket, set()).update(ballots)
        self.commits.on_durable(ticket, partial(self._forget_dropped, ticket))
        await self.commits.wait(ticket)

    def _forget_dropped(self, ticket: int) -> None:
        self._dropping.pop(ticket, None)

    def cache_dropping(self, keys: Collection[bytes]) -> dict[bytes, CacheEntry]:
        """Cache those keys as absent whose rows are being purged, and return the new entries.

        Call this before reading uncached keys from disk, which would bring such a row back.
        """
        added: dict[bytes, CacheEntry] = {}
        for ticket, dropping in self._dropping.items():
            if ticket > self.commits.committed and not dropping.isdisjoint(keys):
                for key, entry in self.cache_loaded({key: EMPTY_STATE for key in keys if key in dropping}).items():
                    entry.ticket = max(entry.ticket, ticket)
                    added[key] = entry
        return added

    def exclude_from_purge(self, key: bytes) -> None:
        """Keep a purge that is in progress from deleting the key's row, because the row is about to change."""
        self.purging.get(self.trees.partition_of(key), set()).add(key)

    def exclude_all_from_purge(self, keys: Collection[bytes]) -> None:
        if self.purging:
            for key, partition in zip(keys, slices_of(keys, self.trees.partitions), strict=True):
                if partition in self.purging:
                    self.purging[partition].add(key)

    def cache_new(self, keys: list[bytes]) -> dict[bytes, CacheEntry]:
        """Cache those keys that are known to be absent without a disk read, and return their entries in order."""
        dropping = self.cache_dropping(keys) if self._dropping else None
        added = self._with_watermarks(self.cache.add_new(keys))
        if dropping:
            return {key: entry for key in keys if (entry := dropping.get(key) or added.get(key))}
        return added

    def cache_loaded(self, found: Mapping[bytes, ReplicaState]) -> dict[bytes, CacheEntry]:
        """Cache states that were read from disk, and return the new entries."""
        return self._with_watermarks(self.cache.add_loaded(found))

    def _with_watermarks(self, added: dict[bytes, CacheEntry]) -> dict[bytes, CacheEntry]:
        """Apply the GC watermark and the Paxos promise of each key's partition to its new cache entry."""
        watermarks = self.watermarks
        if watermarks.gc_watermarks or watermarks.promises:
            for key, entry in added.items():
                if (updated := watermarks.apply(key, entry.state)) is not entry.state:
                    entry.state = updated
                    entry.ticket = self._watermarks_ticket
        return added

    def apply_watermarks(self, partition: int, ticket: int, *, absent_only: bool = False) -> None:
        """Update a partition's cached keys after its tombstone GC watermark or its partition-wide Paxos promise was
        raised.

        `ticket` is the number of the disk commit that stores the new value. With `absent_only`, keys that have a record
        are skipped. Other keys are updated when they enter the cache. An absent key without a newer promise is
        evicted, or reads of ever new names would fill the cache, and each new watermark would have to update them all.
        """
        self._watermarks_ticket = ticket
        start, end = self.trees.partition_bounds(partition)
        for key, entry in self.cache.absent_entries().items() if absent_only else self.cache.entries_in(start, end):
            if (
                start <= entry.position < end
                and (updated := self.watermarks.apply(key, entry.state)) is not entry.state
            ):
                may_evict = absent_only and entry.ticket <= self.commits.committed and not self._is_eviction_paused
                if may_evict and updated.promised <= updated.watermark:
                    self.cache.remove(key)
                entry.state = updated
                entry.ticket = ticket

    def mark_corrupt(self, key: bytes, reason: str) -> None:
        """Record that the key's row is corrupt, so that this replica rejects all requests for the key."""
        self.cache.remove(key)
        self.corrupt[key] = reason

    def is_being_written(self, key: bytes) -> bool:
        """Return True if the key has a change that is not yet committed to disk."""
        if (entry := self.cache.get(key)) is not None:
            return entry.ticket > self.commits.committed
        return any(key in dropping for dropping in self._dropping.values())

    def shrink(self) -> None:
        """Evict committed entries until the cache is within its memory limit."""
        if not self._is_eviction_paused:
            self.cache.shrink(self.commits.committed)

    @contextmanager
    def eviction_paused(self) -> Iterator[None]:
        """Keep all cache entries until the end of the block, which must not await anything."""
        self._is_eviction_paused = True
        try:
            yield
        finally:
            self._is_eviction_paused = False
            self.shrink()
