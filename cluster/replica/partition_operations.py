"""Replica operations on a whole partition: promising a ballot for all its keys, purging its tombstones, and deleting
it.
"""

from kvstore.cluster.protocol.messages.repair import RetiredFences
from kvstore.cluster.replica.hash_trees import digest
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.purging import Purger
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageEngine
from kvstore.storage.keyspace import hash_of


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
        self._purger = Purger(engine, states, loader, self.raise_watermark)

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
            states.exclude_from_purge(row.key)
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

    async def purge(
        self, partition: int, watermark: int, expired_before_ms: int, retired: RetiredFences | None = None
    ) -> tuple[int, int]:
        """Permanently delete the partition's tombstones and expired rows up to the ballot `watermark`.

        That ballot is first stored on disk as the partition's GC watermark. A row that is in use is left for the next
        purge, and so is one with fencing tokens that `retired` does not cover. Return the number of deleted rows and
        the number of the last disk commit, which has already finished.
        """
        return await self._purger.purge(partition, watermark, expired_before_ms, retired), self._commits.committed

    def is_purging(self, partition: int) -> bool:
        """Return True if a purge of the partition has been requested and has not finished."""
        return partition in self._states.purging

    async def wait_for_purge(self, partition: int) -> None:
        """Wait until the partition's current purge has finished, if there is one."""
        await self._purger.wait(partition)
