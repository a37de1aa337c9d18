"""Functions that classify SQLite's errors and turn the retryable ones into storage errors."""

import errno
import os
import sqlite3
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvstore.storage.engine import OutOfDiskSpace, RetryableWriteError, WriteLocked

_MALFORMED_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
"""The primary result codes with which SQLite reports a structurally corrupt database."""
_CORRUPTION_CODES = (*_MALFORMED_CODES, sqlite3.SQLITE_IOERR)
QUOTA_PROBE_BYTES = 1 << 20
"""After a failed write, a disk quota counts as reached if it has less room than this."""


def primary_code(error: BaseException) -> int:
    """Return SQLite's primary result code for an error, or 0 if the error does not come from SQLite itself."""
    return int(getattr(error, "sqlite_errorcode", 0)) & 0xFF


def is_malformed(error: BaseException) -> bool:
    """Return True if SQLite reported a structurally corrupt database. An I/O error or a full disk does not count."""
    return primary_code(error) in _MALFORMED_CODES


def is_corruption(error: BaseException) -> bool:
    """Return True if SQLite reported a malformed or unreadable page. A busy database or a full disk does not count."""
    return primary_code(error) in _CORRUPTION_CODES


def is_disk_full(error: BaseException, directory: Path, probe_bytes: int = QUOTA_PROBE_BYTES) -> bool:
    """Return True if a write of SQLite failed because the disk of `directory` is full or its disk quota is reached.

    SQLite reports EDQUOT like any other failed write, and Python does not expose the errno. So this function writes
    `probe_bytes` to a temporary file, to see whether the system refuses them for that reason.
    """
    if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_IOERR_WRITE or sys.platform == "win32":
        return primary_code(error) == sqlite3.SQLITE_FULL
    try:
        with tempfile.TemporaryFile(dir=directory) as probe:
            written = 0
            while written < probe_bytes:
                written += os.pwrite(probe.fileno(), bytes(probe_bytes - written), written)
    except OSError as refusal:
        return refusal.errno == errno.EDQUOT
    return False


@contextmanager
def rollback_on_error(connection: sqlite3.Connection, directory: Path) -> Iterator[None]:
    """Roll back the enclosed transaction if SQLite fails it. Raises RetryableWriteError if it may be retried."""
    try:
        yield
    except sqlite3.OperationalError as error:
        if (retryable := roll_back(connection, error, directory)) is None:
            raise
        raise retryable from error


def roll_back(
    connection: sqlite3.Connection, error: sqlite3.OperationalError, directory: Path
) -> RetryableWriteError | None:
    """Roll a failed transaction back. Return the error to raise if it may be retried, and None otherwise."""
    connection.rollback()  # This does nothing if SQLite has already rolled the transaction back.
    if primary_code(error) == sqlite3.SQLITE_BUSY:  # A transaction begins with the write lock, so nothing was written.
        return WriteLocked(
            "Database locked: another program holds the write lock on the node's database. Nothing was written or "
            "acknowledged. The write can be retried when that program releases the lock."
        )
    if not is_disk_full(error, directory):
        return None
    # SQLite reports a full disk before the last frame of the transaction is complete, so nothing was committed.
    return OutOfDiskSpace(
        "Disk full: the disk of the data directory has no free space, or a disk quota is reached. Nothing was written "
        "or acknowledged. The write can be retried when space is available."
    )
