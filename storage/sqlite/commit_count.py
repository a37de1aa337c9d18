"""A small file that holds the database's commit count, so that a node knows by itself when commits have been lost.

A write-ahead log that has lost its end looks like a shorter log, and a missing one looks like a clean stop. The count
is written after each commit is on disk, so it can lag behind the database but never lead it. A database with fewer
commits has therefore lost some.

A killed process leaves the exact count. The file is synced only after the first commit of each log, so after a power
cut it still proves that the log must not be empty.
"""

import errno
import mmap
import os
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from kvstore.storage.fsync import sync_directory
from kvstore.storage.sqlite.integrity import directory_checksum, matches_checksum

COUNT_FILE_METADATA = "has_commit_count"
"""The name of the metadata entry that says that this database has had the file. Without it, the file is optional."""
_LAYOUT = Struct("<32sqI")
"""The data directory's incarnation, the commit count, and the checksum of both."""


class CommitCount(NamedTuple):
    incarnation: str
    commits: int


def read_commit_count(path: Path) -> CommitCount | None:
    """Return the stored count, or None if the file is missing or invalid. Raises OSError."""
    try:
        with path.open("rb") as file:
            content = file.read(_LAYOUT.size)
    except FileNotFoundError:
        return None
    if len(content) < _LAYOUT.size:
        return None
    incarnation, commits, checksum = _LAYOUT.unpack(content)
    count = CommitCount(incarnation.decode("ascii", "replace"), commits)
    return count if matches_checksum(directory_checksum, (*count, checksum)) else None


def describe_lost_commits(counted: CommitCount | None, found: CommitCount) -> str | None:
    """Return a description of the loss if the database has fewer commits than were counted for it."""
    if counted is None or counted.incarnation != found.incarnation or counted.commits <= found.commits:
        return None
    return (
        f"the node had made {counted.commits:,} commits, but only {found.commits:,} are left: the write-ahead log is "
        "missing or has lost its end, or the database is out of date"
    )


class CommitCountFile:
    """Keeps the file up to date. It is used only from the writer thread, and its methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._incarnation = ""
        self._file: int | None = None
        self._memory: mmap.mmap | None = None

    def open(self, count: CommitCount) -> bool:
        """Create or overwrite the file. Return False if the disk is too full, in which case nothing is counted."""
        self._incarnation = count.incarnation
        try:
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.pwrite(self._file, self._pack(count.commits), 0)
            os.fsync(self._file)
        except OSError as error:
            self.close()
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            return False
        sync_directory(self._path.parent)
        self._memory = mmap.mmap(self._file, _LAYOUT.size)
        return True

    def note(self, commits: int) -> None:
        """Store the count in shared memory, because a system call would release the GIL and delay the commit."""
        if self._memory is not None:
            self._memory[:] = self._pack(commits)

    def sync(self) -> None:
        if self._file is not None and self._memory is not None:
            os.pwrite(self._file, self._memory[:], 0)  # On some systems, fsync does not cover shared memory.
            os.fsync(self._file)

    def _pack(self, commits: int) -> bytes:
        return _LAYOUT.pack(self._incarnation.encode(), commits, directory_checksum(self._incarnation, commits))

    def close(self) -> None:
        """Close the file. Safe to call twice."""
        if self._memory is not None:
            self._memory.close()
            self._memory = None
        if self._file is not None:
            os.close(self._file)
            self._file = None
