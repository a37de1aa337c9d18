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
from kvstore.tools.backup.file import PARTIAL, SUFFIX, Backup, BackupError

LENGTH_MAX = 100
"""All files of a chain are read side by side."""
_KEY = attrgetter("key")


def chain_of(paths: Sequence[Path]) -> list[Backup]:
    """The newest of these and all that it builds on, the whole one first. A folder stands for its newest backup.

    Bases are looked for among these, beside them, and where they once were. Raises BackupError, OSError.
    """
    named = [_newest_in(path) if path.is_dir() else Backup(path) for path in paths]
    bases = {one.head.base for one in named}
    chain = [max(named, key=lambda one: (one.head.name not in bases, one.head.moment_ms))]
    while chain[0].head.base and len(chain) < LENGTH_MAX:
        chain.insert(0, _base_of(chain[0], named))
    for one in named:
        if one.head not in [link.head for link in chain]:
            raise BackupError(f"{chain[-1].path} does not build on {one.path}; name only one of them")
    return chain


def _newest_in(folder: Path) -> Backup:
    found = backups_among(folder.iterdir())
    for path in folder.glob(f"[!.]*{SUFFIX}"):
        if not found or _may_be_newer(path, found[-1].path):
            Backup(path)  # raises for one that can't be read: an older one must not take its place unnoticed
    if not found:
        raise BackupError(f"there is no backup in {folder}")
    return found[-1]


def _may_be_newer(path: Path, other: Path) -> bool:
    return path.name > other.name or path.stat().st_mtime > other.stat().st_mtime


def _base_of(backup: Backup, named: Sequence[Backup]) -> Backup:
    once = Path(os.fsdecode(backup.head.base_file))
    nearby = (path for folder in {one.path.parent for one in named} for path in folder.iterdir())
    for paths in ([one.path for one in named], [backup.path.with_name(once.name)], nearby, [once]):
        for one in backups_among(paths):
            if one.head.name == backup.head.base:
                return one
    raise BackupError(
        f"{backup.path} holds only what changed since {once}, which is missing, damaged or replaced by another backup; "
        "put it beside this one, or name both"
    )


def backups_among(paths: Iterable[Path]) -> list[Backup]:
    """Those that begin as one, the oldest first."""
    found = []
    for path in paths:
        with suppress(BackupError, OSError):
            if path.suffix != PARTIAL:
                found.append(Backup(path))
    return sorted(found, key=lambda one: one.head.moment_ms)


def entries_of(chain: Sequence[Backup]) -> Iterator[SnapshotEntry]:
    """All that was there at the moment of its last, in the order of keys. Raises BackupError, OSError."""
    for _, same in groupby(heapq.merge(*(one.entries() for one in reversed(chain)), key=_KEY), _KEY):
        if not (newest := next(same)).is_empty:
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
