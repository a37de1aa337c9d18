"""States: what one replica holds of its keys, in memory, in the next commit and in the hash trees, changed together.

Memory is always at least as new as the disk: a state stays in the cache until the commit that holds it has ended.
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
"""A key, its entry, the record that was there, and what was decided."""

BULK_KEYS_MIN = 6
"""Keys that one message must have changed for steps that take all of them at once to be worth it."""


class KeyStates:
    """One node's."""

    def __init__(
        self,
        commits: GroupCommit,
        trees: HashTrees,
        watermarks: PartitionWatermarks,
        cache_bytes_max: int,
        on_displaced: Callable[[bytes, Record], None],
    ) -> None:
        """on_kept_aside(key, record) is told, after it is on disk, of each weak record that was pushed out."""
        self.commits = commits
        self.trees = trees
        self.watermarks = watermarks
        self._on_displaced = on_displaced
        self.cache = RecordCache(cache_bytes_max)
        self.corrupt: dict[bytes, str] = {}
        """Keys whose checksum did not match, and why: they take part in nothing."""
        self.purging: dict[int, set[bytes]] = {}
        """Partition -> keys that changed since its purge began."""
        self._watermarks_ticket = 0
        self.on_accepted: Callable[[bytes, Record | None, Record, int], None] = lambda *_: None
        """Told of the key, the record that was there, the new one, and its ticket; not of what is learned anew."""
        self.preimage_hooks: list[Callable[[bytes, Record | None], None]] = []
        """Of the snapshots that are open: each is told of a key that changes, and of the record that was there."""

    def write(self, key: bytes, entry: CacheEntry | None, before: Record | None, decision: AcceptorDecision) -> int:
        """Puts what was decided into memory and into the next commit; the ticket of that. The hash tree follows the
        record: its ballot, and its fences, which may change under the same ballot.

        entry: what the cache has just given of the key, where it is there and shows the record `before`.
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
        """write() for what a message has changed, each step for all of it at once: a call for each key costs more than
        what it does, and three replicas do it for each put.

        The entries have their states already, and the ticket of the next commit, which keeps them in memory until then.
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
        """Keeps a weak write on disk that could not be brought in; calls back when it is there."""
        self.commits.on_durable(self._write_displaced(key, record), on_durable)

    def _write_displaced(self, key: bytes, record: Record) -> int:
        ticket = self.commits.put_displaced(key, record)
        self.commits.on_durable(ticket, partial(self._on_displaced, key, record))
        return ticket

    def drop(self, key: bytes, record: Record | None) -> int:
        """The key's row, with this record, goes with the next commit; the ticket of that. Memory is the caller's."""
        if record is not None:
            self.commits.set_leaf(*self.trees.replace_digest(hash_of(key), digest_of_record(key, record), 0))
        return self.commits.drop(key)

    def cache_loaded(self, key: bytes, found: ReplicaState) -> None:
        """Brings into memory what was read from disk."""
        updated = self.watermarks.apply(key, found)
        self.cache.put(key, updated, 0 if updated is found else self._watermarks_ticket)

    def apply_watermarks(self, partition: int, ticket: int, *, absent_only: bool = False) -> None:
        """The partition's marks have risen, and this commit holds them: puts them on what is in memory of it, and from
        now on on what is taken in."""
        self._watermarks_ticket = ticket
        for key, entry in self.cache.entries():
            if absent_only and entry.state.record is not None:
                continue  # before its place is worked out: most of them are of other partitions, too
            if self.trees.partition_of(key) == partition:
                updated = self.watermarks.apply(key, entry.state)
                if updated is not entry.state:
                    entry.state = updated
                    entry.ticket = ticket

    def mark_corrupt(self, key: bytes, reason: str) -> None:
        """From now on this replica takes no part for the key: what it holds of it is damaged."""
        self.cache.remove(key)
        self.corrupt[key] = reason

    def is_being_written(self, key: bytes) -> bool:
        """Whether a commit under way writes the key anew."""
        entry = self.cache.get(key)
        return entry is not None and entry.ticket > self.commits.committed

    def shrink(self) -> None:
        """Lets go of what memory has no room for, and the disk has."""
        self.cache.shrink(self.commits.committed)
