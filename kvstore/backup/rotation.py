"""A folder that keeps the newest backups. Only what was put there by this way, of the same cluster, is ever removed."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.backup.chain import backups_among
from kvstore.backup.file import PARTIAL, Backup
from kvstore.told import rfc3339

PATTERN = "kvstore-*Z.kvbackup"


def name_of(moment_ms: int) -> str:
    """Names sort by time."""
    return f"kvstore-{rfc3339(moment_ms).replace('-', '').replace(':', '')}.kvbackup"


@contextmanager
def alone_in(folder: Path) -> Iterator[None]:
    """Makes the folder, waits for who writes there, and clears away what one left who was killed. Raises OSError."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # a network file system locks no folders
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        for left in folder.glob(f".{PATTERN}.*{PARTIAL}"):
            left.unlink()
        yield
    finally:
        os.close(descriptor)


def rotate(folder: Path, newest: Backup, keep: int) -> list[Path]:
    """Removes all but so many, and those that any other in the folder builds on; what went. Raises OSError."""
    others = [one for one in backups_among(folder.iterdir()) if one.head != newest.head]
    own = [one for one in others if one.path.match(PATTERN) and one.head.cluster_id == newest.head.cluster_id]
    gone = []
    for old in own[::-1][keep - 1 :]:
        if all(one.head.base != old.head.name for one in (*others, newest)):
            old.path.unlink()
            others.remove(old)
            gone.append(old.path)
    return gone
