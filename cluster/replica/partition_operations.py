"""Replica operations on a whole partition: promising a ballot for all its keys, purging its tombstones, and deleting
it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from kvstore.cluster.replica.hash_trees import digest
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import PURGEABLE_KEYS_MAX, CorruptState, StorageEngine
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import ReplicaState

PURGE_KEYS = 256
"""The number of rows purged in one transaction. It is small enough that a write queued behind it is barely delayed."""
_EMPTY_STATE = ReplicaState()


class PartitionOperations:
    """Applies operations to all keys of a partition on one replica, including keys that the replica does not hold."""

    def __init__(self, engine: StorageEngine, clock: BallotClock, states: KeyStates, loader: RecordLoader) -> None:
        self._engine = engine
        self._clock = clock
        self._states = states
        self._loader = loader
        self._commits = states.commits
        self._trees = states.trees
        self._watermarks = states.watermarks

    def raise_promise(self, partition: int, ballot: int) -> int:
        """Make a Paxos promise for every key of the partition. Return the number of the disk commit that stores the
        promise.
        """
        self._clock.absorb(ballot)
        ticket = self._commits.set_metadata(*self._watermarks.raise_promise(partition, ballot))
        self._states.apply_watermarks(partition, ticket)
        return ticket

    def raise_watermark(self, partition: int, watermark: int) -> int:
        """Raise the partition's GC watermark, the ballot at which keys without a record count as deleted.

        Return the number of the disk commit that stores the watermark.

        This method deletes nothing, because a tombstone carries more information than the watermark does.
        """
        ticket = self._commits.set_metadata(*self._watermarks.raise_watermark(partition, watermark))
        self._states.apply_watermarks(partition, ticket, absent_only=True)
        return ticket

    async def drain(self) -> None:
        """Wait until every request that this replica has received so far is processed and committed to disk."""
        await self._loader.drain()
        await self._commits.wait(self._commits.ticket)

    async def drop(self, partition: int, limit: int) -> int:
        """Delete up to `limit` rows of a partition that this node no longer serves, and return how many were deleted.

        When no rows are left, also clear the partition's hash tree, corrupt keys, watermarks and cache entries.
        """
        states = self._states
        trees = self._trees
        commits = self._commits
        first, end = trees.partition_bounds(partition)
        rows = (await self._engine.rows(first, end, None, limit)).rows
        for row in rows:
            states.cache.remove(row.key)
            commits.drop(row.key)
            if row.ballot != NONE:
                commits.set_leaf(*trees.replace_digest(hash_of(row.key), digest(row.key, row.ballot, row.fences), 0))
        if not rows:
            for leaf in filter(trees.sum_of, trees.leaves_of(partition)):  # Corrupt rows leave their digests behind.
                commits.repair_leaf(*trees.set_sum(leaf, 0))
            for key in [key for key in states.corrupt if first <= hash_of(key) < end]:
                del states.corrupt[key]
            for metadata in self._watermarks.clear(partition):
                commits.set_metadata(*metadata)
                for key, _ in states.cache.entries_in(first, end):
                    states.cache.remove(key)
        await commits.wait(commits.ticket)
        return len(rows)

    async def purge(self, partition: int, watermark: int, expired_before_ms: int) -> tuple[int, int]:
        """Permanently delete the partition's tombstones and expired rows up to the ballot `watermark`.

        That ballot is first stored on disk as the partition's GC watermark. A row that is in use is left for the next
        purge. Return the number of deleted rows and the number of the last disk commit, which has already finished.
        """
        if partition in self._states.purging:
            return 0, self._commits.committed
        touched = self._states.purging[partition] = set()
        try:
            # After this wait, earlier changes are visible on disk. Later changes are recorded in `touched`.
            await self._commits.wait(self._commits.ticket)
            first, end = self._trees.partition_bounds(partition)
            find_keys = partial(self._engine.purgeable, first, end, watermark, expired_before_ms, PURGEABLE_KEYS_MAX)
            keys = await find_keys()
            ticket = self.raise_watermark(partition, watermark)
            await self._commits.wait(ticket)
            purged = 0
            while True:
                keys.sort()  # Neighbouring keys share pages of the table and of its key index.
                purged_before = purged
                for start in range(0, len(keys), PURGE_KEYS):
                    loaded = await self._engine.load(keys[start : start + PURGE_KEYS], values=False)
                    states = {
                        key: self._drop(key, found)
                        for key, found in loaded.items()
                        if self._is_droppable(key, found, watermark, touched)
                    }
                    ticket = self._commits.ticket
                    await self._commits.wait(ticket)
                    self._evict_absent(states)
                    purged += len(states)
                # Rows that were skipped are listed again, so the purge ends when they make up half of a list.
                if purged - purged_before <= PURGEABLE_KEYS_MAX // 2:
                    return purged, ticket
                keys = await find_keys()
        finally:
            del self._states.purging[partition]

    def _is_droppable(
        self, key: bytes, found: ReplicaState | CorruptState, watermark: int, touched: set[bytes]
    ) -> bool:
        """Return True if a row may be purged: its ballots are at most `watermark`, and it is neither changed nor in
        use.
        """
        if isinstance(found, CorruptState) or key in touched or key in self._loader or key in self._states.corrupt:
            return False
        if found.promised == NONE and found.record is None:
            return False  # A lookup does not find the row, so a deletion would not find it either.
        if found.record is not None and found.record.fences:
            return False  # A fencing token must outlive its key (see Record.fences).
        entry = self._states.cache.get(key)
        return max(found.promised, found.ballot) <= watermark and (
            entry is None or (entry.ticket <= self._commits.committed and entry.state.promised <= watermark)
        )

    def _drop(self, key: bytes, found: ReplicaState | CorruptState) -> ReplicaState:
        """Delete the key's row in the next commit, and cache the key as absent until that commit is on disk."""
        assert isinstance(found, ReplicaState)
        absent = self._watermarks.apply(key, _EMPTY_STATE)
        self._states.cache.put(key, absent, self._states.drop(key, found.record))
        return absent

    def _evict_absent(self, states: Mapping[bytes, ReplicaState]) -> None:
        """Evict the placeholder cache entries of purged keys, now that the deletions are on disk."""
        for key, absent in states.items():
            entry = self._states.cache.get(key)
            if entry is not None and entry.state is absent:
                self._states.cache.remove(key)
