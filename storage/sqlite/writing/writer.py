"""The only connection that writes to a node's database. Everything in this module runs in the writer thread.

statements.py builds the SQL of each transaction, startup.py prepares the database when it is opened, and checkpoints.py
manages the write-ahead log.
"""

import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain

from msgspec.structs import replace

from kvstore.storage.disk_faults import wait_for_disk
from kvstore.storage.engine import (
    CorruptPages,
    DatabasePreview,
    DataDirectoryCorrupt,
    DataDirectoryUnusable,
    IsOnlyCopy,
    OutOfDiskSpace,
    RetryableWriteError,
    StorageBatch,
)
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.commit_count import COUNT_FILE_METADATA, CommitCount, CommitCountFile
from kvstore.storage.sqlite.data_directory import RESERVE_NAME, DataDirectory
from kvstore.storage.sqlite.errors import is_malformed, roll_back, rollback_on_error
from kvstore.storage.sqlite.indexes import ROWS_PER_SHARD, SHARDS
from kvstore.storage.sqlite.integrity import ChecksumMismatch, directory_checksum, matches_checksum, metadata_checksum
from kvstore.storage.sqlite.journals.entry_count import ENTRY_COUNT_METADATA
from kvstore.storage.sqlite.journals.leaf_sums import LeafSums
from kvstore.storage.sqlite.journals.replay import read_slots, replay
from kvstore.storage.sqlite.journals.state_journal import CommitPlan, StateJournal, jitter_of
from kvstore.storage.sqlite.migrations import migrate
from kvstore.storage.sqlite.pragmas import connect, read_pragma
from kvstore.storage.sqlite.rows import SqlRow
from kvstore.storage.sqlite.schema import Statement
from kvstore.storage.sqlite.scrub import repair_rows
from kvstore.storage.sqlite.writing.checkpoints import Checkpointer
from kvstore.storage.sqlite.writing.connection_guard import ConnectionGuard
from kvstore.storage.sqlite.writing.in_place_promises import in_place_promise_statements, lacks_space_to_rewrite
from kvstore.storage.sqlite.writing.lost_commits import LostCommitCheck
from kvstore.storage.sqlite.writing.read_only import close_without_checkpoint, has_log, is_created, read_only_connection
from kvstore.storage.sqlite.writing.reserve import DiskReserve
from kvstore.storage.sqlite.writing.stale_log import reject_stale_log
from kvstore.storage.sqlite.writing.startup import (
    CORRUPTION_ADVICE,
    check_schema,
    checksum_error,
    commit_unless_refused,
    prepare_database,
    verify_after_log_truncation,
)
from kvstore.storage.sqlite.writing.statements import batch_statements, metadata_statement

LOG_SHARE_OF_FREE_SPACE = 0.1
"""`reclaim` empties a log that is larger than this. A node with a full disk makes no commits that would empty it."""


class SqliteWriter:
    """Owns the write connection and the lock on the data directory. All methods must be called from one thread."""

    def __init__(
        self, directory: DataDirectory, cache_bytes: int, *, is_only_copy: IsOnlyCopy = lambda metadata: False
    ) -> None:
        self.incarnation = ""
        self.commit_sequence = 0
        self.metadata: dict[str, bytes] = {}
        self.leaf_sums = LeafSums()
        self._shard_position = 0
        """A counter of written rows, which selects the shard."""
        self._directory = directory
        self._cache_bytes = cache_bytes
        self._is_only_copy = is_only_copy
        self._guard = ConnectionGuard(directory.database)
        self._reserve = DiskReserve(directory.path / RESERVE_NAME)
        self._checkpointer = Checkpointer(directory, self._reserve)
        self._count_file = CommitCountFile(directory.commit_count)
        self._lost_commits: LostCommitCheck
        self._journal: StateJournal | None = None
        """The state journal, if `inspect` could read it."""
        self._moved_pages_at: int | None = None
        """The commit count at the last `compact` or `reclaim`, whose transactions are not counted."""
        self._is_accepted = False
        """True once the database has passed all checks. Until then, its log must not be copied into it."""

    @property
    def shard(self) -> int:
        """The shard for the rows of the next commit. Any thread may read this property between two commits."""
        return self._shard_position // ROWS_PER_SHARD % SHARDS

    def inspect(self) -> DatabasePreview | None:
        """Lock the data directory, and load and verify the node's state without changing the database or its log.

        Return None if the database is new. Raises DataDirectoryLocked or DataDirectoryUnusable.
        """
        directory = self._directory
        with self._explain_errors():
            directory.acquire()
            if (reason := directory.corruption_reason) is not None:
                raise DataDirectoryCorrupt(
                    f"Corrupt database: {directory.database} was marked as corrupt when it was last used: {reason}"
                )
            self._lost_commits = LostCommitCheck(directory)
            if not is_created(directory):
                return None
            if with_log := has_log(directory):
                reject_stale_log(directory)
            with read_only_connection(directory, with_log=with_log) as connection:
                if not check_schema(connection, directory.database):
                    return None
                self._load_metadata(connection)
                self._journal = self._load_journal(connection)
                has_hints = connection.execute("SELECT 1 FROM hints LIMIT 1").fetchone() is not None
            is_empty = not (has_hints or self.leaf_sums.are_corrupt or self.leaf_sums.current())
            self._lost_commits.compare_count(self._count, self.metadata, is_only_copy=self._is_only_copy(self.metadata))
            metadata = self.metadata | self._lost_commits.as_metadata()
            return DatabasePreview(self.incarnation, self.commit_sequence, metadata, is_empty)

    @property
    def _count(self) -> CommitCount:
        return CommitCount(self.incarnation, self.commit_sequence)

    def open(self) -> StateJournal:
        """Open the database for writing, after `inspect`, and return the replayed state journal.

        Raises DataDirectoryUnusable.
        """
        with self._explain_errors():
            self._make_room_for_log_index()
            lost_commits = self._lost_commits
            lost_commits.save_evidence()
            self._directory.ensure_database_file()
            connection = self._guard.connection = connect(self._directory.database)
            prepare_database(connection, self._directory.database, self._cache_bytes)
            self._directory.watch_files()
            self._directory.reserve_log_index(schema.LOG_INDEX_BYTES)
            with commit_unless_refused(connection):
                if (journal := self._journal) is None:  # The tables have just been created.
                    self._load_metadata(connection)
                    journal = self._load_journal(connection)
                if lost_commits.reason is not None:
                    verify_after_log_truncation(connection, lost_commits.reason)
            self._is_accepted = True
            if not self._checkpointer.checkpoint(connection):
                self._checkpointer.trim_log_file(connection)
            lost_commits.store(connection, self.metadata)
            self._open_count_file(connection, lost_commits.next_count(self._count))
            if migrate(connection, self._directory):
                self._checkpointer.checkpoint(connection)
            self._shard_position = self.commit_sequence * ROWS_PER_SHARD  # Restarts must not favour one shard.
            return journal

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        """Turn a failure to open the database into DataDirectoryUnusable, with advice for the operator."""
        try:
            yield
        except ChecksumMismatch as error:
            raise checksum_error(self._directory.database, "the journal of recent writes") from error
        except (sqlite3.Error, OSError, RetryableWriteError) as error:
            problem = f"Cannot use the data directory {self._directory.path}: {str(error).removesuffix('.')}."
            if is_malformed(error):
                raise DataDirectoryCorrupt(f"{problem} {CORRUPTION_ADVICE}") from error
            raise DataDirectoryUnusable(
                f"{problem} Check its permissions and its disk, or restore the directory. If the directory is lost, "
                "replace this member."
            ) from error

    def commit(self, statements: Sequence[Statement], batch: StorageBatch, plan: CommitPlan) -> int:
        """Run the statements as one durable transaction, and return the database's new commit count.

        Raises RetryableWriteError if nothing was changed in memory or on disk, and CommitFailed otherwise.
        """
        with self._guard as connection:
            sequence = self.commit_sequence + 1
            assert not plan.encoded or plan.number == sequence, "a journal entry is numbered with its commit sequence"
            # A journal entry contains its own commit sequence. If there is nothing else to write, one statement in
            # autocommit mode is enough, and every statement saved is one less release of the GIL.
            execute: Callable[[], object]
            if plan.is_entry_only:
                execute = partial(connection.execute, *statements[0])
            else:
                execute = partial(self._execute_all, connection, statements, batch, plan)
                if lacks_space_to_rewrite(plan.direct, self._directory):
                    execute = self._with_promises_in_place(connection, batch, plan) or execute
            try:
                self._run_transaction(connection, execute)
            except OutOfDiskSpace:
                if (in_place := self._with_promises_in_place(connection, batch, plan)) is None:
                    raise
                self._run_transaction(connection, in_place)
            self._shard_position += len(plan.flushed) + len(plan.direct)
            self.leaf_sums.on_committed(batch, in_state_journal=bool(plan.encoded), flush=bool(plan.obsolete_up_to))
            self._note_commit()
            self._checkpointer.checkpoint_if_due(connection)
            return sequence

    def _with_promises_in_place(
        self, connection: sqlite3.Connection, batch: StorageBatch, plan: CommitPlan
    ) -> Callable[[], object] | None:
        """Return a transaction that rewrites no large value for a promise, or None if the batch has no such row."""
        in_place = in_place_promise_statements(connection, plan.direct)
        if not in_place:
            return None
        direct = [(key, state) for key, state in plan.direct if key not in in_place]
        statements = [*batch_statements(batch, replace(plan, direct=direct), self.shard), *in_place.values()]
        return partial(self._execute_all, connection, statements, batch, plan)

    def _execute_all(
        self, connection: sqlite3.Connection, statements: Sequence[Statement], batch: StorageBatch, plan: CommitPlan
    ) -> None:
        """Commit the statements together with the batch's hash tree leaves and the new commit count."""
        sequence = self.commit_sequence + 1
        leaf_statements = self.leaf_sums.statements(
            sequence, batch, in_state_journal=bool(plan.encoded), flush=bool(plan.obsolete_up_to)
        )
        connection.execute("BEGIN IMMEDIATE")
        for sql, parameters in chain(statements, leaf_statements, (self._count_commit(sequence),)):
            connection.execute(sql, parameters)
        connection.execute("COMMIT")

    def fetch(self, sql: str, parameters: Sequence[object]) -> list[SqlRow]:
        """Run a query between two transactions, and return its rows. Raises sqlite3.Error or CommitFailed."""
        return self._guard.usable_connection().execute(sql, parameters).fetchall()

    def compact(self, remaining: range | None, limit: int) -> range:
        """Move the next `limit` rows to the end of the table, as described in StorageEngine.compact."""
        with self._guard as connection:
            try:
                (end,) = connection.execute(schema.LAST_ROW).fetchone()
                remaining = range(end + 1) if remaining is None else remaining
                first, last = connection.execute(schema.NEXT_ROWS, (remaining.start, remaining.stop, limit)).fetchone()
                if first is None:
                    return range(0)
                shift = max(end + 1, remaining.stop) - first
                self._run_transaction(connection, partial(connection.execute, schema.MOVE_ROWS, (shift, first, last)))
                self._moved_pages_at = self.commit_sequence
                self._checkpointer.checkpoint_if_due(connection)
                return range(last + 1, remaining.stop)
            except sqlite3.DatabaseError as error:
                if not is_malformed(error):
                    raise
        raise CorruptPages(
            "Corrupt row: the table cannot be compacted. Nothing was changed. The background check for corruption "
            "will find the row."
        )

    def reclaim(self, bytes_max: int, spare_share: float) -> int:
        """Return free pages to the file system, as described in StorageEngine.reclaim."""
        with self._guard as connection:
            page_bytes = read_pragma(connection, "page_size")
            pages_before = read_pragma(connection, "page_count")
            excess_pages = max(read_pragma(connection, "freelist_count") - int(spare_share * pages_before), 0)
            pages_max = min(excess_pages, -(-bytes_max // page_bytes))
            free, _ = self._directory.free_bytes()
            log_bytes_max = min(schema.WAL_CHECKPOINT_PAGES * page_bytes, LOG_SHARE_OF_FREE_SPACE * free)
            is_log_long = os.stat(self._directory.log).st_size > log_bytes_max
            try:
                if pages_max:  # SQLite would take 0 to mean all pages.
                    # The PRAGMA moves one page per step. execute() would stop after the first step, but
                    # executescript() runs all of them.
                    vacuum = partial(connection.executescript, f"PRAGMA incremental_vacuum({pages_max})")
                    self._run_transaction(connection, vacuum)
                    self._moved_pages_at = self.commit_sequence
            finally:
                if pages_max or is_log_long:
                    self._checkpointer.checkpoint(connection)  # The database file shrinks only at a checkpoint.
            return (pages_before - read_pragma(connection, "page_count")) * page_bytes

    def repair_rows(self, rows: Sequence[int]) -> int:
        """Remove corrupt rows as described in StorageEngine.repair_rows, and return the database's commit count."""
        with self._guard as connection:
            wait_for_disk()
            with rollback_on_error(connection, self._directory.path):
                was_repaired = repair_rows(
                    connection, self._directory.path, rows, self._count_commit(self.commit_sequence + 1)
                )
            if was_repaired:
                self._note_commit()
                self._checkpointer.checkpoint(connection)
            return self.commit_sequence

    def finish(self) -> None:
        """Copy the log into the database. `close` does that too, but ignores errors. Raises CommitFailed."""
        with self._guard as connection:
            if self._moved_pages_at == self.commit_sequence:  # stale_log.py recognises an earlier log by its count.
                with suppress(RetryableWriteError), rollback_on_error(connection, self._directory.path):
                    connection.execute(*self._count_commit(self.commit_sequence + 1))
                    self._note_commit()
            self._checkpointer.checkpoint(connection)
            self._count_file.sync()

    def close(self) -> None:
        """Close the database and unlock the data directory. Safe to call twice, or after a failed commit."""
        try:
            if self._guard.connection is not None and not self._is_accepted:
                close_without_checkpoint(self._guard.connection, self._directory)
            elif self._guard.connection is not None:
                wait_for_disk()
                self._guard.connection.close()  # SQLite runs a checkpoint when the last connection closes.
                self._directory.close_files()
                self._reserve.refill()  # Take the space of the log and its index before another program does.
        finally:
            self._guard.connection = None
            self._count_file.close()
            self._reserve.close()
            self._directory.release()

    def _make_room_for_log_index(self) -> None:
        self._reserve.open()
        free, _ = self._directory.free_bytes()
        if free < schema.LOG_INDEX_BYTES:  # SQLite rebuilds the log's index when it opens the database.
            self._reserve.release(schema.LOG_INDEX_BYTES - free)

    def _load_metadata(self, connection: sqlite3.Connection) -> None:
        """Read and verify the data directory's id, its commit count and the node's metadata."""
        database = self._directory.database
        identity = connection.execute(schema.SELECT_DIRECTORY).fetchone()
        if identity is None or not matches_checksum(directory_checksum, identity):
            raise checksum_error(database, "the row with the data directory's id and commit count")
        self.incarnation, self.commit_sequence, _ = identity
        for row in connection.execute(schema.SELECT_METADATA):
            if not matches_checksum(metadata_checksum, row):
                raise checksum_error(database, f"the metadata entry {row[0]!r}")
            self.metadata[row[0]] = row[1]
        self.metadata.pop(ENTRY_COUNT_METADATA, None)

    def _load_journal(self, connection: sqlite3.Connection) -> StateJournal:
        """Read and verify the state journal and the leaf sums."""
        try:
            slots, entries = read_slots(connection)
            states, leaves = replay(entries)
        except TypeError as error:  # A column has the wrong type.
            raise ChecksumMismatch from error
        last_entry = max(leaves, default=0)
        self.commit_sequence = max(self.commit_sequence, last_entry)
        self.leaf_sums.read(connection, leaves)
        return StateJournal(states, last_entry, slots, jitter_of(self.incarnation))

    def _open_count_file(self, connection: sqlite3.Connection, count: CommitCount) -> None:
        """Start counting commits, and record that in the database file itself, where it outlasts a lost log."""
        is_recorded = self.metadata.pop(COUNT_FILE_METADATA, None) is not None
        if self._count_file.open(count) and not is_recorded:
            with suppress(RetryableWriteError), rollback_on_error(connection, self._directory.path):
                connection.execute(*metadata_statement(COUNT_FILE_METADATA, b""))
                self._checkpointer.checkpoint(connection)

    def _note_commit(self) -> None:
        self.commit_sequence += 1
        self._count_file.note(self.commit_sequence)
        if self._checkpointer.may_have_emptied_log:
            self._checkpointer.may_have_emptied_log = False
            self._count_file.sync()

    def _count_commit(self, sequence: int) -> Statement:
        return schema.COUNT_COMMIT, (sequence, directory_checksum(self.incarnation, sequence))

    def _run_transaction(self, connection: sqlite3.Connection, transaction: Callable[[], object]) -> None:
        """Run a transaction, and retry it on a full disk while space can be freed. Raises RetryableWriteError."""
        wait_for_disk()
        was_full = False
        try:
            while True:
                try:
                    _run_despite_corrupt_rows(connection, transaction)
                    return
                except sqlite3.OperationalError as error:
                    if (retryable := roll_back(connection, error, self._directory.path)) is None:
                        raise
                    is_full = isinstance(retryable, OutOfDiskSpace)
                    was_full |= is_full
                    if not (is_full and self._checkpointer.free_space(connection, self.commit_sequence)):
                        raise retryable from error
        finally:
            if was_full:
                self._checkpointer.refill_reserve()  # Take the unused space back before another program does.


def _run_despite_corrupt_rows(connection: sqlite3.Connection, transaction: Callable[[], object]) -> None:
    """Run a transaction, and repeat it with a rebuilt purge index if that index does not match a row.

    The index is computed from a row's ballot, expiry time and fencing tokens. If one of them is corrupt, SQLite cannot
    find the row's index entry, and would fail the very write that repairs the row.
    """
    try:
        transaction()
    except sqlite3.DatabaseError as error:
        if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_CORRUPT_INDEX:
            raise
        connection.rollback()
        connection.execute("REINDEX records_to_purge")
        transaction()
