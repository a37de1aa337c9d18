"""Reserves blocks of free ports, so that concurrent test runs on one machine never use the same port.

A killed node must find its ports free when it restarts, perhaps minutes later, so an ephemeral port from the kernel is
not enough. The blocks lie below the kernel's ephemeral range. Each block is reserved by a lock on a small file, which
the kernel releases when the process exits.
"""

import fcntl
import os
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO

from kvstore.tools.local.cluster import is_free

BLOCK = 200
"""The number of ports in a block. HTTP ports begin at the start of the block, and peer ports in its middle."""
# The kernel's ephemeral ports start at 32768.
FIRST = 14_000
END = 32_000
FIXED_BLOCKS = (14_800, 17_800, 24_800, 25_800)
"""The blocks with the peer ports that are stored in the data directories of tests/contracts/released."""


class PortBlock:
    """A block of ports that starts at `base`, and is reserved until release() is called."""

    def __init__(self) -> None:
        self._lock, self.base = _claim()

    def release(self) -> None:
        """Make the block available to other tests."""
        self._lock.close()


@contextmanager
def fixed_ports(ports: Collection[int]) -> Iterator[None]:
    """Reserve ports from FIXED_BLOCKS for the duration of the `with` block. Wait while another test has them."""
    with ExitStack() as locks:
        for port in sorted(ports):
            assert port - port % BLOCK in FIXED_BLOCKS
            fcntl.flock(locks.enter_context(_lock_file(port)), fcntl.LOCK_EX)
        while not all(is_free("127.0.0.1", port) for port in ports):  # The nodes of a killed run may still be exiting.
            time.sleep(0.1)
        yield


def _lock_file(port: int) -> IO[bytes]:
    directory = Path(tempfile.gettempdir()) / f"kvstore-test-ports-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    return (directory / str(port)).open("wb")


def _claim() -> tuple[IO[bytes], int]:
    for base in range(FIRST, END, BLOCK):
        if base in FIXED_BLOCKS:
            continue
        lock = _lock_file(base)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.close()
            continue
        if all(is_free("127.0.0.1", port) for first in (base, base + BLOCK // 2) for port in range(first, first + 8)):
            return lock, base
        lock.close()
    raise RuntimeError("no block of ports is free")
