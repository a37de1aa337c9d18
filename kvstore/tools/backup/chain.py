"""Finds and reads backup chains. A chain is a full backup followed by incremental backups that each build on the last.

An incremental backup is made by comparing the new snapshot with the chain, key by key. Timestamps would not be enough,
because tombstones are purged after minutes and a write can take effect long after it was given its version.
"""

import heapq
import itertools
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from kvstore.cluster.model.policies import POLICIES_KEY, PolicyTable
from kvstore.cluster.model.snapshot_bodies import ENTRIES_MAX
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.runtime.workers import in_batches
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import FRAME_BYTES, PARTIAL_SUFFIX, SUFFIX, Backup, BackupError, entry_key, entry_size

LENGTH_MAX = 100
"""The most files in a chain of one full backup and its incremental backups.

The length is limited because all files of a chain are open at once.
"""

Block = list[SnapshotEntry]
"""Consecutive entries of a backup or a snapshot, in key order."""


def load_chain(paths: Sequence[Path], key: EncryptionKey | None = None) -> list[Backup]:
    """Return the newest of the named backups and all the earlier backups that it builds on, oldest first.

    A directory in `paths` stands for its newest backup. The base of an incremental backup is searched for among the
    named files, then in their directories, and finally at the path that the base had when the incremental backup was
    made. Either all files of a chain are encrypted with `key`, or there is no key and none is encrypted.

    Raises:
        KeyMismatch: The key does not match a file of the chain.
        BackupError: A base is missing, a file is corrupt, or the newest backup does not build on another named backup.
        OSError: A file cannot be read.
    """
    named = [_newest_in(path, key) if path.is_dir() else Backup(path, key) for path in paths]
    bases = {backup.header.base for backup in named}
    chain = [max(named, key=lambda backup: (backup.header.name not in bases, backup.header.moment_ms))]
    while chain[0].header.base and len(chain) < LENGTH_MAX:
        chain.insert(0, _find_base(chain[0], named, key))
    for backup in named:
        if backup.header not in [link.header for link in chain]:
            raise BackupError(f"Unrelated backups: {chain[-1].path} does not build on {backup.path}. Name only one")
    for link in reversed(chain):
        link.check_key()
    return chain


def _newest_in(directory: Path, key: EncryptionKey | None) -> Backup:
    found = find_backups(directory.iterdir(), key)
    for path in directory.glob(f"[!.]*{SUFFIX}"):
        if not found or _may_be_newer(path, found[-1].path):
            # This raises if the file is unreadable. An older backup must not silently be used in its place.
            Backup(path)
    if not found:
        raise BackupError(f"Not found: there is no backup in {directory}")
    return found[-1]


def _may_be_newer(path: Path, other: Path) -> bool:
    return path.name > other.name or path.stat().st_mtime > other.stat().st_mtime


def _find_base(backup: Backup, named: Sequence[Backup], key: EncryptionKey | None) -> Backup:
    recorded_path = Path(os.fsdecode(backup.header.base_file))
    nearby = (path for directory in {candidate.path.parent for candidate in named} for path in directory.iterdir())
    for paths in (
        [candidate.path for candidate in named],
        [backup.path.with_name(recorded_path.name)],
        nearby,
        [recorded_path],
    ):
        for candidate in find_backups(paths, key):
            if candidate.header.name == backup.header.base:
                return candidate
    raise BackupError(
        f"Base backup not found: {backup.path} holds only the changes since {recorded_path}, which is missing, "
        "corrupt or replaced by another backup. Put the base in the same directory, or name both files"
    )


def find_backups(paths: Iterable[Path], key: EncryptionKey | None = None) -> list[Backup]:
    """Return the files among `paths` that have a valid backup header, oldest first. Unfinished files are skipped.

    The result includes encrypted backups that `key` does not open, because headers are not encrypted.
    """
    found = []
    for path in paths:
        with suppress(BackupError, OSError):
            if path.suffix != PARTIAL_SUFFIX:
                found.append(Backup(path, key))
    return sorted(found, key=lambda backup: backup.header.moment_ms)


def chain_entries(chain: Sequence[Backup]) -> Iterator[SnapshotEntry]:
    """Merge a full backup with its incremental backups, and yield the resulting key-value entries in key order.

    Raises BackupError or OSError if a file is corrupt or cannot be read.
    """
    previous_key = None
    # The merge is stable, so the first entry of each key comes from the newest backup that has the key.
    for entry in heapq.merge(*(backup.entries() for backup in reversed(chain)), key=entry_key):
        if entry.key != previous_key and not entry.is_empty:
            yield entry
        previous_key = entry.key


def in_blocks(entries: Iterable[SnapshotEntry]) -> Iterator[Block]:
    """Group entries into blocks that each fit into one request of a restore."""
    return in_batches(entries, entry_size, FRAME_BYTES, ENTRIES_MAX)


async def differences(before: Iterator[SnapshotEntry], now: AsyncIterator[Block]) -> AsyncIterator[Block]:
    """Yield the key-value entries that an incremental backup needs in order to turn `before` into `now`.

    Both inputs and the output are in key order. A deleted key is yielded as an entry without a value.
    """
    old = next(before, None)
    async for block in now:
        changes = []
        for entry in block:
            while old and old.key < entry.key:
                changes.append(SnapshotEntry(old.key))
                old = next(before, None)
                if len(changes) >= ENTRIES_MAX:  # A long run of deleted keys must not fill the memory.
                    yield changes
                    changes = []
            if entry != old:
                changes.append(entry)
            if old and old.key == entry.key:
                old = next(before, None)
        yield changes
    remaining = itertools.chain([old], before) if old else ()
    for deletions in in_blocks(SnapshotEntry(entry.key) for entry in remaining):
        yield deletions


def chain_policies(chain: Sequence[Backup]) -> PolicyTable | None:
    """Return the policies in a full backup and its incremental backups, or None if they have no table of policies."""
    entry = next((entry for entry in chain_entries(chain) if entry.key >= POLICIES_KEY), None)
    return PolicyTable.decode(entry.value) if entry and entry.key == POLICIES_KEY else None
