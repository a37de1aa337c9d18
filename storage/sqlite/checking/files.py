"""The files of a stopped node: what they tell by themselves, and how SQLite reads them without writing."""

from __future__ import annotations

import fcntl
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.storage.engine import DataDirectoryLocked, DataDirectoryUnusable
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.checking.findings import CorruptionFinding, StoragePart
from kvstore.storage.sqlite.data_directory import (
    CORRUPT_MARKER,
    DATABASE_NAME,
    LOCK_NAME,
    LOG_TRUNCATED_MARKER,
    RESERVE_NAME,
)
from kvstore.storage.sqlite.log_inspection import (
    INDEX_HEADER,
    count_missing_frames,
    find_log_corruption,
    may_hold_commits,
)
from kvstore.storage.sqlite.pragmas import apply_settings, read_pragma
from kvstore.storage.sqlite.rows import decode_text

LOG_NAME = f"{DATABASE_NAME}-wal"
LOG_INDEX_NAME = f"{DATABASE_NAME}-shm"
STATE_FILE_NAMES = (DATABASE_NAME, LOG_NAME, LOG_INDEX_NAME, LOG_TRUNCATED_MARKER, CORRUPT_MARKER)
"""Without these files a folder is as good as new."""
CACHE_BYTES = 32 << 20

HEADER_BYTES = 100
_HEADER_PREFIX = b"SQLite format 3\0" + schema.PAGE_BYTES.to_bytes(2) + bytes((2, 2, 0, 64, 32, 32))
_PAGE_COUNT = slice(28, 32)
"""https://sqlite.org/fileformat2.html#the_database_header"""


def is_data_directory(directory: Path) -> bool:
    """Whether a node has left anything in it."""
    return any((directory / name).is_file() for name in (*STATE_FILE_NAMES, LOCK_NAME, RESERVE_NAME))


def read_file(path: Path, size: int = -1) -> bytes:
    """So many bytes of a file, or all; none of what is no file. Raises OSError."""
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(size)


@contextmanager
def lock_against_nodes(directory: Path) -> Iterator[None]:
    """No node starts on it meanwhile. Raises DataDirectoryLocked where one runs."""
    with ExitStack() as stack:
        if (directory / LOCK_NAME).is_file():
            lock = stack.enter_context((directory / LOCK_NAME).open(errors="replace"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DataDirectoryLocked(
                    f"a node is running on {directory} (process {lock.read(20).strip()})"
                ) from None
        yield


def check_files(directory: Path) -> Iterator[CorruptionFinding]:
    """What shows without SQLite, which would pass over most of it. Raises OSError."""
    for name, part in ((CORRUPT_MARKER, StoragePart.FILE), (LOG_TRUNCATED_MARKER, StoragePart.LOG)):
        if (directory / name).exists():
            yield CorruptionFinding(
                part, f"the node has noted damage in the file {name}: {decode_text(read_file(directory / name, 500))}"
            )
    log = read_file(directory / LOG_NAME)
    if (reason := find_log_corruption(log)) is not None:
        yield CorruptionFinding(StoragePart.LOG, reason)
    elif missing := count_missing_frames(log, read_file(directory / LOG_INDEX_NAME, INDEX_HEADER.size)):
        state = "cut short" if (directory / LOG_NAME).exists() else "missing"
        yield CorruptionFinding(
            StoragePart.LOG, f"the write-ahead log {LOG_NAME} is {state}: {missing:,} committed pages are gone"
        )
    yield from _check_database_file(directory / DATABASE_NAME, has_log=may_hold_commits(log))


def check_reserve(directory: Path) -> Iterator[CorruptionFinding]:
    """It holds no data, but is the largest file of a small folder, and tells of a disk that changes bits."""
    content = read_file(directory / RESERVE_NAME, CACHE_BYTES)
    if changed := len(content) - content.count(0):
        yield CorruptionFinding(
            StoragePart.RESERVE, f"the file {RESERVE_NAME} was all zeros; bytes that have changed: {changed:,}"
        )


def _check_database_file(database: Path, *, has_log: bool) -> Iterator[CorruptionFinding]:
    header = read_file(database, HEADER_BYTES)
    if not header:
        yield CorruptionFinding(StoragePart.FILE, f"{DATABASE_NAME} is {'empty' if database.is_file() else 'missing'}")
    elif not header.startswith(_HEADER_PREFIX):
        yield CorruptionFinding(StoragePart.HEADER, f"{DATABASE_NAME} does not begin as a node's database does")
    elif not has_log:  # which may hold the rest
        size = database.stat().st_size
        expected_size = int.from_bytes(header[_PAGE_COUNT]) * schema.PAGE_BYTES
        if size < expected_size:
            yield CorruptionFinding(
                StoragePart.FILE,
                f"{DATABASE_NAME} is truncated: it has {size:,} bytes, its header says {expected_size:,}",
            )


@contextmanager
def open_read_only(directory: Path) -> Iterator[sqlite3.Connection]:
    """The database with all that its log adds. Raises sqlite3.Error, OSError or DataDirectoryUnusable.

    `mode=ro` alone would make a log where there is none, and write the log's index.
    """
    database = directory / DATABASE_NAME
    with ExitStack() as stack:
        with ExitStack() as until_open:  # a copy that has no name any more goes with the process
            # SQLite deletes the log of a database that it takes for empty.
            if (
                not may_hold_commits(read_file(directory / LOG_NAME, HEADER_BYTES))
                or database.stat().st_size < HEADER_BYTES
            ):
                options = "immutable=1"
            elif (directory / LOG_INDEX_NAME).is_file():
                options = "readonly_shm=1"  # it makes an index in memory, but only beside one on disk
            else:
                database = _copy_database(directory, until_open)
                options = ""
            uri = f"{database.absolute().as_uri()}?mode=ro&{options}"
            connection = stack.enter_context(closing(sqlite3.connect(uri, uri=True, isolation_level=None)))
            connection.text_factory = decode_text
            connection.execute("PRAGMA writable_schema = 1")  # reads on in a truncated file, and past a broken table
            connection.execute("BEGIN")
            read_pragma(connection, "user_version")
        apply_settings(connection, (*schema.SHARED_SETTINGS, schema.cache_setting(CACHE_BYTES)))
        yield connection


def _copy_database(directory: Path, stack: ExitStack) -> Path:
    try:
        scratch = Path(stack.enter_context(TemporaryDirectory(prefix="kvstore-check-")))
        for name in (DATABASE_NAME, LOG_NAME):
            shutil.copyfile(directory / name, scratch / name)
    except OSError as error:
        raise DataDirectoryUnusable(
            f"without {LOG_INDEX_NAME} only a copy of the database can be checked, and none could be made ({error}); "
            "name a folder with room for it in TMPDIR"
        ) from error
    return scratch / DATABASE_NAME
