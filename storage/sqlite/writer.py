"""Writer: the one connection that writes and checkpoints. Everything here runs in the engine's own thread.

A transaction arrives as a list of finished statements, so that the thread only plays it: few, large steps. Each
step of SQLite lets go of the interpreter's lock and has to win it back from a busy event loop, which costs more
than the work itself; that is why 64 rows are one statement.
"""

from __future__ import annotations

import os
import secrets
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain

from msgspec.structs import replace

from kvstore.storage.engine import (
    LOG_TRUNCATED_METADATA,
    MEMBERS_CHANGED_METADATA,
    CommitFailed,
    CommitHitCorruption,
    CorruptPages,
    DataDirectoryCorrupt,
    DataDirectoryUnusable,
    OutOfDiskSpace,
    RepairFailed,
    RetryableWriteError,
    StorageBatch,
    WriteLocked,
)
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.data_directory import RESERVE_NAME, DataDirectory
from kvstore.storage.sqlite.in_place_promises import in_place_promise_statements
from kvstore.storage.sqlite.integrity import blob_checksum, directory_checksum, matches_checksum, metadata_checksum
from kvstore.storage.sqlite.journals.journal_slots import (
    OBSOLETE_MARKER_SLOT,
    CorruptJournalEntry,
    JournalSlots,
    pack_entry,
)
from kvstore.storage.sqlite.journals.leaf_sums import LeafSums
from kvstore.storage.sqlite.journals.reading import read_slots, replay
from kvstore.storage.sqlite.journals.state_journal import CommitPlan
from kvstore.storage.sqlite.reserve import BYTES_MIN, DiskReserve
from kvstore.storage.sqlite.rows import decode_text, displaced_row, hint_row, history_column, record_row
from kvstore.storage.sqlite.schema import Statement, multi_row_statements, sql_by_size
from kvstore.storage.sqlite.scrub import repair_rows

LOOK_AT_LOG_EVERY = 16
"""Commits of an entry alone, of a megabyte at most: to ask for the log's size loses the interpreter's lock, too."""
SHARED_STATEMENT_BYTES_MAX = 64 << 10
"""A row with a larger value is written by a statement of its own."""
MALFORMED_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
"""What SQLite says of a database that it can't make sense of: primary result codes."""


def is_malformed(error: BaseException) -> bool:
    """Whether SQLite says so, as against that the disk can't be read just now, or has no room."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in MALFORMED_CODES


_UPSERTS = sql_by_size(schema.upsert_records)
_DROPS = sql_by_size(schema.drop_records)
_HINTS = sql_by_size(schema.put_hints)
_HINT_DROPS = sql_by_size(schema.drop_hints)


def _upserts(states: Iterable[tuple[bytes, ReplicaState]]) -> Iterator[Statement]:
    """Write small rows together and large rows one by one, in order.

    SQLite copies all parameters of a statement several times, and keeps one copy until that statement runs again.
    """
    small: list[Sequence[object]] = []
    for key, state in states:
        row = (*record_row(key, state), history_column(key, state.record), hash_of(key))
        if state.record is not None and len(state.record.value or b"") > SHARED_STATEMENT_BYTES_MAX:
            yield from multi_row_statements(_UPSERTS, small)
            yield from multi_row_statements(_UPSERTS, [row])
            small = []
        else:
            small.append(row)
    yield from multi_row_statements(_UPSERTS, small)


def batch_statements(batch: StorageBatch, plan: CommitPlan) -> list[Statement]:
    """The batch as SQL, but for the leaves, which are LeafSums'. plan: what the journal makes of its states.

    Runs on the event loop's thread: the states are immutable, and the writer gets plain tuples.
    """
    statements: list[Statement] = []
    for states in (plan.flushed, plan.direct):  # never as one: of two states of a key the second one stays
        if states:
            statements += _upserts(states)
    if batch.drop:
        statements += multi_row_statements(_DROPS, [(key,) for key in batch.drop])
    if plan.slot is not None:
        entry = pack_entry(plan.number, plan.encoded).ljust(plan.slot.size, b"\0")
        statements.append((schema.WRITE_JOURNAL_ENTRY, (plan.slot.row, entry)))
    if plan.clears_journal:
        statements.append((schema.CLEAR_STATE_JOURNAL, ()))
    elif plan.obsolete_up_to:
        statements.append((schema.WRITE_JOURNAL_ENTRY, (OBSOLETE_MARKER_SLOT, pack_entry(plan.obsolete_up_to, b""))))
    if batch.hints:
        statements += multi_row_statements(_HINTS, [hint_row(number, hint) for number, hint in batch.hints.items()])
    if batch.drop_hints:
        statements += multi_row_statements(_HINT_DROPS, [(number,) for number in batch.drop_hints])
    statements += [(schema.PUT_DISPLACED, displaced_row(key, record)) for (key, _), record in batch.displaced.items()]
    statements += [(schema.DROP_DISPLACED, kept) for kept in batch.drop_displaced]
    statements += [
        (schema.SET_METADATA, (name, value, metadata_checksum(name, value))) for name, value in batch.metadata.items()
    ]
    if MEMBERS_CHANGED_METADATA in batch.metadata:
        statements.append((f"PRAGMA user_version = {schema.MEMBERS_CHANGED_VERSION}", ()))
    return statements


class SqliteWriter:
    """The writing connection and the folder's lock. Every method is called in one and the same thread."""

    def __init__(self, folder: DataDirectory, cache_bytes: int) -> None:
        self.incarnation = ""
        self.commit_sequence = 0
        self.metadata: dict[str, bytes] = {}
        self.leaf_sums = LeafSums()
        self.journalled: dict[bytes, ReplicaState] = {}
        """What the journal of states came to when the folder was opened."""
        self.last_entry = 0
        self.journal_slots = JournalSlots()
        self._folder = folder
        self._cache_bytes = cache_bytes
        self._connection: sqlite3.Connection | None = None
        self._failure: BaseException | None = None
        self._reserve = DiskReserve(folder.path / RESERVE_NAME)
        self._log_copied_after = -1
        self._looked_at = self._held_open_at = 0
        """How many pages the log had when it was last looked at, and when readers last kept it from being emptied."""

    def open(self) -> None:
        """Takes the folder and reads what it says about itself. Raises FolderLocked or DataDirectoryUnusable."""
        try:
            self._folder.acquire()
            self._reserve.open()
            if (reason := self._folder.corruption_reason) is not None:
                raise DataDirectoryCorrupt(
                    f"{self._folder.database} was found to be damaged when it was last used: {reason}"
                )
            self._folder.ensure_database_file()
            free, _ = self._folder.free_bytes()
            if free < schema.LOG_INDEX_BYTES:  # SQLite makes the log's index anew
                self._reserve.release(schema.LOG_INDEX_BYTES - free)
            cut_short = self._folder.detect_log_truncation()
            self._connection = sqlite3.connect(self._folder.database, isolation_level=None)
            self._connection.text_factory = decode_text
            self._recognise(self._connection)
            version = read_pragma(self._connection, "user_version")
            is_new = version == 0
            if is_new:
                apply_settings(self._connection, schema.NEW_FILE_SETTINGS)
            apply_settings(self._connection, (*schema.WRITER_SETTINGS, schema.cache_setting(self._cache_bytes)))
            if is_new:
                _create(self._connection)
            elif version < schema.SCHEMA_VERSION:
                self._bring_up_to_date(self._connection, version)
            if cut_short is not None:
                _refuse_unless_whole(self._connection, cut_short)
            self._folder.reserve_log_index(schema.LOG_INDEX_BYTES)
            if not self._empty_log(self._connection):
                self._cut_log(self._connection)
            self._read_folder(self._connection)
            if cut_short is not None:
                self._keep_as_fact(self._connection, cut_short)
            if not has_history_column(self._connection):
                self._play(self._connection, partial(self._connection.execute, schema.ADD_HISTORY_COLUMN))
                self._empty_log(self._connection)
        except (sqlite3.Error, OSError, RetryableWriteError) as error:
            kind = DataDirectoryCorrupt if is_malformed(error) else DataDirectoryUnusable
            raise kind(
                f"the data folder {self._folder.path} can't be used: {error}. "
                "Check its permissions and its disk, or restore the folder; a member that lost its folder is replaced"
            ) from error

    def commit(self, statements: Sequence[Statement], batch: StorageBatch, plan: CommitPlan) -> int:
        """Plays one transaction, durable when it returns; the number of commits so far.

        An entry of the journal that is all there is to write is one statement, and counts itself: each step less is one
        less for which the interpreter's lock is lost and won. Raises RetryableWriteError, which changed nothing
        here or on disk;
        or CommitFailed.
        """
        connection = self._usable_connection()
        try:
            return self._commit(connection, statements, batch, plan)
        except RetryableWriteError:
            raise
        except BaseException as failure:
            raise self._fail(failure) from failure

    def _commit(
        self, connection: sqlite3.Connection, statements: Sequence[Statement], batch: StorageBatch, plan: CommitPlan
    ) -> int:
        sequence = self.commit_sequence + 1
        assert not plan.encoded or plan.number == sequence, "an entry bears the number of its commit"
        how = {
            "replaces_all": batch.replaces_all_leaves,
            "in_state_journal": bool(plan.encoded),
            "flush": bool(plan.obsolete_up_to),
        }
        is_entry_alone = len(statements) == 1 and bool(plan.encoded) and not batch.replaces_all_leaves

        def play() -> None:
            if is_entry_alone:
                connection.execute(*statements[0])
                return
            of_leaves = self.leaf_sums.statements(sequence, batch.leaves, **how)
            counted = (schema.COUNT_COMMIT, (sequence, directory_checksum(self.incarnation, sequence)))
            connection.execute("BEGIN IMMEDIATE")
            for sql, parameters in chain(statements, of_leaves, (counted,)):
                connection.execute(sql, parameters)
            connection.execute("COMMIT")

        try:
            self._play(connection, play)
        except OutOfDiskSpace:
            slight = in_place_promise_statements(connection, plan.direct)
            if not slight:
                raise
            direct = [(key, state) for key, state in plan.direct if key not in slight]
            statements = [*batch_statements(batch, replace(plan, direct=direct)), *slight.values()]
            self._play(connection, play)
        self.leaf_sums.on_committed(batch.leaves, **how)
        self.commit_sequence = sequence
        if not is_entry_alone or sequence % LOOK_AT_LOG_EVERY == 0:
            self._look_after_log(connection)
        return sequence

    def _play(self, connection: sqlite3.Connection, transaction: Callable[[], object]) -> None:
        """Plays it, again for as long as room can be made for it. Raises RetryableWriteError."""
        was_refused = False
        try:
            while True:
                try:
                    transaction()
                    return
                except sqlite3.OperationalError as error:
                    if (refusal := _undo(connection, error)) is None:
                        raise
                    is_full = isinstance(refusal, OutOfDiskSpace)
                    was_refused |= is_full
                    if not (is_full and self._make_room(connection)):
                        raise refusal from error
        finally:
            if was_refused:
                self._hold_room()  # what it did not need, before anybody else has it

    def _hold_room(self) -> bool:
        return self._reserve.refill(self._folder.bytes_to_grow(schema.PAGE_BYTES))

    def _make_room(self, connection: sqlite3.Connection) -> bool:
        """For what found none: the log can be written over once it is copied, and there is the reserve."""
        if self._log_copied_after != self.commit_sequence:
            self._log_copied_after = self.commit_sequence
            if self._folder.pages_in_log() and self._empty_log(connection):
                return True
        return self._reserve.release()

    def _look_after_log(self, connection: sqlite3.Connection) -> None:
        """Keeps it so short that there is always room to copy it, and bounded.

        Where somebody reads for longer than it may wait, it grows on, and it is tried again when there is as much more
        of it as is usually copied at once.
        """
        os.stat(self._folder.log)  # without it nothing that was written is on disk
        pages = self._folder.pages_in_log()
        if abs(pages - self._looked_at) < schema.WAL_CHECK_INTERVAL_PAGES:
            return
        self._looked_at = pages
        if pages < self._held_open_at:
            self._held_open_at = 0
        size = pages * schema.PAGE_BYTES
        (free, _) = self._folder.free_bytes()
        is_room_held = self._hold_room()
        is_due = size > schema.WAL_BYTES_MAX or size > free // 2 or not is_room_held
        if is_due and (not self._held_open_at or pages >= self._held_open_at + schema.WAL_CHECKPOINT_PAGES):
            self._held_open_at = 0 if self._empty_log(connection) else pages

    def _empty_log(self, connection: sqlite3.Connection) -> bool:
        """Copies the log into the database and gives its room back, if readers let it; whether they did. What it holds
        is durable either way.

        Writes wait meanwhile, so it waits for the queries of the moment and not for another program's transaction.
        A short one on a full disk keeps its room, to be written over: somebody else might take it.
        """
        is_to_be_kept = (
            self._folder.free_bytes()[0] < BYTES_MIN
            and self._folder.log.exists()
            and self._folder.log.stat().st_size <= BYTES_MIN
        )
        how = "RESTART" if is_to_be_kept else "TRUNCATE"
        connection.execute(f"PRAGMA busy_timeout = {schema.READERS_WAIT_MS}").fetchall()
        try:
            while True:
                try:
                    is_held_open = connection.execute(f"PRAGMA wal_checkpoint({how})").fetchone()[0]
                except sqlite3.OperationalError as error:
                    if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_FULL:
                        raise
                    if not self._reserve.release():  # then the log stays as it is until there is room
                        return False
                else:
                    return not is_held_open
        finally:
            self._hold_room()
            connection.execute(f"PRAGMA busy_timeout = {schema.BUSY_TIMEOUT_MS}").fetchall()

    def _cut_log(self, connection: sqlite3.Connection) -> None:
        """Under the lock for writing: where another program has that, behind the log's end is what it writes."""
        with suppress(RetryableWriteError), _undone_if_refused(connection):
            connection.execute("BEGIN IMMEDIATE")
            self._folder.trim_log_file()
            connection.execute("ROLLBACK")

    def compact(self, left: range | None, limit: int) -> range:
        """See Engine.pack."""
        with self._failing_for_good() as connection:
            try:
                (end,) = connection.execute(schema.LAST_ROW).fetchone()
                left = range(end + 1) if left is None else left
                first, last = connection.execute(schema.NEXT_ROWS, (left.start, left.stop, limit)).fetchone()
                if first is None:
                    return range(0)
                shift = max(end + 1, left.stop) - first
                self._play(connection, partial(connection.execute, schema.MOVE_ROWS, (shift, first, last)))
                self._look_after_log(connection)
                return range(last + 1, left.stop)
            except sqlite3.DatabaseError as error:
                if not is_malformed(error):
                    raise
        raise CorruptPages("rows can't be moved together, for one of them is damaged; the scrub sees to it")

    def reclaim(self, bytes_max: int) -> int:
        """See Engine.reclaim."""
        with self._failing_for_good() as connection:
            page_bytes = read_pragma(connection, "page_size")
            before = read_pragma(connection, "page_count")
            pages_max = min(read_pragma(connection, "freelist_count"), -(-bytes_max // page_bytes))
            is_log_long = os.stat(self._folder.log).st_size > schema.WAL_CHECKPOINT_PAGES * page_bytes
            try:
                if pages_max:  # to SQLite, 0 is all
                    # Moves one page a step, which execute() would stop at; a script is played to its end.
                    vacuum = partial(connection.executescript, f"PRAGMA incremental_vacuum({pages_max})")
                    self._play(connection, vacuum)
            finally:
                if pages_max or is_log_long:
                    self._empty_log(connection)  # only what is copied from the log into the file makes that shorter
            return (before - read_pragma(connection, "page_count")) * page_bytes

    def repair_rows(self, rows: Sequence[int]) -> int:
        """See Engine.mend; the number of commits so far."""
        with self._failing_for_good() as connection:
            sequence = self.commit_sequence + 1
            counted = (schema.COUNT_COMMIT, (sequence, directory_checksum(self.incarnation, sequence)))
            with _undone_if_refused(connection):
                is_mended = repair_rows(connection, rows, counted)
            if is_mended:
                self.commit_sequence = sequence
                self._empty_log(connection)
            return self.commit_sequence

    @contextmanager
    def _failing_for_good(self) -> Iterator[sqlite3.Connection]:
        """The connection, to write with; what fails and may be half done is the last that is tried."""
        connection = self._usable_connection()
        try:
            yield connection
        except (RetryableWriteError, RepairFailed):
            raise
        except BaseException as failure:
            raise self._fail(failure) from failure

    def _usable_connection(self) -> sqlite3.Connection:
        if self._connection is None or self._failure is not None:
            raise CommitFailed(f"nothing is written after a commit that failed: {self._failure}")
        return self._connection

    def _fail(self, failure: BaseException) -> CommitFailed:
        """Refuse all later writes, and return the error to raise."""
        self._failure = failure
        kind = CommitHitCorruption if is_malformed(failure) else CommitFailed
        return kind(
            f"writing to {self._folder.database} failed: {failure}. What was being written may or may not be on "
            "disk, and nobody was told that it is; this process must end and read its disk anew"
        )

    def close(self) -> None:
        """Checkpoints, closes and lets go of the folder. Idempotent; after a failed commit, too."""
        try:
            if self._connection is not None:
                self._connection.close()  # the last connection to close empties the log
                self._folder.release_log_index()
                self._reserve.refill()  # before anybody else has their room
        finally:
            self._connection = None
            self._reserve.close()
            self._folder.release()

    def _recognise(self, connection: sqlite3.Connection) -> None:
        """Refuses a file that is not ours, before anything in it is changed."""
        version = read_pragma(connection, "user_version")
        tables = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        is_new = version == 0 and tables == 0
        if not is_new and read_pragma(connection, "application_id") != schema.APPLICATION_ID:
            raise DataDirectoryUnusable(
                f"{self._folder.database} is another program's database; nothing was touched. Choose another folder"
            )
        if not is_new and version < schema.OLDEST_VERSION:
            raise DataDirectoryUnusable(
                f"{self._folder.database} has schema version {version}, this program needs {schema.OLDEST_VERSION}, "
                "under which keys lie in other partitions, on other nodes; nothing was touched. Export the data with "
                "the program that wrote it, and import it into new folders with this one"
            )
        if version > schema.MEMBERS_CHANGED_VERSION:
            raise DataDirectoryUnusable(
                f"{self._folder.database} has schema version {version}, this program knows up to "
                f"{schema.MEMBERS_CHANGED_VERSION}; nothing was touched. Start it with the newer program that wrote it"
            )

    def _read_folder(self, connection: sqlite3.Connection) -> None:
        about = connection.execute(schema.SELECT_DIRECTORY).fetchone()
        if about is None or not matches_checksum(directory_checksum, about):
            raise self._damaged("its incarnation or its commit sequence")
        self.incarnation, self.commit_sequence, _ = about
        for fact in connection.execute(schema.SELECT_METADATA):
            if not matches_checksum(metadata_checksum, fact):
                raise self._damaged(f"the fact {fact[0]!r}")
            self.metadata[fact[0]] = fact[1]
        try:
            self.journal_slots, entries = read_slots(connection)
            self.journalled, leaves = replay(entries)
        except (CorruptJournalEntry, TypeError) as error:
            raise self._damaged("the journal of states") from error
        self.last_entry = max(leaves, default=0)
        self.commit_sequence = max(self.commit_sequence, self.last_entry)
        self.leaf_sums.read(connection, leaves)

    def _bring_up_to_date(self, connection: sqlite3.Connection, version: int) -> None:
        """Gives a folder of an older version what this program needs, in one transaction."""
        connection.execute("BEGIN IMMEDIATE")
        entries: list[tuple[int, bytes, int]] = []
        if version > schema.OLDEST_VERSION:
            entries = connection.execute(schema.SELECT_VERSION_3_JOURNAL).fetchall()
            connection.execute("DROP TABLE state_journal")
        connection.execute(schema.STATE_JOURNAL)
        for row, (number, content, checksum) in enumerate(entries, OBSOLETE_MARKER_SLOT + 1):
            if not matches_checksum(blob_checksum, (number, content, checksum)):
                raise self._damaged("the journal of states")
            connection.execute(schema.WRITE_JOURNAL_ENTRY, (row, pack_entry(number, content)))
        connection.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION}")
        connection.execute("COMMIT")

    def _keep_as_fact(self, connection: sqlite3.Connection, cut_short: str) -> None:
        """Not counted as a commit: the sequence must stay below what peers remember."""
        reason = cut_short.encode()
        self.metadata[LOG_TRUNCATED_METADATA] = reason
        with suppress(RetryableWriteError), _undone_if_refused(connection):
            connection.execute(
                schema.SET_METADATA, (LOG_TRUNCATED_METADATA, reason, metadata_checksum(LOG_TRUNCATED_METADATA, reason))
            )
            self._folder.clear_log_truncation_marker()

    def _damaged(self, what: str) -> DataDirectoryUnusable:
        return DataDirectoryCorrupt(
            f"{what} in {self._folder.database} has changed on disk: its checksum does not match. Nothing was touched. "
            "This folder can't be trusted to remember its promises: replace this member, with a new folder"
        )


def apply_settings(connection: sqlite3.Connection, settings: Iterable[schema.PragmaSetting]) -> None:
    """Sets each PRAGMA and reads it back. Raises DataDirectoryUnusable for one that did not take."""
    for name, wanted, why in settings:
        connection.execute(f"PRAGMA {name} = {wanted}").fetchall()
        row = connection.execute(f"PRAGMA {name}").fetchone()
        found = row[0] if row is not None else 0  # a build without it has it turned off
        if found != wanted:
            raise DataDirectoryUnusable(
                f"SQLite {sqlite3.sqlite_version} did not take PRAGMA {name} = {wanted} (it reads {found}), "
                f"which is needed: {why}. Use a local file system and a SQLite of 3.31 or newer"
            )


@contextmanager
def _undone_if_refused(connection: sqlite3.Connection) -> Iterator[None]:
    """Around one transaction: raises RetryableWriteError when it could not be written, after it has been undone."""
    try:
        yield
    except sqlite3.OperationalError as error:
        if (refusal := _undo(connection, error)) is None:
            raise
        raise refusal from error


def _undo(connection: sqlite3.Connection, error: sqlite3.OperationalError) -> RetryableWriteError | None:
    """Roll a failed transaction back. Return the error to raise if it may be retried, and None otherwise."""
    if connection.in_transaction:
        connection.execute("ROLLBACK")
    code = error.sqlite_errorcode & 0xFF
    if code == sqlite3.SQLITE_BUSY:  # said of the lock that a transaction begins with: nothing is written
        return WriteLocked(
            "another program holds a write lock on the database; nothing of what was being written is there, and "
            "nobody was told that it is. It is written once that program lets go"
        )
    if code != sqlite3.SQLITE_FULL:
        return None
    # SQLite says so before the sync, when the transaction's last frame is not whole: nothing is committed.
    return OutOfDiskSpace(
        "there is no room on the disk of the data folder; nothing of what was being written is there, and nobody "
        "was told that it is. It is written once there is room"
    )


def _refuse_unless_whole(connection: sqlite3.Connection, cut_short: str) -> None:
    """Refuses a database that no longer fits its log, as far as new indexes don't mend it.

    A checkpoint may have copied pages into it from behind the place where the log is cut; then the pages that the log
    still has are older than those around them.
    """
    try:
        for _ in range(2):
            complaint = " ".join(connection.execute("PRAGMA integrity_check(1)").fetchone()[0].split())
            if complaint == "ok":
                return
            connection.execute("REINDEX")
    except sqlite3.DatabaseError as error:
        complaint = str(error)
    raise DataDirectoryCorrupt(
        f"{cut_short}; what is left of it does not fit the database ({complaint}), which can't be trusted any more. "
        "Move this folder away and start with a new one: the node then gets its data back from the others"
    )


def _create(connection: sqlite3.Connection) -> None:
    """Makes the tables in one transaction: a crash leaves all of it or an empty file, which is made anew."""
    incarnation = secrets.token_hex(16)
    connection.execute("BEGIN IMMEDIATE")
    for statement in schema.TABLES:
        connection.execute(statement)
    connection.execute(schema.INSERT_DIRECTORY, (incarnation, 0, directory_checksum(incarnation, 0)))
    connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION}")
    connection.execute("COMMIT")


def has_history_column(connection: sqlite3.Connection) -> bool:
    """Return False for a database that only releases before the history column have opened."""
    return any(column[1] == "history" for column in connection.execute("PRAGMA table_info(records)"))


def read_pragma(connection: sqlite3.Connection, name: str) -> int:
    """What a PRAGMA reads."""
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])
