"""The files of a stopped node: what they tell by themselves, and how SQLite reads them without writing."""

from __future__ import annotations

import fcntl
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.storage.engine import FolderLocked, FolderUnusable
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.checking.findings import Finding, Part
from kvstore.storage.sqlite.data_directory import CONDEMNED_NAME, CUT_LOG_NAME, DATABASE_NAME, LOCK_NAME, RESERVE_NAME
from kvstore.storage.sqlite.log_inspection import INDEX_HEADER, damage_of_log, frames_missing, may_hold_commits
from kvstore.storage.sqlite.rows import text_of
from kvstore.storage.sqlite.writer import apply_settings, pragma

LOG_NAME = f"{DATABASE_NAME}-wal"
LOG_INDEX_NAME = f"{DATABASE_NAME}-shm"
MEMORY_NAMES = (DATABASE_NAME, LOG_NAME, LOG_INDEX_NAME, CUT_LOG_NAME, CONDEMNED_NAME)
"""Without these files a folder is as good as new."""
CACHE_BYTES = 32 << 20

HEADER_BYTES = 100
_BEGINNING = b"SQLite format 3\0" + schema.PAGE_BYTES.to_bytes(2) + bytes((2, 2, 0, 64, 32, 32))
_PAGE_COUNT = slice(28, 32)
"""https://sqlite.org/fileformat2.html#the_database_header"""


def is_of_a_node(folder: Path) -> bool:
    """Whether a node has left anything in it."""
    return any((folder / name).is_file() for name in (*MEMORY_NAMES, LOCK_NAME, RESERVE_NAME))


def read(path: Path, size: int = -1) -> bytes:
    """So many bytes of a file, or all; none of what is no file. Raises OSError."""
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(size)


@contextmanager
def kept_from_nodes(folder: Path) -> Iterator[None]:
    """No node starts on it meanwhile. Raises FolderLocked where one runs."""
    with ExitStack() as stack:
        if (folder / LOCK_NAME).is_file():
            lock = stack.enter_context((folder / LOCK_NAME).open(errors="replace"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise FolderLocked(f"a node is running on {folder} (process {lock.read(20).strip()})") from None
        yield


def damage_of_files(folder: Path) -> Iterator[Finding]:
    """What shows without SQLite, which would pass over most of it. Raises OSError."""
    for name, part in ((CONDEMNED_NAME, Part.FILE), (CUT_LOG_NAME, Part.LOG)):
        if (folder / name).exists():
            yield Finding(part, f"the node has noted damage in the file {name}: {text_of(read(folder / name, 500))}")
    log = read(folder / LOG_NAME)
    if (reason := damage_of_log(log)) is not None:
        yield Finding(Part.LOG, reason)
    elif missing := frames_missing(log, read(folder / LOG_INDEX_NAME, INDEX_HEADER.size)):
        how = "cut short" if (folder / LOG_NAME).exists() else "missing"
        yield Finding(Part.LOG, f"the write-ahead log {LOG_NAME} is {how}: {missing:,} committed pages are gone")
    yield from _damage_of_database(folder / DATABASE_NAME, has_log=may_hold_commits(log))


def damage_of_reserve(folder: Path) -> Iterator[Finding]:
    """It holds no data, but is the largest file of a small folder, and tells of a disk that changes bits."""
    content = read(folder / RESERVE_NAME, CACHE_BYTES)
    if changed := len(content) - content.count(0):
        yield Finding(Part.RESERVE, f"the file {RESERVE_NAME} was all zeros; bytes that have changed: {changed:,}")


def _damage_of_database(database: Path, *, has_log: bool) -> Iterator[Finding]:
    header = read(database, HEADER_BYTES)
    if not header:
        yield Finding(Part.FILE, f"{DATABASE_NAME} is {'empty' if database.is_file() else 'missing'}")
    elif not header.startswith(_BEGINNING):
        yield Finding(Part.HEADER, f"{DATABASE_NAME} does not begin as a node's database does")
    elif not has_log:  # which may hold the rest
        size = database.stat().st_size
        whole = int.from_bytes(header[_PAGE_COUNT]) * schema.PAGE_BYTES
        if size < whole:
            yield Finding(Part.FILE, f"{DATABASE_NAME} is truncated: it has {size:,} bytes, its header says {whole:,}")


@contextmanager
def read_only(folder: Path) -> Iterator[sqlite3.Connection]:
    """The database with all that its log adds. Raises sqlite3.Error, OSError or FolderUnusable.

    `mode=ro` alone would make a log where there is none, and write the log's index.
    """
    database = folder / DATABASE_NAME
    with ExitStack() as stack:
        with ExitStack() as until_open:  # a copy that has no name any more goes with the process
            # SQLite deletes the log of a database that it takes for empty.
            if not may_hold_commits(read(folder / LOG_NAME, HEADER_BYTES)) or database.stat().st_size < HEADER_BYTES:
                how = "immutable=1"
            elif (folder / LOG_INDEX_NAME).is_file():
                how = "readonly_shm=1"  # it makes an index in memory, but only beside one on disk
            else:
                database = _copy(folder, until_open)
                how = ""
            address = f"{database.absolute().as_uri()}?mode=ro&{how}"
            connection = stack.enter_context(closing(sqlite3.connect(address, uri=True, isolation_level=None)))
            connection.text_factory = text_of
            connection.execute("PRAGMA writable_schema = 1")  # reads on in a truncated file, and past a broken table
            connection.execute("BEGIN")
            pragma(connection, "user_version")
        apply_settings(connection, (*schema.SHARED_SETTINGS, schema.cache_setting(CACHE_BYTES)))
        yield connection


def _copy(folder: Path, stack: ExitStack) -> Path:
    try:
        scratch = Path(stack.enter_context(TemporaryDirectory(prefix="kvstore-check-")))
        for name in (DATABASE_NAME, LOG_NAME):
            shutil.copyfile(folder / name, scratch / name)
    except OSError as error:
        raise FolderUnusable(
            f"without {LOG_INDEX_NAME} only a copy of the database can be checked, and none could be made ({error}); "
            "name a folder with room for it in TMPDIR"
        ) from error
    return scratch / DATABASE_NAME
