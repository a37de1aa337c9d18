"""Lets a starting node read its database, and give up on it, without changing the database or its write-ahead log.

An ordinary connection rebuilds the log's index when it opens, and copies the log into the database when it closes.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.data_directory import LOG_INDEX_NAME, DataDirectory, read_file
from kvstore.storage.sqlite.log_inspection import may_hold_commits
from kvstore.storage.sqlite.pragmas import apply_settings, connect, read_pragma


def is_created(directory: DataDirectory) -> bool:
    """Return False if the database is missing or empty, or if SQLite must first undo its interrupted creation."""
    database = directory.database
    is_interrupted = database.with_name(f"{database.name}-journal").exists()
    return database.exists() and database.stat().st_size >= schema.PAGE_BYTES and not is_interrupted


def has_log(directory: DataDirectory) -> bool:
    """Return True if SQLite would search the write-ahead log for commits. Raises OSError."""
    return may_hold_commits(read_file(directory.log, schema.PAGE_BYTES))


@contextmanager
def read_only_connection(directory: DataDirectory, *, with_log: bool) -> Iterator[sqlite3.Connection]:
    """Open the database in one read transaction, with or without its log. Raises sqlite3.Error or OSError."""
    index = directory.path / LOG_INDEX_NAME
    needs_index = with_log and not index.exists()
    if needs_index:
        index.touch(0o600)  # SQLite builds the index in memory, but only if the file exists.
    try:
        with closing(_connect(directory, "readonly_shm=1" if with_log else "immutable=1")) as connection:
            connection.execute("BEGIN")
            apply_settings(connection, schema.SHARED_SETTINGS)
            yield connection
    finally:
        if needs_index and not index.stat().st_size:  # Otherwise another program has begun to use it.
            index.unlink()


def close_without_checkpoint(connection: sqlite3.Connection, directory: DataDirectory) -> None:
    """Close the write connection. Only the last connection runs a checkpoint, and a read-only one cannot."""
    with ExitStack() as stack:
        with suppress(sqlite3.Error, OSError):
            if directory.log.stat().st_size:
                read_pragma(stack.enter_context(closing(_connect(directory, ""))), "user_version")
        connection.close()


def _connect(directory: DataDirectory, options: str) -> sqlite3.Connection:
    return connect(f"{directory.database.absolute().as_uri()}?mode=ro&{options}", uri=True)
