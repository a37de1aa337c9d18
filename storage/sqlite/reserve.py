"""Reserve: room on the disk that is this folder's own, whoever else fills it. A file of zeros beside the database.

On a full disk even a deletion needs some: for the log, and for the pages by which the database has grown in the log
and not yet in its file. So as much as that is kept here, and given up a piece at a time to what finds no room. What
the log was given it writes over again and again, once it is copied; so a piece or two last.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

PIECE_BYTES = 256 * 1024
BYTES_MIN = 1024 * 1024
DISK_SHARE_DIVISOR = 32
"""Of a small disk it takes one part in so many at most."""


class DiskReserve:
    """One folder's. Lives in the writer's thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: int | None = None
        self._size = 0

    def open(self) -> None:
        """Takes over what the last process left. Raises OSError."""
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._size = os.fstat(self._file).st_size

    def refill(self, pending_growth: int = 0) -> bool:
        """Holds what the database's file has still to grow by, and never nothing; whether there was room for it."""
        if self._file is None:
            return False
        disk = os.fstatvfs(self._file)
        wanted = max(pending_growth, min(BYTES_MIN, disk.f_blocks * disk.f_frsize // DISK_SHARE_DIVISOR))
        if self._size > wanted:
            os.ftruncate(self._file, wanted)
            self._size = wanted
        with contextlib.suppress(OSError):
            while self._size < wanted:
                zeros = bytes(min(PIECE_BYTES, wanted - self._size))
                self._size += os.pwrite(self._file, zeros, self._size)
        return self._size >= wanted

    def release(self, count: int = PIECE_BYTES) -> bool:
        """Gives so much to whoever is quickest; whether there was anything left."""
        if self._file is None or not self._size:
            return False
        self._size = max(0, self._size - count)
        os.ftruncate(self._file, self._size)
        return True

    def close(self) -> None:
        """Leaves it to the next process. Idempotent."""
        if self._file is not None:
            os.close(self._file)
            self._file = None
