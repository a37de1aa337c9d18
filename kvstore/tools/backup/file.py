"""One backup on disk.

    file    MAGIC, then frames: a Head, lists of entries in the order of their keys, a Tail
    frame   its length (4 bytes, big-endian), MessagePack in zlib, the SHA-256 of all lengths and contents so far

So nothing is used before it is checked, and no frame can be lost or moved unnoticed.
"""

from __future__ import annotations

import glob
import os
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import mkstemp

from msgspec import DecodeError, Struct, field, msgpack

from kvstore.api.platforms import IS_POSIX
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.storage.fsync import sync_parent_directories
from kvstore.tools.backup import file_locks

MAGIC_PREFIX = b"kvstore backup "
MAGIC = MAGIC_PREFIX + b"1\n"
SUFFIX = ".kvbackup"
PARTIAL_SUFFIX = ".partial"
FRAME_BYTES = 1 << 20
FRAME_BYTES_MAX = 64 << 20
ENTRY_BYTES = 64
"""A frame ends with the entry that makes it larger than the first; each counts for the last beside key and value."""
_LOCKS = state.lock_key("")

OnProgress = Callable[[float], None]
"""Is told the share that is done, 0 to 1."""


class BackupError(Exception):
    """Files can't be used as they were named; says why, and what to do."""


class CorruptBackup(BackupError):
    """A file is not as it was written, or no backup at all."""


class BackupHeader(Struct, frozen=True, tag="head"):
    """Which backup it is."""

    name: str
    """Drawn by chance."""
    moment_ms: int
    """Unix time at which the data was like this."""
    cluster_id: str = ""
    base: str = ""
    base_file: bytes = b""
    """Name and path of the backup to which it holds only the differences."""


class BackupTrailer(Struct, tag="tail"):
    """What is in it."""

    keys: int = 0
    deleted: int = 0
    version: int = 0
    fence: int = 0
    value_bytes: int = 0
    """These three are the highest."""
    omitted: tuple[str, ...] = field(default=(), name="lacks")
    """What was left out, in words."""

    def count(self, entry: SnapshotEntry) -> None:
        """One more."""
        self.version = max(self.version, entry.version)
        if entry.fences:
            self.fence = max(self.fence, *entry.fences.values())
        if entry.is_user_value:
            self.keys += 1
            self.value_bytes = max(self.value_bytes, len(entry.value or b""))
        elif entry.key.startswith(_LOCKS):
            self.fence = max(self.fence, state.decode(entry.value).fence)
        elif entry.key == RESTORE_KEY:
            self.fence = max(self.fence, RestoreMarker.decode(entry.value).fence)
        else:
            self.deleted += entry.value is None


Frame = BackupHeader | list[SnapshotEntry] | BackupTrailer
_decode = msgpack.Decoder(Frame).decode


def entry_size(entry: SnapshotEntry) -> int:
    """About how many bytes it takes."""
    return ENTRY_BYTES + len(entry.key) + len(entry.value or b"") + sum(map(len, entry.fences or ()))


def omitted_by_prefix(prefix: str) -> tuple[str, ...]:
    """Tail.lacks of one that is limited to a prefix."""
    return (f"all but the keys that begin with {prefix!r}",) if prefix else ()


def is_backup(path: Path) -> bool:
    """Whether there is a file that begins like one. Raises OSError."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(MAGIC_PREFIX)) == MAGIC_PREFIX


def _create_partial_file(path: Path) -> tuple[int, str]:
    """A new file beside it, locked while it is open. Clears away those of writers that were killed."""
    prefix = f".{path.name:.50}."
    for leftover in path.parent.glob(f"{glob.escape(prefix)}*{PARTIAL_SUFFIX}"):
        with suppress(OSError):
            if is_backup(leftover):  # an empty one may be about to be locked
                with leftover.open("rb") as file:
                    if file_locks.is_abandoned(file.fileno()):
                        leftover.unlink()
    descriptor, name = mkstemp(PARTIAL_SUFFIX, prefix, path.parent)
    file_locks.lock(descriptor)  # where there are no locks, nothing is cleared away
    return descriptor, name


class BackupWriter:
    """A context manager. The file gets its name in finish(), or never; only its owner may read it. Raises OSError."""

    def __init__(self, path: Path, header: BackupHeader) -> None:
        """Raises BackupError where something else than a backup would be replaced."""
        if path.exists() and not is_backup(path) and (not path.is_file() or path.stat().st_size):
            raise BackupError(f"{path} is there already and is no backup; it was left alone: take another name")
        self._path = path.resolve()
        descriptor, name = _create_partial_file(self._path)
        self._partial = Path(name)
        self._file = os.fdopen(descriptor, "wb")
        self._digest = sha256()
        self._bytes = 0
        self.trailer = BackupTrailer()
        self._entries: list[SnapshotEntry] = []
        self._file.write(MAGIC)
        self._write(header)
        self._file.flush()  # an empty one would never be cleared away

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._file.close()
        self._partial.unlink(missing_ok=True)

    def add(self, entry: SnapshotEntry) -> None:
        """Its key comes behind all others, in byte order."""
        self._entries.append(entry)
        self.trailer.count(entry)
        self._bytes += entry_size(entry)
        if self._bytes > FRAME_BYTES:
            self._write(self._entries)
            self._entries = []
            self._bytes = 0

    def finish(self, on_checked: OnProgress = lambda share: None) -> Backup:
        """Makes it durable, and reads it back first. Raises Damaged."""
        self._write(self._entries)
        self._write(self.trailer)
        self._file.flush()
        os.fsync(self._file.fileno())
        if not IS_POSIX:  # Windows cannot rename an open file; elsewhere it stays open to keep its lock
            self._file.close()
        backup = Backup(self._partial)
        backup.check(on_checked)
        backup.path = self._partial.replace(self._path)
        sync_parent_directories(self._path)
        return backup

    def _write(self, frame: Frame) -> None:
        content = zlib.compress(msgpack.encode(frame), 1)
        framed = len(content).to_bytes(4) + content
        self._digest.update(framed)
        self._file.write(framed + self._digest.digest())


class Backup:
    """One that is read. All of it raises OSError and Damaged."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size = path.stat().st_size
        header, _ = next(self._frames(), (None, 0))
        if not isinstance(header, BackupHeader):
            raise self._corrupt("it is cut short")
        self.header = header
        self.trailer = BackupTrailer()
        """The second is known once all entries were read."""

    def check(self, on_progress: OnProgress) -> None:
        """Reads all of it."""
        for _ in self.entries(on_progress):
            pass

    def entries(self, on_progress: OnProgress = lambda share: None) -> Iterator[SnapshotEntry]:
        """In the order of their keys."""
        last = b""
        for frame, end in self._frames():
            on_progress(end / self.size)
            if isinstance(frame, BackupTrailer):
                if end < self.size:
                    raise self._corrupt(f"something follows its end, at byte {end:,}")
                self.trailer = frame
                return
            if isinstance(frame, BackupHeader) and frame != self.header:
                raise BackupError(f"{self.path} was replaced while it was read; try again")
            for entry in frame if isinstance(frame, list) else ():
                if entry.key <= last:
                    raise self._corrupt("its keys are out of order")
                last = entry.key
                yield entry
        raise self._corrupt("it is cut short")

    def _frames(self) -> Iterator[tuple[Frame, int]]:
        if not is_backup(self.path):
            raise CorruptBackup(
                f"{self.path} is no backup of kvstore, or its beginning is damaged; unpack one that is packed"
            )
        digest = sha256()
        with self.path.open("rb") as file:
            if file.read(len(MAGIC)) != MAGIC:
                raise CorruptBackup(f"{self.path} is damaged, was copied as text, or needs a newer version of kvstore")
            while (begin := file.tell()) < self.size:
                length = file.read(4)
                content = file.read(min(int.from_bytes(length), FRAME_BYTES_MAX))
                digest.update(length + content)
                if len(checksum := file.read(digest.digest_size)) < digest.digest_size:
                    return
                if checksum != digest.digest():
                    raise self._corrupt(f"bytes {begin:,} to {file.tell():,} don't match their checksum")
                try:
                    yield _decode(zlib.decompressobj().decompress(content, FRAME_BYTES_MAX)), file.tell()
                except (zlib.error, DecodeError) as error:
                    raise self._corrupt(f"at byte {begin:,}: {error}") from None

    def _corrupt(self, reason: str) -> CorruptBackup:
        return CorruptBackup(
            f"{self.path} is damaged: {reason}. It can't be restored; take another copy, or another backup"
        )
