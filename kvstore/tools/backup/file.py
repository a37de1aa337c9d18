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

from msgspec import DecodeError, Struct, msgpack

from kvstore.api.platforms import IS_POSIX
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.storage.fsync import sync_parent_directories
from kvstore.tools.backup import file_locks

KIND = b"kvstore backup "
MAGIC = KIND + b"1\n"
SUFFIX = ".kvbackup"
PARTIAL = ".partial"
FRAME_BYTES = 1 << 20
FRAME_BYTES_MAX = 64 << 20
ENTRY_BYTES = 64
"""A frame ends with the entry that makes it larger than the first; each counts for the last beside key and value."""
_LOCKS = state.lock_key("")

OnProgress = Callable[[float], None]
"""Is told the share that is done, 0 to 1."""


class BackupError(Exception):
    """Files can't be used as they were named; says why, and what to do."""


class Damaged(BackupError):
    """A file is not as it was written, or no backup at all."""


class Head(Struct, frozen=True, tag="head"):
    """Which backup it is."""

    name: str
    """Drawn by chance."""
    moment_ms: int
    """Unix time at which the data was like this."""
    cluster_id: str = ""
    base: str = ""
    base_file: bytes = b""
    """Name and path of the backup to which it holds only the differences."""


class Tail(Struct, tag="tail"):
    """What is in it."""

    keys: int = 0
    deleted: int = 0
    version: int = 0
    fence: int = 0
    value_bytes: int = 0
    """These three are the highest."""
    lacks: tuple[str, ...] = ()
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


Frame = Head | list[SnapshotEntry] | Tail
_decode = msgpack.Decoder(Frame).decode


def size_of(entry: SnapshotEntry) -> int:
    """About how many bytes it takes."""
    return ENTRY_BYTES + len(entry.key) + len(entry.value or b"") + sum(map(len, entry.fences or ()))


def all_but(prefix: str) -> tuple[str, ...]:
    """Tail.lacks of one that is limited to a prefix."""
    return (f"all but the keys that begin with {prefix!r}",) if prefix else ()


def is_backup(path: Path) -> bool:
    """Whether there is a file that begins like one. Raises OSError."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(KIND)) == KIND


def _partial_for(path: Path) -> tuple[int, str]:
    """A new file beside it, locked while it is open. Clears away those of writers that were killed."""
    prefix = f".{path.name:.50}."
    for left in path.parent.glob(f"{glob.escape(prefix)}*{PARTIAL}"):
        with suppress(OSError):
            if is_backup(left):  # an empty one may be about to be locked
                with left.open("rb") as file:
                    if file_locks.is_abandoned(file.fileno()):
                        left.unlink()
    descriptor, name = mkstemp(PARTIAL, prefix, path.parent)
    file_locks.lock(descriptor)  # where there are no locks, nothing is cleared away
    return descriptor, name


class Writer:
    """A context manager. The file gets its name in finish(), or never; only its owner may read it. Raises OSError."""

    def __init__(self, path: Path, head: Head) -> None:
        """Raises BackupError where something else than a backup would be replaced."""
        if path.exists() and not is_backup(path) and (not path.is_file() or path.stat().st_size):
            raise BackupError(f"{path} is there already and is no backup; it was left alone: take another name")
        self._path = path.resolve()
        descriptor, name = _partial_for(self._path)
        self._partial = Path(name)
        self._file = os.fdopen(descriptor, "wb")
        self._digest = sha256()
        self._bytes = 0
        self.tail = Tail()
        self._entries: list[SnapshotEntry] = []
        self._file.write(MAGIC)
        self._write(head)
        self._file.flush()  # an empty one would never be cleared away

    def __enter__(self) -> Writer:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._file.close()
        self._partial.unlink(missing_ok=True)

    def add(self, entry: SnapshotEntry) -> None:
        """Its key comes behind all others, in byte order."""
        self._entries.append(entry)
        self.tail.count(entry)
        self._bytes += size_of(entry)
        if self._bytes > FRAME_BYTES:
            self._write(self._entries)
            self._entries = []
            self._bytes = 0

    def finish(self, on_checked: OnProgress = lambda share: None) -> Backup:
        """Makes it durable, and reads it back first. Raises Damaged."""
        self._write(self._entries)
        self._write(self.tail)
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
        head, _ = next(self._frames(), (None, 0))
        if not isinstance(head, Head):
            raise self._damaged("it is cut short")
        self.head = head
        self.tail = Tail()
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
            if isinstance(frame, Tail):
                if end < self.size:
                    raise self._damaged(f"something follows its end, at byte {end:,}")
                self.tail = frame
                return
            if isinstance(frame, Head) and frame != self.head:
                raise BackupError(f"{self.path} was replaced while it was read; try again")
            for entry in frame if isinstance(frame, list) else ():
                if entry.key <= last:
                    raise self._damaged("its keys are out of order")
                last = entry.key
                yield entry
        raise self._damaged("it is cut short")

    def _frames(self) -> Iterator[tuple[Frame, int]]:
        if not is_backup(self.path):
            raise Damaged(
                f"{self.path} is no backup of kvstore, or its beginning is damaged; unpack one that is packed"
            )
        digest = sha256()
        with self.path.open("rb") as file:
            if file.read(len(MAGIC)) != MAGIC:
                raise Damaged(f"{self.path} is damaged, was copied as text, or needs a newer version of kvstore")
            while (begin := file.tell()) < self.size:
                length = file.read(4)
                content = file.read(min(int.from_bytes(length), FRAME_BYTES_MAX))
                digest.update(length + content)
                if len(told := file.read(digest.digest_size)) < digest.digest_size:
                    return
                if told != digest.digest():
                    raise self._damaged(f"bytes {begin:,} to {file.tell():,} don't match their checksum")
                try:
                    yield _decode(zlib.decompressobj().decompress(content, FRAME_BYTES_MAX)), file.tell()
                except (zlib.error, DecodeError) as error:
                    raise self._damaged(f"at byte {begin:,}: {error}") from None

    def _damaged(self, how: str) -> Damaged:
        return Damaged(f"{self.path} is damaged: {how}. It can't be restored; take another copy, or another backup")
