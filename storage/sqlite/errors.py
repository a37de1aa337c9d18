"""Functions that classify SQLite's errors and turn the retryable ones into storage errors."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.storage.engine import OutOfDiskSpace, RetryableWriteError, WriteLocked

_MALFORMED_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
"""The primary result codes with which SQLite reports a structurally corrupt database."""
_CORRUPTION_CODES = (*_MALFORMED_CODES, sqlite3.SQLITE_IOERR)


def primary_code(error: BaseException) -> int:
    """Return SQLite's primary result code for an error, or 0 if the error does not come from SQLite itself."""
    return int(getattr(error, "sqlite_errorcode", 0)) & 0xFF


def is_malformed(error: BaseException) -> bool:
    """Return True if SQLite reported a structurally corrupt database. An I/O error or a full disk does not count."""
    return primary_code(error) in _MALFORMED_CODES


def is_corruption(error: BaseException) -> bool:
    """Return True if SQLite reported a malformed or unreadable page. A busy database or a full disk does not count."""
    return primary_code(error) in _CORRUPTION_CODES


@contextmanager
def rollback_on_error(connection: sqlite3.Connection) -> Iterator[None]:
    """Roll back the enclosed transaction if SQLite fails it. Raises RetryableWriteError if it may be retried."""
    try:
        yield
    except sqlite3.OperationalError as error:
        if (retryable := roll_back(connection, error)) is None:
            raise
        raise retryable from error


def roll_back(connection: sqlite3.Connection, error: sqlite3.OperationalError) -> RetryableWriteError | None:
    """Roll a failed transaction back. Return the error to raise if it may be retried, and None otherwise."""
    connection.rollback()  # This does nothing if SQLite has already rolled the transaction back.
    code = primary_code(error)
    if code == sqlite3.SQLITE_BUSY:  # The write lock is taken when a transaction begins, so nothing was written.
        return WriteLocked(
            "Database locked: another program holds the write lock on the node's database. Nothing was written or "
            "acknowledged. The write can be retried when that program releases the lock."
        )
    if code != sqlite3.SQLITE_FULL:
        return None
    # SQLite reports a full disk before the last frame of the transaction is complete, so nothing was committed.
    return OutOfDiskSpace(
        "Disk full: the disk of the data directory has no free space. Nothing was written or acknowledged. "
        "The write can be retried when space is available."
    )
