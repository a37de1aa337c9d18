"""A folder that keeps the newest backups. Only what was put there by this way, of the same cluster, is ever removed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.api.error_mapping import rfc3339
from kvstore.api.platforms import IS_POSIX
from kvstore.tools.backup import file_locks
from kvstore.tools.backup.chain import LENGTH_MAX, find_backups, load_chain
from kvstore.tools.backup.file import PARTIAL_SUFFIX, SUFFIX, Backup, BackupError

PATTERN = f"kvstore-*Z{SUFFIX}"


def file_name(moment_ms: int) -> str:
    """Names sort by time."""
    return f"kvstore-{rfc3339(moment_ms).replace('-', '').replace(':', '')}{SUFFIX}"


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Makes the folder, waits for who writes there, and clears away what one left who was killed. Raises OSError."""
    directory.mkdir(0o700, parents=True, exist_ok=True)
    if not IS_POSIX:  # Windows cannot lock a directory, so an unfinished file may belong to a running backup
        yield
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        file_locks.lock(descriptor)  # a network file system locks no folders
        for leftover in directory.glob(f".{PATTERN}.*{PARTIAL_SUFFIX}"):
            leftover.unlink()
        yield
    finally:
        os.close(descriptor)


def can_build_on(directory: Path, keep: int) -> bool:
    """Whether its newest chain is sound, and may grow: one that never ends could never go. Raises OSError."""
    try:
        for link in (chain := load_chain([directory])):
            link.check(lambda _: None)
    except BackupError:
        return False
    return len(chain) < min(keep, LENGTH_MAX)


def rotate(directory: Path, newest: Backup, keep: int) -> list[Path]:
    """Removes all but so many, and those that any other in the folder builds on; what went. Raises OSError."""
    others = [backup for backup in find_backups(directory.iterdir()) if backup.header != newest.header]
    own = [
        backup
        for backup in others
        if backup.path.match(PATTERN) and backup.header.cluster_id == newest.header.cluster_id
    ]
    if not newest.header.base and not newest.trailer.keys:  # a cluster that has lost all needs just those with keys
        own = list(filter(_is_empty, own))
    removed = []
    for old in own[::-1][keep - 1 :]:
        if all(backup.header.base != old.header.name for backup in (*others, newest)):
            old.path.unlink()
            others.remove(old)
            removed.append(old.path)
    return removed


def _is_empty(backup: Backup) -> bool:
    with suppress(BackupError):
        return not backup.header.base and not any(entry.is_user_value for entry in backup.entries())
    return False
