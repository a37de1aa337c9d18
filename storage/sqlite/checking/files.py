"""File-level checks of a stopped node's data directory, and a way to open its database without writing to it."""

import fcntl
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.storage.engine import DataDirectoryLocked, DataDirectoryUnusable
from kvstore.storage.file_modes import PRIVATE_FILE
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.checking.findings import CorruptionFinding, StoragePart
from kvstore.storage.sqlite.data_directory import (
    CORRUPT_MARKER,
    DATABASE_NAME,
    LOCK_NAME,
    LOG_IN_DOUBT_MARKER,
    LOG_INDEX_NAME,
    LOG_NAME,
    LOG_TRUNCATED_MARKER,
    RESERVE_NAME,
    STATE_FILE_NAMES,
    read_file,
)
from kvstore.storage.sqlite.log_inspection import INDEX_HEADER, inspect_log, may_hold_commits
from kvstore.storage.sqlite.pragmas import apply_settings, connect, read_pragma
from kvstore.storage.sqlite.rows import decode_text

CACHE_BYTES = 32 << 20

HEADER_BYTES = 100
_HEADER_PREFIX = b"SQLite format 3\0" + schema.PAGE_BYTES.to_bytes(2) + bytes((2, 2, 0, 64, 32, 32))
_PAGE_COUNT = slice(28, 32)
"""The position of the page count in a SQLite file (https://sqlite.org/fileformat2.html#the_database_header)."""


def is_data_directory(directory: Path) -> bool:
    """Return True if the directory contains any file that a node creates."""
    return any((directory / name).is_file() for name in (*STATE_FILE_NAMES, LOCK_NAME, RESERVE_NAME))


@contextmanager
def lock_against_nodes(directory: Path) -> Iterator[None]:
    """Prevent a node from starting on the data directory. Raises DataDirectoryLocked if one is already running."""
    with ExitStack() as stack:
        if (directory / LOCK_NAME).is_file():
            lock = stack.enter_context((directory / LOCK_NAME).open(errors="replace"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DataDirectoryLocked(
                    f"Data directory locked: a node (process {lock.read(20).strip()}) is running on {directory}."
                ) from None
        yield


def check_files(directory: Path) -> Iterator[CorruptionFinding]:
    """Yield the corruption that shows in the raw files, most of which SQLite would silently ignore. Raises OSError."""
    markers = {LOG_TRUNCATED_MARKER: StoragePart.LOG, LOG_IN_DOUBT_MARKER: StoragePart.LOG}
    if (directory / CORRUPT_MARKER).exists() and not is_well_formed(directory):
        markers[CORRUPT_MARKER] = StoragePart.FILE
    for name, part in markers.items():
        if (directory / name).exists():
            text = decode_text(read_file(directory / name, 500))
            yield CorruptionFinding(part, f"the node recorded corruption in the file {name}: {text}")
    log = read_file(directory / LOG_NAME)
    if damage := inspect_log(log, read_file(directory / LOG_INDEX_NAME, INDEX_HEADER.size)):
        yield CorruptionFinding(StoragePart.LOG, damage.reason)
    yield from _check_database_file(directory / DATABASE_NAME, has_log=may_hold_commits(log))


def is_well_formed(directory: Path) -> bool:
    """Return True if the database exists and passes SQLite's integrity check. Raises OSError."""
    if not read_file(directory / DATABASE_NAME, HEADER_BYTES).startswith(_HEADER_PREFIX):
        return False
    try:
        with open_read_only(directory, is_strict=True) as connection:
            return connection.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]
    except sqlite3.DatabaseError, UnicodeDecodeError, MemoryError:
        return False


def check_reserve(directory: Path) -> Iterator[CorruptionFinding]:
    """Report corruption if the file that reserves disk space no longer contains only zeros.

    The file holds no data. But it is the largest file in a small data directory, so it can reveal a disk that flips
    bits.
    """
    content = read_file(directory / RESERVE_NAME, CACHE_BYTES)
    if changed := len(content) - content.count(0):
        yield CorruptionFinding(
            StoragePart.RESERVE, f"the file {RESERVE_NAME} should contain only zeros; non-zero bytes: {changed:,}"
        )


def _check_database_file(database: Path, *, has_log: bool) -> Iterator[CorruptionFinding]:
    header = read_file(database, HEADER_BYTES)
    if not header:
        yield CorruptionFinding(StoragePart.FILE, f"{DATABASE_NAME} is {'empty' if database.is_file() else 'missing'}")
    elif not header.startswith(_HEADER_PREFIX):
        yield CorruptionFinding(StoragePart.HEADER, f"{DATABASE_NAME} does not have the header of a node's database")
    elif not has_log:  # If there is a write-ahead log, it may contain the missing pages.
        size = database.stat().st_size
        expected_size = int.from_bytes(header[_PAGE_COUNT]) * schema.PAGE_BYTES
        if size < expected_size:
            yield CorruptionFinding(
                StoragePart.FILE,
                f"{DATABASE_NAME} is truncated: it has {size:,} bytes, but its header says {expected_size:,}",
            )


@contextmanager
def open_read_only(directory: Path, *, is_strict: bool = False) -> Iterator[sqlite3.Connection]:
    """Open a node's database, including the commits in its write-ahead log, without changing any file.

    `mode=ro` alone is not enough, because SQLite would create a missing log and write to the log's index. Raises
    sqlite3.Error, OSError or DataDirectoryUnusable.
    """
    database = directory / DATABASE_NAME
    with ExitStack() as stack:
        # A temporary copy is deleted as soon as it is open, so that it disappears even if the process is killed.
        with ExitStack() as until_open:
            # SQLite deletes the log of a database that it considers empty.
            has_log = may_hold_commits(read_file(directory / LOG_NAME, HEADER_BYTES))
            if not has_log or database.stat().st_size < HEADER_BYTES:
                options = "immutable=1"
            elif (directory / LOG_INDEX_NAME).is_file():
                options = "readonly_shm=1"  # SQLite builds the index in memory, but only if the index file exists.
            else:
                database = _copy_database(directory, until_open)
                options = ""
            uri = f"{database.absolute().as_uri()}?mode=ro&{options}"
            connection = stack.enter_context(closing(connect(uri, uri=True)))
            if not is_strict:
                connection.execute("PRAGMA writable_schema = 1")  # Tolerate a truncated file or a corrupt schema.
            connection.execute("BEGIN")
            read_pragma(connection, "user_version")
        apply_settings(connection, (*schema.SHARED_SETTINGS, schema.cache_setting(CACHE_BYTES)))
        yield connection


def _copy_database(directory: Path, stack: ExitStack) -> Path:
    try:
        scratch = Path(stack.enter_context(TemporaryDirectory(prefix="kvstore-check-")))
        for name in (DATABASE_NAME, LOG_NAME):
            (scratch / name).touch(PRIVATE_FILE)
            shutil.copyfile(directory / name, scratch / name)
    except OSError as error:
        raise DataDirectoryUnusable(
            f"Cannot copy the database: {error}. Because {LOG_INDEX_NAME} is missing, only a copy can be checked. "
            "Set TMPDIR to a directory with enough free space."
        ) from error
    return scratch / DATABASE_NAME
