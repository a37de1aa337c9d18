"""States: what one replica holds of its keys, in memory, in the next commit and in the hash trees, changed together.

Memory is always at least as new as the disk: a state stays in the cache until the commit that holds it has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvstore.cluster.protocol.acceptor import Decision
from kvstore.cluster.replica.hash_trees import HashTrees, digest_of_record
from kvstore.cluster.replica.record_cache import Entry, RecordCache
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Record, ReplicaState

Changed = tuple[bytes, Entry, Record | None, Decision]
"""A key, its entry, the record that was there, and what was decided."""

MANY = 6
"""Keys that one message must have changed for steps that take all of them at once to be worth it."""


class States:
    """One node's."""

    def __init__(
        self,
        commits: GroupCommit,
        trees: HashTrees,
        marks: PartitionWatermarks,
        cache_bytes_max: int,
        on_kept_aside: Callable[[bytes, Record], None],
    ) -> None:
        """on_kept_aside(key, record) is told, after it is on disk, of each weak record that was pushed out."""
        self.commits = commits
        self.trees = trees
        self.marks = marks
        self._on_kept_aside = on_kept_aside
        self.cache = RecordCache(cache_bytes_max)
        self.damaged: dict[bytes, str] = {}
        """Keys whose checksum did not match, and why: they take part in nothing."""
        self.purging: dict[int, set[bytes]] = {}
        """Partition -> keys that changed since its purge began."""
        self._marks_ticket = 0
        self.on_accepted: Callable[[bytes, Record | None, Record, int], None] = lambda *_: None
        """Told of the key, the record that was there, the new one, and its ticket; not of what is learned anew."""
        self.keepers: list[Callable[[bytes, Record | None], None]] = []
        """Of the snapshots that are open: each is told of a key that changes, and of the record that was there."""

    def write(self, key: bytes, entry: Entry | None, before: Record | None, decision: Decision) -> int:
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
            for keep in self.keepers:
                keep(key, before)
            if entry is not None and state.record is not None:
                self.on_accepted(key, before, state.record, ticket)
            was = digest if digest is not None else digest_of_record(key, before)
            digest = digest_of_record(key, state.record)
            if digest != was:
                place = hash_of(key) if entry is None else entry.place
                self.commits.set_leaf(*self.trees.exchange(place, was, digest))
        if entry is None:
            self.cache.put(key, state, ticket)
            self.shrink()
        elif self.cache.replace(key, entry, state, ticket, digest):
            self.shrink()
        if decision.displaced is not None:
            ticket = self._keep(key, decision.displaced)
        return ticket

    def write_all(self, changed: list[Changed]) -> None:
        """write() for what a message has changed, each step for all of it at once: a call for each key costs more than
        what it does, and three replicas do it for each put.

        The entries have their states already, and the ticket of the next commit, which keeps them in memory until then.
        """
        is_usual = len(changed) >= MANY and not self.purging and not self.keepers
        if not is_usual or any(decision.displaced is not None for *_, decision in changed):
            for one in changed:
                self.write(*one)
            return
        changes = []
        for key, entry, before, decision in changed:
            was = entry.digest
            record = decision.state.record
            if record is not before and record is not None:
                self.on_accepted(key, before, record, entry.ticket)
                entry.digest = digest = digest_of_record(key, record)
                changes.append((entry.place, digest_of_record(key, before) if was is None else was, digest))
        leaves = self.trees.exchange_all(changes)
        self.commits.put_all({key: decision.state for key, _, _, decision in changed}, leaves)
        if self.cache.resized([(key, entry) for key, entry, _, _ in changed]):
            self.shrink()

    def keep_aside(self, key: bytes, record: Record, kept: Callable[[], None]) -> None:
        """Keeps a weak write on disk that could not be brought in; calls back when it is there."""
        self.commits.on_durable(self._keep(key, record), kept)

    def _keep(self, key: bytes, record: Record) -> int:
        ticket = self.commits.put_displaced(key, record)
        self.commits.on_durable(ticket, partial(self._on_kept_aside, key, record))
        return ticket

    def drop(self, key: bytes, record: Record | None) -> int:
        """The key's row, with this record, goes with the next commit; the ticket of that. Memory is the caller's."""
        if record is not None:
            self.commits.set_leaf(*self.trees.exchange(hash_of(key), digest_of_record(key, record), 0))
        return self.commits.drop(key)

    def take_in(self, key: bytes, found: ReplicaState) -> None:
        """Brings into memory what was read from disk."""
        marked = self.marks.put_on(key, found)
        self.cache.put(key, marked, 0 if marked is found else self._marks_ticket)

    def mark(self, partition: int, ticket: int, *, absent_only: bool = False) -> None:
        """The partition's marks have risen, and this commit holds them: puts them on what is in memory of it, and from
        now on on what is taken in."""
        self._marks_ticket = ticket
        for key, entry in self.cache.entries():
            if absent_only and entry.state.record is not None:
                continue  # before its place is worked out: most of them are of other partitions, too
            if self.trees.partition_of(key) == partition:
                marked = self.marks.put_on(key, entry.state)
                if marked is not entry.state:
                    entry.state = marked
                    entry.ticket = ticket

    def exclude(self, key: bytes, reason: str) -> None:
        """From now on this replica takes no part for the key: what it holds of it is damaged."""
        self.cache.remove(key)
        self.damaged[key] = reason

    def is_being_written(self, key: bytes) -> bool:
        """Whether a commit under way writes the key anew."""
        entry = self.cache.get(key)
        return entry is not None and entry.ticket > self.commits.committed

    def shrink(self) -> None:
        """Lets go of what memory has no room for, and the disk has."""
        self.cache.shrink(self.commits.committed)
