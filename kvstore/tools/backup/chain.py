"""Finds and reads backup chains. A chain is a full backup followed by incremental backups that each build on the last.

An incremental backup is made by comparing the new snapshot with the chain, key by key. Timestamps would not be enough,
because tombstones are purged after minutes and a write can take effect long after it was given its version.
"""

from __future__ import annotations

import itertools
import os
from bisect import bisect_right
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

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
    """Iterate over the entries of chain_blocks() one by one."""
    return itertools.chain.from_iterable(chain_blocks(chain))


def in_blocks(entries: Iterable[SnapshotEntry]) -> Iterator[Block]:
    """Group entries into blocks that each fit into one request of a restore."""
    return in_batches(entries, entry_size, FRAME_BYTES, ENTRIES_MAX)


def chain_blocks(chain: Sequence[Backup]) -> Iterator[Block]:
    """Merge a full backup with its incremental backups, and yield the resulting key-value entries in key order.

    No block is empty. Raises BackupError or OSError if a file is corrupt or cannot be read.
    """
    readers = [_BlockReader(backup.blocks()) for backup in chain]
    while readers := [reader for reader in readers if reader.has_more()]:
        last = min(reader.block[-1].key for reader in readers)
        merged, *newer = filter(None, [_take_through(reader.block, last) for reader in readers])
        if newer:
            newest = {entry.key: entry for block in (merged, *newer) for entry in block}
            merged = sorted(newest.values(), key=entry_key)
        if present := [entry for entry in merged if entry.value is not None or not entry.is_empty]:
            yield present


async def differences(before: Iterator[Block], now: AsyncIterator[Block]) -> AsyncIterator[Block]:
    """Yield the key-value entries that an incremental backup needs in order to turn `before` into `now`.

    Both inputs and the output are in key order, and the blocks of the inputs are consumed. A deleted key is yielded as
    an entry without a value.
    """
    old = _BlockReader(before)
    async for block in now:
        while block and old.has_more():
            last = min(old.block[-1].key, block[-1].key)
            yield _changes(_take_through(old.block, last), _take_through(block, last))
        yield block
    while old.has_more():
        yield _changes(_take_through(old.block, old.block[-1].key), [])


def _changes(before: Block, now: Block) -> Block:
    """Return the entries that turn `before` into `now`. Both blocks cover the same range of keys."""
    if before == now:
        return []
    unmatched = {entry.key: entry for entry in before}
    changed = [entry for entry in now if unmatched.pop(entry.key, None) != entry]
    return sorted([*changed, *map(SnapshotEntry, unmatched)], key=entry_key)


def _take_through(block: Block, last: bytes) -> Block:
    """Remove the entries up to and including the key `last` from the block, and return them."""
    end = bisect_right(block, last, key=entry_key)
    taken = block[:end]
    del block[:end]
    return taken


class _BlockReader:
    """Holds the unused entries of the current block of an iterator."""

    def __init__(self, blocks: Iterator[Block]) -> None:
        self._blocks = filter(None, blocks)
        self.block: Block = []

    def has_more(self) -> bool:
        """Read the next block if the current one is used up. Return False if there are no more entries."""
        self.block = self.block or next(self._blocks, [])
        return bool(self.block)
