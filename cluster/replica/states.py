"""Updates a replica's record cache, next group commit and hash trees together, so that they stay consistent.

The cache is always at least as new as the disk: a state stays cached until the commit that stores it has finished.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvstore.cluster.protocol.acceptor import AcceptorDecision
from kvstore.cluster.replica.hash_trees import HashTrees, digest_of_record
from kvstore.cluster.replica.record_cache import CacheEntry, RecordCache
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Record, ReplicaState

StateChange = tuple[bytes, CacheEntry, Record | None, AcceptorDecision]
"""A change to one key, as (key, cache entry, previous record, the Paxos acceptor's decision)."""

BULK_KEYS_MIN = 6
"""The number of keys that one message must change before the bulk path of write_all() is faster than single writes."""


class KeyStates:
    """Applies changes to the keys of one replica, in its cache, its next group commit and its hash trees."""

    def __init__(
        self,
        commits: GroupCommit,
        trees: HashTrees,
        watermarks: PartitionWatermarks,
        cache_bytes_max: int,
        on_displaced: Callable[[bytes, Record], None],
    ) -> None:
        """Set up the cache.

        `on_displaced(key, record)` is called after an overwritten weak write has been saved on disk to be proposed
        again.
        """
        self.commits = commits
        self.trees = trees
        self.watermarks = watermarks
        self._on_displaced = on_displaced
        self.cache = RecordCache(cache_bytes_max)
        self.corrupt: dict[bytes, str] = {}
        """The keys whose checksum did not match, each with an error message. The replica rejects requests for them."""
        self.purging: dict[int, set[bytes]] = {}
        """For each partition whose tombstones are being purged, the keys that have changed since the purge began."""
        self._watermarks_ticket = 0
        self.on_accepted: Callable[[bytes, Record | None, Record, int], None] = lambda *_: None
        """Is called for each write that this replica accepts, except for records that recovery restores.

        The arguments are the key, the old record, the new record and the number of the disk commit that stores it.
        """
        self.preimage_hooks: list[Callable[[bytes, Record | None], None]] = []
        """One callback for each open snapshot. It receives each key that changes, and the key's previous record."""

    def subscribe_accepted(self, on_accepted: Callable[[bytes, Record | None, Record, int], None]) -> None:
        """Register the one callback that is called for every record that this replica accepts."""
        self.on_accepted = on_accepted

    def write(self, key: bytes, entry: CacheEntry | None, before: Record | None, decision: AcceptorDecision) -> int:
        """Apply a Paxos acceptor's decision to the cache, queue it for the next disk commit, and return that commit's
        number.

        The hash tree is updated too. It covers the record's ballot and its fencing tokens, which can change under the
        same ballot. `entry` is the key's cache entry, which must hold the record `before`, or None if the caller has no
        entry.
        """
        if self.purging:
            self.purging.get(self.trees.partition_of(key), set()).add(key)
        state = decision.state
        ticket = self.commits.put(key, state)
        digest = None if entry is None else entry.digest
        if state.record is not before:
            for save_preimage in self.preimage_hooks:
                save_preimage(key, before)
            if entry is not None and state.record is not None:
                self.on_accepted(key, before, state.record, ticket)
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
            ticket = self._write_displaced(key, decision.displaced)
        return ticket

    def write_all(self, changed: list[StateChange]) -> None:
        """Apply the key changes of one peer message to the cache, the hash tree and the next disk commit, all at once.

        Calling write() for each key would cost more than the work itself, and three replicas do that work for each put.
        The caller has already set the new state and the number of the next commit in each cache entry, which protects
        the entry from eviction.
        """
        is_bulk = len(changed) >= BULK_KEYS_MIN and not self.purging and not self.preimage_hooks
        if not is_bulk or any(decision.displaced is not None for *_, decision in changed):
            for change in changed:
                self.write(*change)
            return
        changes = []
        for key, entry, before, decision in changed:
            old_digest = entry.digest
            record = decision.state.record
            if record is not before and record is not None:
                self.on_accepted(key, before, record, entry.ticket)
                entry.digest = digest = digest_of_record(key, record)
                changes.append(
                    (entry.position, digest_of_record(key, before) if old_digest is None else old_digest, digest)
                )
        leaves = self.trees.replace_digests(changes)
        self.commits.put_all({key: decision.state for key, _, _, decision in changed}, leaves)
        if self.cache.update_sizes([(key, entry) for key, entry, _, _ in changed]):
            self.shrink()

    def store_displaced(self, key: bytes, record: Record, on_durable: Callable[[], None]) -> None:
        """Save a weak write that was not applied, so that it can be proposed again. Call `on_durable` once it is on
        disk.
        """
        self.commits.on_durable(self._write_displaced(key, record), on_durable)

    def _write_displaced(self, key: bytes, record: Record) -> int:
        ticket = self.commits.put_displaced(key, record)
        self.commits.on_durable(ticket, partial(self._on_displaced, key, record))
        return ticket

    def drop(self, key: bytes, record: Record | None) -> int:
        """Delete the key's row, which holds `record`, in the next disk commit, and return that commit's number.

        The caller must update the cache.
        """
        if record is not None:
            self.commits.set_leaf(*self.trees.replace_digest(hash_of(key), digest_of_record(key, record), 0))
        return self.commits.drop(key)

    def cache_loaded(self, key: bytes, found: ReplicaState) -> None:
        """Cache a key's state that was read from disk, after applying its partition's GC watermark and Paxos promise to
        it.
        """
        updated = self.watermarks.apply(key, found)
        self.cache.put(key, updated, 0 if updated is found else self._watermarks_ticket)

    def apply_watermarks(self, partition: int, ticket: int, *, absent_only: bool = False) -> None:
        """Update a partition's cached keys after its tombstone GC watermark or its partition-wide Paxos promise was
        raised.

        `ticket` is the number of the disk commit that stores the new value. With `absent_only`, keys that have a record
        are skipped. Keys that are loaded later are updated by cache_loaded().
        """
        self._watermarks_ticket = ticket
        for key, entry in self.cache.entries():
            if absent_only and entry.state.record is not None:
                continue  # This test comes first because it is cheaper than hashing the key.
            if self.trees.partition_of(key) == partition:
                updated = self.watermarks.apply(key, entry.state)
                if updated is not entry.state:
                    entry.state = updated
                    entry.ticket = ticket

    def mark_corrupt(self, key: bytes, reason: str) -> None:
        """Record that the key's row is corrupt, so that this replica rejects all requests for the key."""
        self.cache.remove(key)
        self.corrupt[key] = reason

    def is_being_written(self, key: bytes) -> bool:
        """Return True if the key has a change that is not yet committed to disk."""
        entry = self.cache.get(key)
        return entry is not None and entry.ticket > self.commits.committed

    def shrink(self) -> None:
        """Evict committed entries until the cache is within its memory limit."""
        self.cache.shrink(self.commits.committed)
