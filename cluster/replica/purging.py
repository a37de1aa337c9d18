"""Deletes a replica's old tombstones and expired values, after tombstone garbage collection (GC) has allowed it.

A purge is requested for one partition, but the keys of a partition are scattered over all pages of the database. The
purges that are requested at about the same time therefore run as one group, which deletes its rows in key order. Each
page is then written once for the group instead of once for each partition.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from kvstore.cluster.protocol.messages.repair import RetiredFences
from kvstore.cluster.replica.fenced_rows import may_purge, read_dead_fenced
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.states import KeyStates
from kvstore.storage.engine import PURGEABLE_KEYS_MAX, StorageEngine, StorageError
from kvstore.storage.fences import fences_digest
from kvstore.storage.keyspace import slices_of

PURGE_KEYS = 1_024
"""The number of rows that one transaction deletes. A write that shares the transaction takes about 10 ms longer.

With fewer rows, a purge would not keep up with clients that delete keys in batches.
"""


@dataclass(slots=True, eq=False)
class _Purge:
    partition: int
    watermark: int
    expired_before_ms: int
    retired: RetiredFences | None
    changed_keys: set[bytes] = field(default_factory=set)
    """The keys that were written since the purge was requested. Their rows may differ from what the purge has read."""
    fences: dict[bytes, int] = field(default_factory=dict)
    """The digest of the fencing tokens of each row to delete that has any."""
    deleted: int = 0
    error: StorageError | None = None
    finished: asyncio.Event = field(default_factory=asyncio.Event)


_Row = tuple[bytes, int, _Purge]
"""A row to delete, as its key, its ballot and the purge of its partition."""
_key_of = itemgetter(0)


class Purger:
    """Runs the purges of one replica, one group at a time."""

    def __init__(
        self, engine: StorageEngine, states: KeyStates, loader: RecordLoader, raise_watermark: Callable[[int, int], int]
    ) -> None:
        """`raise_watermark(partition, ballot)` queues a partition's new GC watermark for the next commit."""
        self._engine = engine
        self._states = states
        self._commits = states.commits
        self._loader = loader
        self._raise_watermark = raise_watermark
        self._purges: dict[int, _Purge] = {}
        """The purges that are running or waiting for the next group, by partition."""
        self._group_lock = asyncio.Lock()

    async def purge(self, partition: int, watermark: int, expired_before_ms: int, retired: RetiredFences | None) -> int:
        """Purge a partition as PartitionOperations.purge describes, and return the number of deleted rows."""
        if partition in self._purges:
            return 0
        purge = self._purges[partition] = _Purge(partition, watermark, expired_before_ms, retired)
        self._states.purging[partition] = purge.changed_keys
        try:
            await asyncio.sleep(0)  # Requests that have arrived together join the same group.
            async with self._group_lock:
                if not purge.finished.is_set():
                    await self._run_group(list(self._purges.values()))
        finally:
            self._finish(purge)
        if purge.error is not None:
            raise purge.error
        return purge.deleted

    async def wait(self, partition: int) -> None:
        """Wait until the partition's current purge has finished, if there is one."""
        if (purge := self._purges.get(partition)) is not None:
            await purge.finished.wait()

    def _finish(self, purge: _Purge) -> None:
        if not purge.finished.is_set():
            purge.finished.set()
            del self._purges[purge.partition]
            del self._states.purging[purge.partition]

    async def _run_group(self, group: list[_Purge]) -> None:
        # After this wait, earlier writes are visible on disk. Later writes are recorded in `changed_keys`.
        await self._commits.wait(self._commits.ticket)
        while group:
            limit = max(PURGEABLE_KEYS_MAX // len(group), 1)
            by_age: dict[tuple[int, int], list[_Purge]] = {}
            for purge in group:
                by_age.setdefault((purge.watermark, purge.expired_before_ms), []).append(purge)
            rows = [row for purges in by_age.values() for row in await self._find_rows(purges, limit)]
            rows += [row for purge in group for row in await self._find_fenced_rows(purge)]
            for purge in group:
                if purge.error is None:
                    self._raise_watermark(purge.partition, purge.watermark)
            await self._commits.wait(self._commits.ticket)  # No row is deleted before its watermark is on disk.
            deleted_before = [purge.deleted for purge in group]
            rows.sort(key=_key_of)
            for start in range(0, len(rows), PURGE_KEYS):
                await self._delete(rows[start : start + PURGE_KEYS])
            # Rows that were skipped are found again, so a purge ends when they make up half of the limit.
            for purge, before in zip(group, deleted_before, strict=True):
                if purge.deleted - before <= limit // 2:
                    self._finish(purge)
            group = [purge for purge in group if not purge.finished.is_set()]

    async def _find_rows(self, purges: list[_Purge], limit: int) -> list[_Row]:
        """Return up to `limit` rows to delete for each of the purges, which must have the same watermark and expiry.

        A read error fails only the purge of the partition that causes it.
        """
        trees = self._states.trees
        first = purges[0]
        hash_ranges = [trees.partition_bounds(purge.partition) for purge in purges]
        try:
            ballots = await self._engine.purgeable(hash_ranges, first.watermark, first.expired_before_ms, limit)
        except StorageError as error:
            if len(purges) > 1:
                return [row for purge in purges for row in await self._find_rows([purge], limit)]
            first.error = error
            return []
        by_partition = {purge.partition: purge for purge in purges}
        purge_of_key = map(by_partition.__getitem__, slices_of(ballots, trees.partitions))
        return list(zip(ballots, ballots.values(), purge_of_key, strict=True))

    async def _find_fenced_rows(self, purge: _Purge) -> list[_Row]:
        """Return the rows whose fencing tokens are no longer needed, on the first call for a purge."""
        retired, purge.retired = purge.retired, None
        if retired is None or purge.error is not None:
            return []
        try:
            found = await read_dead_fenced(self._engine, retired.hashes, purge.watermark)
        except StorageError:
            return []  # The other rows can still go, and anti-entropy repairs the difference that this leaves.
        rows = [row for row in found if may_purge(row, purge.watermark, retired)]
        purge.fences = {row.key: fences_digest(row.record.fences) for row in rows}
        return [(row.key, row.record.ballot, purge) for row in rows]

    async def _delete(self, rows: Sequence[_Row]) -> None:
        """Delete those of the rows that are not in use, and wait until the deletion is on disk."""
        states = self._states
        if states.hooks.on_change and states.before_purge is not None:
            await states.before_purge({key: ballot for key, ballot, _ in rows})
        cache = states.cache
        ballots = {}
        fences = {}
        for (key, ballot, purge), entry in zip(rows, cache.get_all(map(_key_of, rows)), strict=True):
            if key in purge.changed_keys or key in self._loader or key in states.corrupt:
                continue
            if entry is not None:
                if entry.ticket > self._commits.committed or entry.state.promised > purge.watermark:
                    continue
                cache.remove(key)
            ballots[key] = ballot
            if key in purge.fences:
                fences[key] = purge.fences[key]
            purge.deleted += 1
        if ballots:
            await states.drop_all(ballots, fences)
