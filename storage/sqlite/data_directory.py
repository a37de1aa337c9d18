"""The data folder: who may use it, and with which permissions.

The lock is a `flock` on a file beside the database: the kernel drops it when the process ends, however it ends, so
a lock never outlives its holder. It is taken before the database is touched. That matters inside one process, too:
closing any descriptor of a database file drops the process's own POSIX locks on it.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
from itertools import count
from pathlib import Path
from struct import Struct

from kvstore.storage.engine import DataDirectoryLocked
from kvstore.storage.fsync import sync_directory, sync_parent_directories
from kvstore.storage.sqlite.log_inspection import find_log_corruption, log_bytes

DATABASE_NAME = "kvstore.db"
LOCK_NAME = "lock"
RESERVE_NAME = "reserve"
LOG_TRUNCATED_MARKER = "log-cut-short"
"""Says why the log is known to be damaged, until that is a fact in the database."""
CORRUPT_MARKER = "to-be-set-aside"
"""Says why the database is known to be damaged, until it is set aside.

What is found damaged while a node starts is set aside at once. What a commit or the scrub meets later is set aside at
the next start, for this note; until then the process that met it takes part in nothing, or has ended.
"""

_PAGE_COUNTS = Struct("=II")
_PAGE_COUNTS_OFFSET = 16
"""Of the log, and of the database with all that is in the log: where the log's index says so.
https://sqlite.org/walformat.html#the_wal_index_header"""

_PRIVATE_DIRECTORY = 0o700
_PRIVATE_FILE = 0o600


class DataDirectory:
    """One folder on a local disk, for one process at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.database = path / DATABASE_NAME
        self._lock: int | None = None
        self._log_index: int | None = None
        self._index_header: mmap.mmap | None = None

    def acquire(self) -> None:
        """Makes the folder if need be and locks it. Raises DataDirectoryLocked or OSError."""
        import fcntl  # noqa: PLC0415 - the embedded file imports this module, and also runs on Windows

        _make_private(self.path)
        lock = os.open(self.path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _PRIVATE_FILE)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(lock, 20, 0).decode("ascii", "replace").strip()
            os.close(lock)
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise
            raise DataDirectoryLocked(
                f"process {holder or '(unknown)'} uses the data folder {self.path}; nothing was touched. "
                "Stop that process, or give this node another folder"
            ) from None
        with contextlib.suppress(OSError):  # no room: it is locked all the same
            os.pwrite(lock, str(os.getpid()).ljust(20).encode(), 0)
        self._lock = lock

    def ensure_database_file(self) -> None:
        """Makes an empty database file that only its owner can read; SQLite gives its log the same permissions.

        Its name is durable before anything is in it.
        """
        os.close(os.open(self.database, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _PRIVATE_FILE))
        sync_parent_directories(self.database)

    @property
    def log(self) -> Path:
        """The database's write-ahead log."""
        return self.path / f"{DATABASE_NAME}-wal"

    def detect_log_truncation(self) -> str | None:
        """Why SQLite will drop, or has dropped, commits from the log, if it does; None if not. Raises OSError.

        To be asked before SQLite opens the database, whose first write may overwrite the proof: so what is found is
        noted in a file of its own until `forget_cut_log`, however often the process dies meanwhile.
        """
        if (recorded := self._read_marker(LOG_TRUNCATED_MARKER)) is not None:
            return recorded or "the write-ahead log was cut short by damage"
        reason = find_log_corruption(self.log.read_bytes()) if self.log.exists() else None
        if reason is not None:
            self._write_marker(LOG_TRUNCATED_MARKER, reason)
        return reason

    def clear_log_truncation_marker(self) -> None:
        """The reason is kept elsewhere now."""
        (self.path / LOG_TRUNCATED_MARKER).unlink(missing_ok=True)
        sync_directory(self.path)

    def mark_corrupt(self, reason: str) -> None:
        """Notes that the database can't be used any more: the next to open it is told so. Raises OSError."""
        self._write_marker(CORRUPT_MARKER, reason)

    @property
    def corruption_reason(self) -> str | None:
        """The reason that was noted, if any was. Raises OSError."""
        return self._read_marker(CORRUPT_MARKER)

    def _read_marker(self, name: str) -> str | None:
        marker = self.path / name
        return marker.read_text(errors="replace") if marker.exists() else None

    def _write_marker(self, name: str, text: str) -> None:
        descriptor = os.open(self.path / name, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, _PRIVATE_FILE)
        try:
            os.write(descriptor, text.encode())
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        sync_directory(self.path)

    def set_aside(self) -> Path:
        """Renames the database and all that belongs to it, so that a new one can be made; the database's new name.

        Raises DataDirectoryLocked or OSError. Nothing is deleted: what is in it may be the only copy of something.
        """
        self.acquire()
        try:
            if (
                self.corruption_reason is None
            ):  # else half of it might be taken for a whole folder, if this is cut short
                with contextlib.suppress(OSError):  # no room
                    self.mark_corrupt("it is being set aside")
            number = next(n for n in count(1) if not (self.path / f"{DATABASE_NAME}.damaged-{n}").exists())
            log = f"{DATABASE_NAME}-wal"
            log_index = f"{DATABASE_NAME}-shm"
            for name in (DATABASE_NAME, log, log_index, LOG_TRUNCATED_MARKER, CORRUPT_MARKER):
                if (self.path / name).exists():
                    (self.path / name).rename(self.path / f"{name}.damaged-{number}")
            sync_directory(self.path)
        finally:
            self.release()
        return self.path / f"{DATABASE_NAME}.damaged-{number}"

    def reserve_log_index(self, size: int) -> None:
        """Takes room for the log's index, up to that size, while there is some; to be asked once SQLite has made it.

        SQLite extends it behind a commit that is on disk already: if there were no room for it then, that commit would
        fail in a way that nobody could tell the outcome of. The descriptor stays open until `release`, for closing it
        would drop the locks that SQLite holds on the file.
        """
        self._log_index = os.open(self.path / f"{DATABASE_NAME}-shm", os.O_RDWR | os.O_CLOEXEC)
        current_size = os.fstat(self._log_index).st_size
        with contextlib.suppress(OSError):  # full already: reading goes on, and writing may
            os.pwrite(self._log_index, bytes(max(0, size - current_size)), current_size)
        if self._index_header is None:
            self._index_header = mmap.mmap(self._log_index, mmap.PAGESIZE, prot=mmap.PROT_READ)

    def pages_in_log(self) -> int:
        """Pages that the log holds; its file may be longer. 0 where nothing is open."""
        return self._page_counts()[0]

    def bytes_to_grow(self, page_bytes: int) -> int:
        """By how much the database's file will have grown when the log has been copied into it."""
        return max(0, self._page_counts()[1] * page_bytes - self.database.stat().st_size)

    def _page_counts(self) -> tuple[int, int]:
        """In memory that is shared with SQLite: a system call would lose the interpreter's lock."""
        if self._index_header is None:
            return 0, 0
        log, database = _PAGE_COUNTS.unpack_from(self._index_header, _PAGE_COUNTS_OFFSET)
        return log, database

    def free_bytes(self) -> tuple[int, int]:
        """Free for this user, and in all, on the folder's disk."""
        disk = os.statvfs(self.path)
        return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize

    def trim_log_file(self) -> None:
        """What a crash left behind the log's end must not come to lie behind new commits, where it would look like
        damage. For a log that can't be emptied, because another program reads it.
        """
        if self.log.exists():
            end = log_bytes(self.pages_in_log())
            if self.log.stat().st_size > end:
                os.truncate(self.log, end)

    def release_log_index(self) -> None:
        """Gives its room back, once SQLite has closed and removed it. Idempotent."""
        if self._index_header is not None:
            self._index_header.close()
            self._index_header = None
        if self._log_index is not None:
            os.close(self._log_index)
            self._log_index = None

    def release(self) -> None:
        """Lets others have the folder, which SQLite has closed before. Idempotent."""
        self.release_log_index()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _make_private(path: Path) -> None:
    """Makes the folder, or takes over an empty one, so that only its owner can enter.

    A folder that holds anything is left as it is: it may be the system's, and the files in it are private anyway.
    """
    if not path.exists():
        path.mkdir(_PRIVATE_DIRECTORY, parents=True, exist_ok=True)
    elif not any(path.iterdir()):
        with contextlib.suppress(PermissionError):  # another user's, lent to us
            path.chmod(_PRIVATE_DIRECTORY)
