"""A folder that keeps the newest backups. Only what was put there by this way, of the same cluster, is ever removed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.api.error_mapping import rfc3339
from kvstore.api.platforms import IS_POSIX
from kvstore.tools.backup import file_locks
from kvstore.tools.backup.chain import LENGTH_MAX, backups_among, chain_of
from kvstore.tools.backup.file import PARTIAL, SUFFIX, Backup, BackupError

PATTERN = f"kvstore-*Z{SUFFIX}"


def name_of(moment_ms: int) -> str:
    """Names sort by time."""
    return f"kvstore-{rfc3339(moment_ms).replace('-', '').replace(':', '')}{SUFFIX}"


@contextmanager
def alone_in(folder: Path) -> Iterator[None]:
    """Makes the folder, waits for who writes there, and clears away what one left who was killed. Raises OSError."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    if not IS_POSIX:  # Windows cannot lock a directory, so an unfinished file may belong to a running backup
        yield
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        file_locks.lock(descriptor)  # a network file system locks no folders
        for left in folder.glob(f".{PATTERN}.*{PARTIAL}"):
            left.unlink()
        yield
    finally:
        os.close(descriptor)


def can_build_on(folder: Path, keep: int) -> bool:
    """Whether its newest chain is sound, and may grow: one that never ends could never go. Raises OSError."""
    try:
        for link in (chain := chain_of([folder])):
            link.check(lambda _: None)
    except BackupError:
        return False
    return len(chain) < min(keep, LENGTH_MAX)


def rotate(folder: Path, newest: Backup, keep: int) -> list[Path]:
    """Removes all but so many, and those that any other in the folder builds on; what went. Raises OSError."""
    others = [one for one in backups_among(folder.iterdir()) if one.head != newest.head]
    own = [one for one in others if one.path.match(PATTERN) and one.head.cluster_id == newest.head.cluster_id]
    if not newest.head.base and not newest.tail.keys:  # a cluster that has lost all needs just those with keys
        own = list(filter(_is_empty, own))
    gone = []
    for old in own[::-1][keep - 1 :]:
        if all(one.head.base != old.head.name for one in (*others, newest)):
            old.path.unlink()
            others.remove(old)
            gone.append(old.path)
    return gone


def _is_empty(backup: Backup) -> bool:
    with suppress(BackupError):
        return not backup.head.base and not any(entry.is_user_value for entry in backup.entries())
    return False
