"""Backups that build on each other: a whole one, then those with what has changed.

What has changed is found by comparing, key by key. Times would not do: a deletion is forgotten after minutes, and a
write may take effect long after its version was given.
"""

from __future__ import annotations

import heapq
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.tools.backup.file import PARTIAL_SUFFIX, SUFFIX, Backup, BackupError

LENGTH_MAX = 100
"""All files of a chain are read side by side."""
_KEY = attrgetter("key")


def load_chain(paths: Sequence[Path]) -> list[Backup]:
    """The newest of these and all that it builds on, the whole one first. A folder stands for its newest backup.

    Bases are looked for among these, beside them, and where they once were. Raises BackupError, OSError.
    """
    named = [_newest_in(path) if path.is_dir() else Backup(path) for path in paths]
    bases = {backup.header.base for backup in named}
    chain = [max(named, key=lambda backup: (backup.header.name not in bases, backup.header.moment_ms))]
    while chain[0].header.base and len(chain) < LENGTH_MAX:
        chain.insert(0, _find_base(chain[0], named))
    for backup in named:
        if backup.header not in [link.header for link in chain]:
            raise BackupError(f"{chain[-1].path} does not build on {backup.path}; name only one of them")
    return chain


def _newest_in(directory: Path) -> Backup:
    found = find_backups(directory.iterdir())
    for path in directory.glob(f"[!.]*{SUFFIX}"):
        if not found or _may_be_newer(path, found[-1].path):
            Backup(path)  # raises for one that can't be read: an older one must not take its place unnoticed
    if not found:
        raise BackupError(f"there is no backup in {directory}")
    return found[-1]


def _may_be_newer(path: Path, other: Path) -> bool:
    return path.name > other.name or path.stat().st_mtime > other.stat().st_mtime


def _find_base(backup: Backup, named: Sequence[Backup]) -> Backup:
    recorded_path = Path(os.fsdecode(backup.header.base_file))
    nearby = (path for directory in {candidate.path.parent for candidate in named} for path in directory.iterdir())
    for paths in (
        [candidate.path for candidate in named],
        [backup.path.with_name(recorded_path.name)],
        nearby,
        [recorded_path],
    ):
        for candidate in find_backups(paths):
            if candidate.header.name == backup.header.base:
                return candidate
    raise BackupError(
        f"Base backup not found: {backup.path} holds only the changes since {recorded_path}, which is missing, "
        "corrupt or replaced by another backup. Put the base in the same directory, or name both files"
    )


def find_backups(paths: Iterable[Path]) -> list[Backup]:
    """Those that begin as one, the oldest first."""
    found = []
    for path in paths:
        with suppress(BackupError, OSError):
            if path.suffix != PARTIAL_SUFFIX:
                found.append(Backup(path))
    return sorted(found, key=lambda backup: backup.header.moment_ms)


def chain_entries(chain: Sequence[Backup]) -> Iterator[SnapshotEntry]:
    """All that was there at the moment of its last, in the order of keys. Raises BackupError, OSError."""
    for _, versions in groupby(heapq.merge(*(backup.entries() for backup in reversed(chain)), key=_KEY), _KEY):
        if not (newest := next(versions)).is_empty:
            yield newest


async def differences(
    before: Iterator[SnapshotEntry], now: AsyncIterator[SnapshotEntry]
) -> AsyncIterator[SnapshotEntry]:
    """What makes the second of the first; all are in the order of keys."""
    old = next(before, None)
    async for entry in now:
        is_same = False
        while old is not None and old.key <= entry.key:
            if old.key < entry.key:
                yield SnapshotEntry(old.key)
            is_same = old == entry
            old = next(before, None)
        if not is_same:
            yield entry
    while old is not None:
        yield SnapshotEntry(old.key)
        old = next(before, None)
