"""The SQLite implementation of StorageEngine, which connects the writer, the reader and the state journal.

storage/engine.py documents what each method must do. ../DESIGN.md explains the design.
"""

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path

from kvstore.storage.ballot import EPOCH_MS, NONE, ballot_of
from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.engine import (
    OUTBOX_METADATA,
    PURGEABLE_KEYS_MAX,
    CommitFailed,
    CommitHitCorruption,
    CorruptState,
    DatabaseCheck,
    DataDirectoryCorrupt,
    DataDirectoryUnusable,
    DeadRow,
    HintPage,
    IsOnlyCopy,
    LeafComparison,
    Pause,
    RecordVersion,
    RepairFailed,
    RetryableWriteError,
    RowPage,
    ScanEntry,
    ScanPage,
    ScrubPage,
    StorageBatch,
    StorageError,
    SumLeaves,
    no_pause,
)
from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.row_sizes import SizeBlock
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.data_directory import DataDirectory
from kvstore.storage.sqlite.errors import is_malformed
from kvstore.storage.sqlite.journals.flusher import JournalFlusher
from kvstore.storage.sqlite.journals.journal_slots import JournalSlots
from kvstore.storage.sqlite.journals.state_journal import CommitPlan, StateJournal
from kvstore.storage.sqlite.live_checks import ConfirmedScrub, LeafComparer, findable_versions
from kvstore.storage.sqlite.log_inspection import log_bytes
from kvstore.storage.sqlite.ranges.preparation import SummaryPreparer
from kvstore.storage.sqlite.ranges.scanner import RangeScanner
from kvstore.storage.sqlite.ranges.sizes import size_block_of, sizes_query
from kvstore.storage.sqlite.ranges.summary_updates import SummaryChange, apply_commit, plan_changes, read_old_rows
from kvstore.storage.sqlite.reading.purgeable import find_dead_fenced, find_purgeable
from kvstore.storage.sqlite.reading.reader import SqliteReader, overlay_journal
from kvstore.storage.sqlite.rows import SqlRow
from kvstore.storage.sqlite.thread import DatabaseThread, OnDone
from kvstore.storage.sqlite.writing.statements import batch_statements
from kvstore.storage.sqlite.writing.writer import SqliteWriter

ESTIMATE_FLUSH_S = 1.0
"""How long a size estimate that may wait leaves the journal flush to other transactions.

A snapshot waits for this estimate, and leaves out a replica that replies two seconds later than the others.
"""
PAGE_CACHE_BYTES_MAX = 32 * 1024 * 1024
"""The total size of SQLite's page caches: half for the writer and half for the readers.

A larger cache gains little, because the operating system also caches the file. This size is enough for writing a
million small records.
"""


class SqliteEngine:
    """Stores a node's data in a SQLite database on a local disk. It creates the data directory if necessary."""

    def __init__(
        self,
        directory: Path,
        *,
        page_cache_bytes_max: int = PAGE_CACHE_BYTES_MAX,
        on_failure: Callable[[BaseException], None] = lambda failure: None,
        is_only_copy: IsOnlyCopy = lambda metadata: False,
    ) -> None:
        """Create the engine without touching the disk.

        The engine also starts commits of its own, to copy journalled writes to their table rows. `on_failure` is called
        if such a commit fails. A failure of `write` is raised to its caller instead. After either failure, nothing more
        is written. If `is_only_copy`, a write-ahead log that has lost commits is copied before it is emptied.
        """
        self._on_failure = on_failure
        self._directory = DataDirectory(directory)
        self._writer = SqliteWriter(self._directory, page_cache_bytes_max // 2, is_only_copy=is_only_copy)
        self._reader_cache_bytes = page_cache_bytes_max // 2
        # Each transaction is a single call in this thread, so statements of different tasks never interleave.
        self._thread: DatabaseThread | None = None
        self._loop: asyncio.AbstractEventLoop
        self._reader: SqliteReader | None = None
        self.incarnation = ""
        self.commit_sequence = 0
        self.metadata: dict[str, bytes] = {}
        self.leaves: dict[int, int] = {}
        self._journal = StateJournal({}, 0, JournalSlots())
        self._flusher = JournalFlusher(self._journal, self._commit_flush_step, lambda: self.commit_sequence)
        self._ranges = RangeScanner()
        self._preparer = SummaryPreparer(
            self._ranges, lambda *query: self._usable_reader().fetch_step(*query), self._flusher
        )
        self._scrub = ConfirmedScrub(self._directory, self._fetch_uncached)
        self._leaf_comparer = LeafComparer(
            self._fetch_uncached,
            self._writer.leaf_sums,
            lambda: self._journal.all(),  # noqa: PLW0108 - open() replaces the journal
            self._between_commits,
        )
        self._is_committing = False
        """True until the current transaction is committed or rolled back, even if its caller was cancelled."""
        self._write_turn = asyncio.Lock()
        """Makes writers take turns, so that the many transactions of a journal flush do not hold up other writes."""
        self._failure: BaseException | None = None
        self._closing: asyncio.Task[None] | None = None

    @property
    def leaves_are_corrupt(self) -> bool:
        """True if the stored hash tree leaves failed their checksums and must be recomputed."""
        return self._writer.leaf_sums.are_corrupt

    @property
    def recent_read_error(self) -> str | None:
        return self._reader.recent_read_error if self._reader else None

    @staticmethod
    def set_aside(directory: Path) -> Path:
        """Rename a corrupt database so that a new one can be created, and return its new path."""
        return DataDirectory(directory).set_aside()

    def take_outbox_metadata(self) -> dict[str, bytes]:
        return {name: self.metadata.pop(name) for name in list(self.metadata) if name.startswith(OUTBOX_METADATA)}

    async def open(self, check: DatabaseCheck | None = None) -> None:
        """Start the writer thread, open the database, replay the state journal and open the read connections."""
        assert self._thread is None, "open() must be called only once"
        self._loop = asyncio.get_running_loop()
        self._thread = DatabaseThread("kvstore-writer")
        try:
            preview = await self._in_thread(self._writer.inspect)
            if preview is not None and check is not None:
                await check(preview)
            self._journal = self._flusher.journal = await self._in_thread(self._writer.open)
            self.incarnation = self._writer.incarnation
            self.commit_sequence = self._writer.commit_sequence
            self.metadata, self._writer.metadata = self._writer.metadata, {}
            self.leaves = self._writer.leaf_sums.current()
            self._scale_journal()
            if not self._journal.is_empty:
                self._flusher.start_idle_timer()
            self._reader = await SqliteReader.open(self._directory.database, self._reader_cache_bytes, self._thread)
        except sqlite3.Error as error:
            await self.close()
            error_type = DataDirectoryCorrupt if is_malformed(error) else DataDirectoryUnusable
            raise error_type(f"Cannot read {self._directory.database}: {error}. Nothing was changed.") from error
        except BaseException:
            await self.close()
            raise

    async def write(self, batch: StorageBatch) -> None:
        """Commit a batch as one durable transaction, after any journal flush transaction that is in progress."""
        await self._write_turn.acquire()
        try:
            if self._is_committing:
                await self._wait_for_commit()
            self._usable_reader()
            await self._transact(batch)
        finally:
            self._write_turn.release()

    async def _wait_for_commit(self) -> None:
        """Wait for the transaction in progress, by queueing an empty job behind it in the writer thread."""
        await self._in_thread(lambda: None)

    async def _transact(self, batch: StorageBatch) -> None:
        """Commit a batch in the writer thread. The caller must ensure that no other transaction is in progress."""
        plan = self._journal.plan(batch, self.commit_sequence + 1)
        statements = plan.statements if plan.is_entry_only else batch_statements(batch, plan, self._writer.shard)
        summary_changes = plan_changes(self._ranges.cache, plan) if self._ranges.cache.intervals else []
        commit = partial(self._writer.commit, statements, batch, plan)
        if summary_changes:
            commit = partial(self._read_old_rows_and_commit, summary_changes, commit)
        self._is_committing = True
        assert self._thread is not None
        await self._thread.submit(commit, partial(self._on_commit_finished, batch, plan, summary_changes))
        await self.verify_files()

    def _read_old_rows_and_commit(self, summary_changes: list[SummaryChange], commit: Callable[[], int]) -> int:
        read_old_rows(summary_changes, self._writer.fetch)
        return commit()

    async def verify_files(self) -> None:
        """Raise CommitFailed if the database or its log was removed or replaced, because commits are then not durable.

        The check runs on the event loop, because each system call in the writer thread would wait for the GIL again.
        """
        if (problem := self._directory.open_files.find_missing()) is not None:
            failure = CommitFailed(f"Commit failed: {problem}. Unacknowledged writes may or may not be on disk.")
            self._record_failure(failure)
            with contextlib.suppress(CommitFailed):  # A removed log is still open, so its commits can be saved.
                await self._in_thread(self._writer.finish)
            raise failure

    @contextlib.asynccontextmanager
    async def _between_commits(self) -> AsyncIterator[None]:
        async with self._write_turn:
            if self._is_committing:
                await self._wait_for_commit()
            yield

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        """Return the committed state of each key, from the state journal if it is there, or else from the table."""
        reader = self._usable_reader()
        found, rest = self._load_journalled(keys) if len(self._journal) else ({}, keys)
        loaded = await reader.load(rest) if rest else {}
        if CorruptState in map(type, loaded.values()):
            self._ranges.cache.clear()  # A summary cannot be updated when the corrupt row is replaced.
        return {**found, **loaded}

    def try_load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState] | None:
        """Return the committed state of each key without using a thread, or None if `load` must be used instead."""
        try:
            reader = self._usable_reader()
        except StorageError:
            return None
        found, rest = self._load_journalled(keys)
        if not rest:
            return found
        rows = None if reader.inline is None else reader.inline.load(rest)
        return None if rows is None else found | rows

    def _load_journalled(self, keys: Sequence[bytes]) -> tuple[dict[bytes, ReplicaState], Sequence[bytes]]:
        """Return the states of the keys that are in the state journal, and the other keys."""
        found = {
            key: state if state.watermark == NONE else ReplicaState(state.promised, state.record)
            for key, state in self._journal.get_many(keys).items()
        }
        return found, [key for key in keys if key not in found] if found else keys

    async def describe(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        """Return the records of these keys and the sizes of their values, without reading the values from disk."""
        reader = self._usable_reader()
        found, rest = self._load_journalled(keys)
        entries = [ScanEntry.from_record(key, state.record, False) for key, state in found.items() if state.record]
        return entries + await reader.describe(rest)

    async def flush_journal(self) -> None:
        """Copy all journalled writes to the records table, so that queries see them. Raises the errors of write()."""
        await self._flusher.flush()

    async def _commit_flush_step(self, batch: StorageBatch) -> None:
        """Commit a batch for the flusher, and report a failure to `on_failure`, because no writer may be waiting."""
        try:
            await self.write(batch)
        except CommitFailed as failure:
            self._on_failure(failure)
            raise

    async def scan(
        self,
        prefix: bytes,
        after: bytes | None,
        limit: int,
        values: bool,
        value_bytes_max: int,
        as_of_commit: int | None = None,
    ) -> ScanPage:
        """List records by key prefix. Journalled writes are flushed to the table first, or merged into the result if
        that fails.
        """
        await self._flush_for_read(as_of_commit)
        journalled = self._journal.all() if self._journal.is_write_blocked else {}
        page = await self._usable_reader().scan(prefix, after, limit, values, value_bytes_max)
        matching = {key: state for key, state in journalled.items() if key.startswith(prefix) and key > (after or b"")}
        return overlay_journal(page, matching, limit, values) if matching else page

    async def read_range(self, query: RangeQuery, as_of_commit: int | None = None) -> RangeBlock:
        """Read a block of a key range. Journalled writes in the range are flushed to the table first, or merged into
        the block if that fails.
        """
        await self._flush_for_read(as_of_commit, query.keys)
        fetch = self._usable_reader().fetch_step
        if not self._journal.is_write_blocked:
            return await self._ranges.read(fetch, query)
        journalled = {key: state.record for key, state in self._journal.all().items()}
        return await self._ranges.read_with_overlay(fetch, query, journalled)

    async def read_sizes(self, ranges: Sequence[KeyRange], limit: int, *, may_lag: bool = False) -> SizeBlock:
        if not may_lag:
            await self._flush_for_read(None, KeyRange(ranges[0].start, ranges[-1].end))
        journalled = self._journal.all() if self._journal.is_write_blocked else {}
        (result,) = await self._usable_reader().fetch_step(*sizes_query("records", ranges, limit))
        block = size_block_of(result, limit)
        return block.with_states(journalled, ranges, limit) if journalled else block

    async def _flush_for_read(self, as_of_commit: int | None, keys: KeyRange | None = None) -> None:
        """Flush the journalled writes that a read of `keys`, or of all keys, must see. Give up if the disk is full."""
        journal = self._journal
        last_entry = journal.last if as_of_commit is None else min(journal.last, as_of_commit)

        def is_needed() -> bool:
            is_behind = journal.flushed_up_to < last_entry
            return is_behind and (keys is None or journal.may_change_range(keys.start, keys.end))

        # Even a flush without work keeps the next writes out of the journal, and so makes them slower.
        if not journal.is_write_blocked and (is_needed() or (keys is None and as_of_commit is None)):
            with contextlib.suppress(RetryableWriteError):
                await self._flusher.flush(is_needed)

    def expect_range_slices(self, slices: int) -> None:
        """Say how many slices the summaries that are computed in the background must have, and drop the others."""
        self._preparer.slices = slices
        self._ranges.cache.clear()

    async def displaced_writes(self) -> dict[tuple[bytes, int], Record]:
        """Return all overwritten weak writes that are stored for proposing again, by (key, version)."""
        return await self._usable_reader().displaced_writes()

    async def keys(self, after: bytes, limit: int) -> list[bytes]:
        """Return the next keys in byte order. Journalled writes are flushed to the table before the first page."""
        if not after:
            await self.flush_journal()
        return await self._usable_reader().keys(after, limit)

    async def large_keys(self, cursor: int, rows_max: int, bytes_max: int) -> tuple[list[bytes], int | None]:
        """Return the keys with large values among the next rows. Journalled writes are flushed before the first."""
        if not cursor:
            await self.flush_journal()
        return await self._usable_reader().large_keys(cursor, rows_max, bytes_max)

    async def rows(self, start: int, end: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        """Flush journalled writes to the table, then list the rows whose key hash is in the range [start, end)."""
        await self.flush_journal()
        return await self._usable_reader().rows(start, end, after, limit)

    async def estimate_size(self, start: int, end: int, *, may_wait: bool = False) -> tuple[int, int]:
        """Flush journalled writes to the table, then estimate the number and size of the rows in a range of key
        hashes.
        """
        await (self._flusher.flush_gradually(ESTIMATE_FLUSH_S) if may_wait else self.flush_journal())
        return await self._usable_reader().estimate_size(start, end)

    async def expiring(
        self, prefix: bytes, after: bytes, from_ms: int, until_ms: int, limit: int
    ) -> list[tuple[bytes, int]]:
        """List the keys that expire within a time range, from the records table and the state journal."""
        journalled = [
            (key, state.record.expires_at_ms)
            for key, state in self._journal.all().items()
            if state.record
            and from_ms <= state.record.expires_at_ms <= until_ms
            and key.startswith(prefix)
            and key > after
        ]
        rows = await self._usable_reader().expiring(prefix, after, from_ms, until_ms, limit)
        return sorted(dict(rows + journalled).items())[:limit]

    async def purgeable(
        self,
        hash_ranges: Sequence[tuple[int, int]],
        ballot_max: int,
        expired_before_ms: int,
        limit: int = PURGEABLE_KEYS_MAX,
    ) -> dict[bytes, int]:
        """Return up to `limit` keys for each range of key hashes that garbage collection may purge, with ballots.

        Journalled writes are flushed to the table only if they could change the result. They are almost always too
        recent to purge, and they rarely replace a row that is old enough.
        """
        # Check the journal first, because a state may move from the journal to the table during the query.
        may_be_journalled = self._journal.may_promise_up_to(ballot_max)
        journalled = self._journal.key_views()
        query = (hash_ranges, ballot_max, expired_before_ms, limit)
        found = await find_purgeable(self._usable_reader().fetch_step, *query)
        if may_be_journalled or not all(keys.isdisjoint(found) for keys in journalled):
            await self.flush_journal()
            found = await find_purgeable(self._usable_reader().fetch_step, *query)
        return found

    async def expired(self, hashes: tuple[int, int], since_ms: int, before_ms: int, limit: int) -> dict[bytes, int]:
        if self._journal.may_promise_up_to(ballot_of(max(before_ms, EPOCH_MS + 1), 0, 0)):
            await self._flush_for_read(None)
        return dict(await self._usable_reader().fetch_step(schema.EXPIRED, (*hashes, since_ms, before_ms, limit)))

    async def count_fenced(self, hashes: tuple[int, int]) -> int:
        ((count,),) = await self._usable_reader().fetch_step(schema.COUNT_FENCED, hashes)
        return int(count)

    async def dead_fenced(
        self, hashes: tuple[int, int], version_max: int, expired_before_ms: int, limit: int
    ) -> list[DeadRow]:
        journalled = self._journal.key_views()  # A state may move from the journal to the table during the query.
        rows = await find_dead_fenced(self._usable_reader().fetch_step, hashes, version_max, expired_before_ms, limit)
        return [row for row in rows if not any(row.key in keys for keys in journalled)]

    async def hints(self, after: int, limit: int, value_bytes_max: int) -> HintPage:
        """Return the next page of stored hints (writes kept for unreachable replicas), in order of arrival."""
        return await self._usable_reader().hints(after, limit, value_bytes_max)

    async def scrub(self, after: int, limit: int, pause: Pause = no_pause) -> ScrubPage:
        """Check the next rows for corruption.

        Journalled writes are flushed to the table at the start of each pass. They are also flushed when corruption is
        found, because one of them may replace the corrupt row. Each pass also checks some cached summaries.
        """
        if after == 0:
            await self.flush_journal()
            await self._preparer.refresh_updated()
        page = await self._scrub.step(after, limit, pause)
        if page.corrupt:
            self._ranges.cache.clear()
            await self.flush_journal()
            page = await self._scrub.step(after, limit, pause)
        return page

    async def compare_leaves(self, leaves: range, leaf_count: int, rows_max: int, sums_of: SumLeaves) -> LeafComparison:
        comparison = await self._leaf_comparer.compare(leaves, leaf_count, rows_max, sums_of)
        if comparison.differences:
            self._ranges.cache.clear()
        return comparison

    async def versions(self, start: int, end: int) -> list[RecordVersion]:
        """List the records in a range of key hashes. Keys that are only in the state journal are left out."""
        rows = await self._usable_reader().fetch_step(schema.FINDABLE_VERSIONS, (start, end))
        return findable_versions(rows, self._journal.get_many, range(start, end))

    async def _fetch_uncached(self, sql: str, parameters: Sequence[object]) -> list[SqlRow]:
        return await self._usable_reader().fetch_uncached(sql, parameters)

    async def repair_rows(self, rows: Sequence[int]) -> None:
        """Flush journalled writes to the table, delete the given rows if they are still corrupt, and rebuild the
        indexes.
        """
        await self.flush_journal()
        self._usable_reader()
        await self._in_thread(partial(self._writer.repair_rows, rows), self._on_repair_finished)

    async def compact(self, remaining: range | None, limit: int) -> range:
        """Move up to `limit` rows into densely filled pages, and return the range of rowids still to be moved."""
        self._usable_reader()
        return await self._in_thread(partial(self._writer.compact, remaining, limit), self._record_failure)

    async def reclaim(self, bytes_max: int, spare_share: float = 0.0) -> int:
        """Return unused database pages to the file system, and report the number of bytes freed."""
        self._usable_reader()
        return await self._in_thread(partial(self._writer.reclaim, bytes_max, spare_share), self._record_failure)

    def _scale_journal(self) -> None:
        self._journal.scale_to(self._directory.pages_in_database())
        with contextlib.suppress(OSError):
            self._journal.limit_to(self._directory.free_bytes()[0])

    def free_bytes(self) -> tuple[int, int]:
        """Return the available and the total bytes of the disk that holds the data directory."""
        return self._directory.free_bytes()

    def disk_usage(self) -> DiskUsage:
        return self._directory.disk_usage()

    def log_bytes(self) -> int:
        """Return the number of bytes in use in the write-ahead log."""
        return log_bytes(self._directory.pages_in_log())

    def mark_corrupt(self, reason: str) -> None:
        """Write a marker file that makes the next `open` raise DataDirectoryCorrupt."""
        self._directory.mark_corrupt(reason)

    async def close(self) -> None:
        """Flush journalled writes to the table and close the database. Safe to call twice.

        The read connections close first. SQLite runs a checkpoint on the last connection to close, and only the writer
        may do that.
        """
        if self._closing is None:
            self._flusher.stop()
            self._closing = asyncio.get_running_loop().create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        if self._thread is None:
            return
        self._preparer.stop()
        if self._is_committing:
            await self._wait_for_commit()
        if self._reader is not None and self._failure is None:
            try:
                with contextlib.suppress(RetryableWriteError):  # The next start replays the journal.
                    await self._flusher.flush(commit=self._transact)
                await self._in_thread(self._writer.finish)
            except CommitFailed as failure:
                self._on_failure(failure)
        if self._reader is not None:
            await self._reader.close()
        try:
            await self._in_thread(self._writer.close)
        finally:
            self._thread.stop()

    def _usable_reader(self) -> SqliteReader:
        if self._failure is not None:
            error_type = CommitHitCorruption if isinstance(self._failure, CommitHitCorruption) else CommitFailed
            message = f"Storage unavailable because an earlier commit failed: {self._failure}"
            raise error_type(message) from self._failure
        if self._reader is None or self._closing is not None:
            raise StorageError(f"The data directory {self._directory.path} is not open. Nothing was read or written.")
        return self._reader

    def _on_commit_finished(
        self, batch: StorageBatch, plan: CommitPlan, summary_changes: list[SummaryChange], outcome: int | BaseException
    ) -> None:
        self._is_committing = False
        if isinstance(outcome, int):
            self.commit_sequence = outcome
            if not plan.is_entry_only:
                self._update_metadata(batch)
            self._journal.on_committed(plan)
            self._update_range_summaries(batch, plan, summary_changes)
            if plan.obsolete_up_to:
                self._scale_journal()
            if self._flusher.timer is None and not self._journal.is_empty:
                self._flusher.start_idle_timer()
            elif plan.encoded:
                self._flusher.last_entry_s = self._loop.time()
        elif isinstance(outcome, RetryableWriteError):
            self._journal.on_rolled_back(plan)
        else:
            self._record_failure(outcome)

    def _update_metadata(self, batch: StorageBatch) -> None:
        for name, value in batch.metadata.items():
            if not name.startswith(OUTBOX_METADATA):
                self.metadata[name] = value
        for name in batch.drop_metadata:
            self.metadata.pop(name, None)

    def _update_range_summaries(self, batch: StorageBatch, plan: CommitPlan, changes: list[SummaryChange]) -> None:
        """Pass a finished commit on to the range summaries, if any are cached or a key was deleted or given a TTL.

        A summary may have been cached during the transaction, so the cache can need this call even without `changes`.
        Internal keys, which begin with a NUL byte, get no summaries in the background.
        """
        if self._ranges.cache.intervals:
            apply_commit(self._ranges.cache, plan, changes)
            self._ranges.cache.note_purged(batch.drop)
        deleted_or_expiring = [
            key
            for key, state in batch.states.items()
            if (record := state.record) is not None and (record.value is None or record.expires_at_ms) and key[0]
        ]
        if deleted_or_expiring and self._closing is None:
            self._preparer.note(deleted_or_expiring)

    def _on_repair_finished(self, outcome: int | BaseException) -> None:
        self._ranges.cache.clear()
        self._scrub.is_malformed = False
        self._record_failure(outcome)
        if isinstance(outcome, int):
            self.commit_sequence = outcome

    def _record_failure(self, outcome: object) -> None:
        """If `outcome` is an error that may have left a partial write, make the engine reject all further calls."""
        if isinstance(outcome, BaseException) and not isinstance(outcome, (RetryableWriteError, RepairFailed)):
            self._failure = outcome
            self._flusher.stop()

    async def _in_thread[T](self, work: Callable[[], T], on_done: OnDone[T] | None = None) -> T:
        """Run `work` in the writer thread and return its result. `on_done` runs even if the caller is cancelled."""
        assert self._thread is not None
        return await self._thread.submit(work, on_done)
