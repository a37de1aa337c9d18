"""Detects a write-ahead log that is older than its database, or belongs to another one.

A node removes its log when it stops. If its files are copied while it runs and again after it has stopped, the copy has
the final database beside the log of the first pass. Nothing ties a log to a database, so SQLite would write the old
pages over the new ones.

This module reads the database with and without the log. After a crash or a power cut, the log leads to a sound database
with at least as many commits, because a checkpoint copies only synced pages. A stale log does not, unless it holds only
a compaction. A compaction changes no record, so such a log is stale if the records differ with and without it.
"""

import sqlite3
from typing import NamedTuple

from kvstore.storage.engine import StaleLog
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.commit_count import read_commit_count
from kvstore.storage.sqlite.data_directory import (
    LOG_INDEX_NAME,
    LOG_NAME,
    LOG_TRUNCATED_MARKER,
    DataDirectory,
    read_file,
)
from kvstore.storage.sqlite.errors import is_malformed, primary_code
from kvstore.storage.sqlite.integrity import ChecksumMismatch, directory_checksum, matches_checksum
from kvstore.storage.sqlite.journals.replay import read_slots
from kvstore.storage.sqlite.log_inspection import INDEX_HEADER, committed_pages, count_checkpointed_frames
from kvstore.storage.sqlite.open_files import READS_TO_CONFIRM
from kvstore.storage.sqlite.writing.read_only import read_only_connection


class _Position(NamedTuple):
    """How far a database has progressed."""

    incarnation: str
    commits_in_row: int
    """The count in the table `folder`. A commit that only adds a journal entry does not update it."""
    journal_entries: tuple[int, ...]

    @property
    def commits(self) -> int:
        return max((self.commits_in_row, *self.journal_entries))


def reject_stale_log(directory: DataDirectory) -> None:
    """Raise StaleLog if the database is complete and sound, and its log would spoil it. Raises sqlite3.Error."""
    if _is_log_stale(directory) and _is_sound(directory, with_log=False):
        raise StaleLog(
            f"Stale write-ahead log: {directory.log} is older than the database, or belongs to another one. A second "
            "pass of cp or rsync leaves such a log from the first pass. Nothing was changed. Move "
            f"{LOG_NAME} and {LOG_INDEX_NAME} out of {directory.path}, or copy the stopped node's files into an empty "
            "directory. Then start the node again."
        )


def _is_log_stale(directory: DataDirectory) -> bool:
    if directory.read_marker(LOG_TRUNCATED_MARKER) is not None:
        return False  # An earlier start has found that this log lost commits, and has rebuilt its index since.
    alone = _read_position(directory, with_log=False)
    counted = read_commit_count(directory.commit_count)
    if alone is None or (counted and counted.incarnation == alone.incarnation and counted.commits > alone.commits):
        return False  # The database needs a log, as after almost every crash.
    log = read_file(directory.log)
    pages = committed_pages(log)
    index = read_file(directory.path / LOG_INDEX_NAME, INDEX_HEADER.size)
    if not pages or count_checkpointed_frames(log, index) > len(pages):
        return False  # The log is empty, or is the database's own and has lost its end. See lost_commits.py.
    combined = _read_position(directory, with_log=True)
    if combined is None:
        return counted is not None  # Without the count, the log may hold commits that the database lacks.
    if combined.incarnation != alone.incarnation or combined.commits < alone.commits:
        return True
    if combined.commits > alone.commits_in_row or _page_of_count(directory) in pages:
        return False
    # The newest commit is not in the log. The database's own log then holds only uncounted work, such as a compaction.
    return combined != alone or not _is_sound(directory, with_log=True) or _changes_records(directory)


def _changes_records(directory: DataDirectory) -> bool:
    """Return True if the database is sound without the log, and the log replaces some of its records."""

    def sum_checksums(*, with_log: bool) -> int | None:
        with read_only_connection(directory, with_log=with_log) as connection:
            total: int | None = connection.execute("SELECT sum(checksum & 0xFFFFFFFF) FROM records").fetchone()[0]
        return total

    return _is_sound(directory, with_log=False) and sum_checksums(with_log=False) != sum_checksums(with_log=True)


def _read_position(directory: DataDirectory, *, with_log: bool) -> _Position | None:
    """Return None if the database is malformed, as it can be without its log in the middle of a checkpoint."""
    failure: Exception | None = None
    for _ in range(READS_TO_CONFIRM):  # SQLite can report a failed read as a malformed database.
        try:
            with read_only_connection(directory, with_log=with_log) as connection:
                position = _query_position(connection)
        except ChecksumMismatch, TypeError, UnicodeDecodeError, MemoryError:
            return None
        except sqlite3.Error as error:
            if not is_malformed(error) and primary_code(error) != sqlite3.SQLITE_ERROR:  # A table may be missing.
                raise
            failure = error
        else:
            if failure is not None:
                log_failed_read(directory.database, failure)
            return position
    return None


def _query_position(connection: sqlite3.Connection) -> _Position:
    row = connection.execute(schema.SELECT_DIRECTORY).fetchone()
    if row is None or not matches_checksum(directory_checksum, row):
        raise ChecksumMismatch
    slots = read_slots(connection)[0].live
    return _Position(row[0], row[1], tuple(number for number, _ in slots))


def _page_of_count(directory: DataDirectory) -> int:
    with read_only_connection(directory, with_log=False) as connection:
        return int(connection.execute("SELECT rootpage FROM sqlite_master WHERE name = 'folder'").fetchone()[0])


def _is_sound(directory: DataDirectory, *, with_log: bool) -> bool:
    try:
        with read_only_connection(directory, with_log=with_log) as connection:
            return connection.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]
    except sqlite3.Error as error:
        if is_malformed(error):
            return False
        raise
