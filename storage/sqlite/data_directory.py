"""The files in a node's data directory, their permissions, and the lock that keeps other processes out.

The lock is a `flock` on a separate file. The kernel releases it when the process exits for any reason, so it never goes
stale. It is taken before the database file is opened. This also matters within one process, because closing any
descriptor of the database file releases all of the process's POSIX locks on that file.
"""

import contextlib
import errno
import mmap
import os
import re
import shutil
import stat
from itertools import count
from pathlib import Path
from struct import Struct

from kvstore.storage.disk_faults import wait_for_disk
from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.engine import DataDirectoryLocked
from kvstore.storage.file_modes import PRIVATE_DIRECTORY, PRIVATE_FILE, make_private_directory
from kvstore.storage.fsync import sync_directory, sync_parent_directories
from kvstore.storage.io_errors import optional_write
from kvstore.storage.sqlite.log_inspection import log_bytes
from kvstore.storage.sqlite.open_files import OpenFiles

DATABASE_NAME = "kvstore.db"
LOG_NAME = f"{DATABASE_NAME}-wal"
LOG_INDEX_NAME = f"{DATABASE_NAME}-shm"
COMMIT_COUNT_NAME = f"{DATABASE_NAME}-commits"
LOCK_NAME = "lock"
RESERVE_NAME = "reserve"
LOG_TRUNCATED_MARKER = "log-cut-short"
"""The name of a file that records why the write-ahead log lost commits, until the reason is stored in the database."""
LOG_IN_DOUBT_MARKER = "log-in-doubt"
"""The name of a file that records why the log may have lost commits, until the reason is stored in the database."""
CORRUPT_MARKER = "to-be-set-aside"
"""The name of a file that records why the database is corrupt, until the database is renamed and replaced.

If a commit or the scrub finds corruption, this marker makes the next start check the whole database, and rename it if
the damage is still there. Until then, the node has either exited or stopped taking part in the cluster.
"""

STATE_FILE_NAMES = (
    DATABASE_NAME,
    LOG_NAME,
    LOG_INDEX_NAME,
    COMMIT_COUNT_NAME,
    LOG_TRUNCATED_MARKER,
    LOG_IN_DOUBT_MARKER,
    CORRUPT_MARKER,
)
"""The files that hold a node's state. A data directory without them is treated as new."""
_SET_ASIDE_NAME = re.compile(rf"(({'|'.join(map(re.escape, STATE_FILE_NAMES))})\.)?damaged-\d+|{RESERVE_NAME}\.damaged")
"""Matches the names that corrupt files get from `set_aside`, and from the commands that `kvstore check` prints."""

_PAGE_COUNTS = Struct("=II")
_PAGE_COUNTS_OFFSET = 16
"""The offset in the write-ahead log's index of two page counts: that of the log, and that of the database.

The second count includes pages that exist only in the log. See https://sqlite.org/walformat.html#the_wal_index_header
"""
_COPIED_PAGES_OFFSET = 96
"""The offset in that index of the number of log pages that checkpoints have copied into the database."""


class DataDirectory:
    """A node's data directory on a local disk, which only one process may use at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.database = path / DATABASE_NAME
        self.log = path / LOG_NAME
        self.commit_count = path / COMMIT_COUNT_NAME
        self.open_files = OpenFiles(())
        self._lock: int | None = None
        self._log_index: int | None = None
        self._index_header: mmap.mmap | None = None

    def acquire(self) -> None:
        """Create the data directory if necessary and lock it. Raises DataDirectoryLocked or OSError."""
        import fcntl  # noqa: PLC0415 - Windows has no fcntl, and this module must be importable there

        _make_private(self.path)
        lock = os.open(self.path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(lock, 20, 0).decode("ascii", "replace").strip()
            os.close(lock)
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise
            raise DataDirectoryLocked(
                f"Data directory locked: process {holder or '(unknown)'} is using {self.path}. Nothing was changed. "
                "Stop that process, or give this node another data directory."
            ) from None
        with optional_write(self.path / LOCK_NAME):  # The lock also holds without the process id.
            os.pwrite(lock, str(os.getpid()).ljust(20).encode(), 0)
        self._lock = lock

    def ensure_database_file(self) -> None:
        """Create an empty database file that only its owner can read, unless one exists, and sync its directory entry.

        SQLite gives the write-ahead log the same permissions.
        """
        os.close(os.open(self.database, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE))
        sync_parent_directories(self.database)

    def watch_files(self) -> None:
        """Fill `open_files` with the database and its log, until `release`. Raises OSError."""
        self.open_files = OpenFiles((self.database, self.log))

    def clear_marker(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)
        sync_directory(self.path)

    def mark_corrupt(self, reason: str) -> None:
        """Write a marker file that makes the next start treat the database as corrupt. Raises OSError."""
        self.write_marker(CORRUPT_MARKER, reason)

    @property
    def corruption_reason(self) -> str | None:
        """The reason why the database was marked as corrupt, or None if it is not marked. Raises OSError."""
        return self.read_marker(CORRUPT_MARKER)

    def read_marker(self, name: str) -> str | None:
        marker = self.path / name
        return marker.read_text(errors="replace") if marker.exists() else None

    def write_marker(self, name: str, text: str) -> None:
        descriptor = os.open(self.path / name, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
        try:
            os.write(descriptor, text.encode())
            wait_for_disk()
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        sync_directory(self.path)

    def set_aside(self) -> Path:
        """Rename the database and its related files so that a new one can be created. Return the database's new path.

        Nothing is deleted, because the files may contain the only copy of some data. Raises DataDirectoryLocked or
        OSError.
        """
        self.acquire()
        try:
            return self.rename_state_files()
        finally:
            self.release()

    def rename_state_files(self) -> Path:
        """Do the work of `set_aside` for a caller that holds the lock."""
        # Without the marker, a crash between the renames could leave files that look like a valid database.
        if self.corruption_reason is None:
            with contextlib.suppress(OSError):  # The disk may be full.
                self.mark_corrupt("an attempt to rename and replace the database was interrupted")
        number = self._next_set_aside_number()
        for name in STATE_FILE_NAMES:
            if (self.path / name).exists():
                (self.path / name).rename(self.path / f"{name}.damaged-{number}")
        sync_directory(self.path)
        return self.path / f"{DATABASE_NAME}.damaged-{number}"

    def set_log_copy_aside(self) -> Path:
        """Copy the write-ahead log to the name that `set_aside` would give it, and return that. Raises OSError."""
        path = self.path / f"{LOG_NAME}.damaged-{self._next_set_aside_number()}"
        try:
            path.touch(PRIVATE_FILE)
            with self.log.open("rb") as log, path.open("wb") as copy:
                shutil.copyfileobj(log, copy)
                copy.flush()
                os.fsync(copy.fileno())
        except OSError:
            path.unlink(missing_ok=True)
            raise
        sync_directory(self.path)
        return path

    def _next_set_aside_number(self) -> int:
        return next(number for number in count(1) if not any(self.path.glob(f"*.damaged-{number}")))

    def reserve_log_index(self, size: int) -> None:
        """Extend the write-ahead log's index file to `size` bytes in advance. Call this after SQLite has created it.

        SQLite extends the index only after a commit is on disk. If the disk were full at that point, the commit would
        fail with an unknown outcome. The file stays open until `release`, because closing it would release SQLite's
        locks on it.
        """
        self._log_index = os.open(self.path / LOG_INDEX_NAME, os.O_RDWR | os.O_CLOEXEC)
        current_size = os.fstat(self._log_index).st_size
        with optional_write(self.path / LOG_INDEX_NAME):  # On a full disk, reads still work and writes may too.
            os.pwrite(self._log_index, bytes(max(0, size - current_size)), current_size)
        if self._index_header is None:
            self._index_header = mmap.mmap(self._log_index, mmap.PAGESIZE, prot=mmap.PROT_READ)

    def forget_copied_pages(self) -> None:
        """Make the next checkpoint copy the whole log again, because a failed sync may have dropped any copied page.

        SQLite does not sync a checkpoint that a reader cuts short, but counts its pages as copied. That count survives
        a restart if another program has the database open.
        """
        if self._log_index is not None:
            with mmap.mmap(self._log_index, mmap.PAGESIZE) as header:
                header[_COPIED_PAGES_OFFSET : _COPIED_PAGES_OFFSET + 4] = bytes(4)

    def pages_in_log(self) -> int:
        """Return the number of pages in the write-ahead log, or 0 if the database is closed. The file may be longer."""
        return self._page_counts()[0]

    def pages_in_database(self) -> int:
        """Return the number of pages in the database, or 0 if nothing has been committed since it was opened."""
        return self._page_counts()[1]

    def bytes_to_grow(self, page_bytes: int) -> int:
        """Return how many bytes the database file will grow by at the next checkpoint."""
        return max(0, self._page_counts()[1] * page_bytes - self.database.stat().st_size)

    def _page_counts(self) -> tuple[int, int]:
        """Return the page counts of the write-ahead log and of the database.

        They are read from SQLite's shared memory, because a system call would release the GIL.
        """
        if self._index_header is None:
            return 0, 0
        log, database = _PAGE_COUNTS.unpack_from(self._index_header, _PAGE_COUNTS_OFFSET)
        return log, database

    def free_bytes(self) -> tuple[int, int]:
        """Return the bytes available to this user and the total bytes of the data directory's disk."""
        disk = os.statvfs(self.path)
        return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize

    def disk_usage(self) -> DiskUsage:
        """Measure the database and the files that were set aside. Files that cannot be read are left out."""
        set_aside: dict[Path, int] = {}
        with contextlib.suppress(OSError):
            paths = (path for path in self.path.absolute().iterdir() if _SET_ASIDE_NAME.fullmatch(path.name))
            set_aside = {path: _size_of(path) for path in paths}
        return DiskUsage(_size_of(self.database) + _size_of(self.log), set_aside)

    def trim_log_file(self) -> None:
        """Truncate the write-ahead log file after its last commit, for when another program's read blocks a checkpoint.

        Frames left over from a crash would look like corruption if new commits were written in front of them.
        """
        if self.log.exists():
            end = log_bytes(self.pages_in_log())
            if self.log.stat().st_size > end:
                os.truncate(self.log, end)

    def close_files(self) -> None:
        """Close the log and its index after SQLite has deleted them, which frees their space. Safe to call twice."""
        self.open_files.close()
        if self._index_header is not None:
            self._index_header.close()
            self._index_header = None
        if self._log_index is not None:
            os.close(self._log_index)
            self._log_index = None

    def release(self) -> None:
        """Unlock the data directory. SQLite must have closed the database first. Safe to call twice."""
        self.close_files()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def read_file(path: Path, size: int = -1) -> bytes:
    """Return the first `size` bytes of a file (all by default), or empty bytes if it is missing. Raises OSError."""
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(size)


def _size_of(path: Path) -> int:
    """Return the size of a file, or of the files in a directory. A link to another disk counts as nearly empty."""
    try:
        status = path.lstat()
        return sum(map(_size_of, path.iterdir())) if stat.S_ISDIR(status.st_mode) else status.st_size
    except OSError:
        return 0


def _make_private(path: Path) -> None:
    """Create a directory that only its owner can access, or restrict an existing empty directory in the same way.

    A non-empty directory keeps its permissions, because it may be a system directory. The node's files are private
    anyway.
    """
    if not path.exists():
        make_private_directory(path)
    elif not any(path.iterdir()):
        with contextlib.suppress(PermissionError):  # The directory may belong to another user.
            path.chmod(PRIVATE_DIRECTORY)
