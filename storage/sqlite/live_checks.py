"""Runs the background checks of an open database, and reads again before it reports any damage."""

import asyncio
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import compress
from typing import Any

from kvstore.process.redaction import key_for_error
from kvstore.storage.engine import LeafComparison, Pause, RecordVersion, ScrubPage, StorageError, SumLeaves
from kvstore.storage.fences import fences_digest, packed_fences_digest
from kvstore.storage.keyspace import HASH_BITS, hash_range_of, hashes_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.data_directory import DataDirectory
from kvstore.storage.sqlite.journals.leaf_sums import LeafSums
from kvstore.storage.sqlite.open_files import READS_TO_CONFIRM, read_failure
from kvstore.storage.sqlite.rows import SqlRow
from kvstore.storage.sqlite.scrub import Fetch, scrub_step


class ConfirmedScrub:
    """Runs steps of the scrub, and tells a failed read from a malformed page, which SQLite reports alike."""

    def __init__(self, directory: DataDirectory, fetch: Fetch) -> None:
        self._directory = directory
        self._fetch = fetch
        self.is_malformed = False
        """True once malformed pages are confirmed. Each confirmation reads the whole database, so one is enough."""

    async def step(self, after: int, limit: int, pause: Pause) -> ScrubPage:
        """Do the work of StorageEngine.scrub. Raises DiskReadFailed or StorageError."""
        page, errors = await self._attempt(after, limit, pause)
        if errors and not self.is_malformed:
            for _ in range(READS_TO_CONFIRM - 1):
                await asyncio.to_thread(self._directory.open_files.verify_readable)
                page, errors = await self._attempt(after, limit, pause)
                if not errors:
                    raise read_failure(self._directory.database, "it succeeded when it was repeated")
            self.is_malformed = True
        return page

    async def _attempt(self, after: int, limit: int, pause: Pause) -> tuple[ScrubPage, int]:
        """Return the result of one step, and the number of its queries that failed."""
        errors = 0

        async def fetch(sql: str, parameters: Sequence[Any]) -> list[SqlRow]:
            nonlocal errors
            try:
                return await self._fetch(sql, parameters)
            except sqlite3.DatabaseError:
                errors += 1
                raise

        page = await scrub_step(fetch, after, limit, pause)
        return page, errors


class LeafComparer:
    """Compares stored hash tree leaves with the table and the state journal, without flushing the journal."""

    def __init__(
        self,
        fetch: Fetch,
        leaf_sums: LeafSums,
        journalled: Callable[[], Mapping[bytes, ReplicaState]],
        between_commits: Callable[[], AbstractAsyncContextManager[None]],
    ) -> None:
        self._fetch = fetch
        self._leaf_sums = leaf_sums
        self._journalled = journalled
        self._between_commits = between_commits

    async def compare(self, leaves: range, leaf_count: int, rows_max: int, sums_of: SumLeaves) -> LeafComparison:
        """Do the work of StorageEngine.compare_leaves.

        The first attempt lets writes continue during its query, so one of them can cause a difference. Only then does a
        second attempt hold them up, and its pages are in memory by that time.
        """
        for (key_hash,) in await self._query(schema.HASH_AFTER_ROWS, *_hashes_in(leaves, leaf_count), rows_max):
            leaves = leaves[: max(1, (int(key_hash) * leaf_count >> HASH_BITS) - leaves.start)]
        hashes = _hashes_in(leaves, leaf_count)
        for holds_writes in (False, True):
            async with self._between_commits():
                stored = self._leaf_sums.current(leaves)
                journalled = self._journalled()
                rows = await self._query(schema.VERSIONS_BY_HASH, *hashes) if holds_writes else None
            if rows is None:
                rows = await self._query(schema.VERSIONS_BY_HASH, *hashes)
            versions = _versions(rows, journalled, range(*hashes))
            actual = {leaf: total for leaf, total in sums_of(versions).items() if leaf in leaves}
            comparison = LeafComparison.of(leaves.stop, len(versions), stored, actual)
            if not comparison.differences:
                break
        return comparison

    async def _query(self, sql: str, *parameters: int) -> list[SqlRow]:
        try:
            return await self._fetch(sql, parameters)
        except sqlite3.Error as error:
            raise StorageError(f"Read failed while comparing rows with hash trees: {error}. Check the disk.") from error


def findable_versions(
    rows: list[SqlRow], journalled: Callable[[Sequence[bytes]], Mapping[bytes, ReplicaState]], hashes: range
) -> list[RecordVersion]:
    """Return the records in the result of schema.FINDABLE_VERSIONS. Raises StorageError if a row is hidden."""
    for key, _, _, is_findable in rows:
        if not is_findable or type(key) is not bytes:
            raise StorageError(f"Corrupt database: the record of key {key_for_error(key)} cannot be found reliably.")
    return _versions([row[:3] for row in rows if row[1] > 0], journalled([row[0] for row in rows]), hashes)


def _hashes_in(leaves: range, leaf_count: int) -> tuple[int, int]:
    return hash_range_of(leaves[0], leaf_count)[0], hash_range_of(leaves[-1], leaf_count)[1]


def _versions(rows: list[SqlRow], journalled: Mapping[bytes, ReplicaState], hashes: range) -> list[RecordVersion]:
    """Return the records in a range of hashes. A journalled state replaces its key's row."""
    versions = [
        (key, ballot, packed_fences_digest(fences) if type(fences) is bytes else 0)
        for key, ballot, fences in rows
        if key not in journalled
    ]
    return versions + [
        (key, record.ballot, fences_digest(record.fences))
        for key in compress(journalled, map(hashes.__contains__, hashes_of(journalled)))
        if (record := journalled[key].record) is not None
    ]
