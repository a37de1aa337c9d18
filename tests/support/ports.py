"""Reserves blocks of free ports, so that concurrent test runs on one machine never use the same port.

A killed node must find its ports free when it restarts, perhaps minutes later, so an ephemeral port from the kernel is
not enough. The blocks lie below the kernel's ephemeral range. Each block is reserved by a lock on a small file, which
the kernel releases when the process exits.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
from pathlib import Path
from typing import IO

from kvstore.tools.local.cluster import is_free

BLOCK = 200
"""The number of ports in a block. HTTP ports begin at the start of the block, and peer ports in its middle."""
# The kernel's ephemeral ports start at 32768.
FIRST = 14_000
END = 32_000


class PortBlock:
    """A block of ports that starts at `base`, and is reserved until release() is called."""

    def __init__(self) -> None:
        self._lock, self.base = _claim()

    def release(self) -> None:
        """Make the block available to other tests."""
        self._lock.close()


def _claim() -> tuple[IO[bytes], int]:
    directory = Path(tempfile.gettempdir()) / f"kvstore-test-ports-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    for base in range(FIRST, END, BLOCK):
        lock = (directory / str(base)).open("wb")
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.close()
            continue
        if all(is_free("127.0.0.1", port) for first in (base, base + BLOCK // 2) for port in range(first, first + 8)):
            return lock, base
        lock.close()
    raise RuntimeError("no block of ports is free")
