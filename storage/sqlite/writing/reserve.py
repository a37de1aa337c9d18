"""A file of zeros in the data directory that reserves disk space for the time when the disk is full.

Even a deletion needs free space: for the write-ahead log, and for new database pages that so far exist only in the log.
The reserve holds that much space and releases it piece by piece to transactions that fail on a full disk. SQLite reuses
the log file after each checkpoint, so one or two pieces are usually enough.
"""

import os
from pathlib import Path

from kvstore.storage.disk_usage import RESERVE_FILE_BYTES
from kvstore.storage.io_errors import optional_write

PIECE_BYTES = 256 * 1024
"""How much of the reserved disk space is released at a time when the disk is full."""
DISK_SHARE_DIVISOR = 32
"""On a small disk, the minimum reserved disk space is capped at the disk's size divided by this number."""


class DiskReserve:
    """Manages the file that reserves disk space for one data directory. It is used only from the writer thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: int | None = None
        self._size = 0

    def open(self) -> None:
        """Open the file that reserves disk space, or create an empty one. Raises OSError."""
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._size = os.fstat(self._file).st_size

    def refill(self, pending_growth: int = 0) -> bool:
        """Resize the file that reserves disk space to `pending_growth` bytes or to its minimum size, whichever is
        larger.

        `pending_growth` is how much the database file will grow at the next checkpoint. Return False if the disk has
        too little space.
        """
        if self._file is None:
            return False
        disk = os.fstatvfs(self._file)
        wanted = max(pending_growth, min(RESERVE_FILE_BYTES, disk.f_blocks * disk.f_frsize // DISK_SHARE_DIVISOR))
        if self._size > wanted:
            os.ftruncate(self._file, wanted)
            self._size = wanted
        with optional_write(self._path):
            while self._size < wanted:
                zeros = bytes(min(PIECE_BYTES, wanted - self._size))
                self._size += os.pwrite(self._file, zeros, self._size)
        return self._size >= wanted

    def release(self, count: int = PIECE_BYTES) -> bool:
        """Release `count` bytes of the reserved disk space, which any process may then use. Return False if none was
        left.
        """
        if self._file is None or not self._size:
            return False
        self._size = max(0, self._size - count)
        os.ftruncate(self._file, self._size)
        return True

    def close(self) -> None:
        """Close the file that reserves disk space, and leave it on disk for the next start. Safe to call twice."""
        if self._file is not None:
            os.close(self._file)
            self._file = None
