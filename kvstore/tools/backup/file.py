"""Reads and writes a single backup file. The format is released, so it must stay compatible.

    file    MAGIC, then frames: a BackupHeader, lists of entries in key order, and a BackupTrailer
    frame   the length (4 bytes, big-endian), zlib-compressed MessagePack, and the SHA-256 of all
            frame lengths and contents so far

Each frame is verified before it is used. The checksum is cumulative, so it also detects a missing or reordered frame.

An encrypted backup starts with ENCRYPTED_MAGIC. Its header is not encrypted, so that chains and rotation can identify
the file without the key. The header is followed by a frame with a salt and a key check value. In all later frames, the
compressed MessagePack is encrypted as encryption.py describes. A file is complete only if it ends with the trailer.
"""

import glob
import os
import zlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import chain
from operator import attrgetter, lt
from pathlib import Path
from tempfile import mkstemp

from msgspec import DecodeError, Struct, field, msgpack

from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.output_files import sync_content, sync_name
from kvstore.process.platforms import IS_POSIX
from kvstore.storage.file_modes import keep_permissions
from kvstore.tools.backup import file_locks
from kvstore.tools.backup.encryption import KEY_CHECK_BYTES, SALT_BYTES, EncryptionKey, FrameCipher
from kvstore.tools.backup.prefix_filter import PrefixFilter

MAGIC_PREFIX = b"kvstore backup "
MAGIC = MAGIC_PREFIX + b"1\n"
ENCRYPTED_MAGIC = MAGIC_PREFIX + b"2\n"
SUFFIX = ".kvbackup"
PARTIAL_SUFFIX = ".partial"
FRAME_BYTES = 1 << 20
"""The target size, before compression, of one checksummed block (frame) of a backup file.

A block ends with the key that takes it over this size.
"""
FRAME_BYTES_MAX = 64 << 20
"""The most bytes to read or decompress for one block of a backup, so that a corrupt file cannot exhaust memory."""
ENTRY_BYTES = 64
"""The estimated size of one key's metadata in a backup, in addition to the key and the value themselves."""

entry_key = attrgetter("key")
OnProgress = Callable[[float], None]
"""A callback that receives the completed fraction of the work, from 0 to 1."""


class BackupError(Exception):
    """The named backup files cannot be used. The message gives the reason and says what to do."""


class CorruptBackup(BackupError):
    """A backup file has changed since it was written, or the file is not a backup."""


class KeyMismatch(BackupError):
    """The encryption key is missing or wrong, or a key was given for a backup that is not encrypted."""


class BackupHeader(Struct, frozen=True, tag="head"):
    """The first block of a backup file, which identifies the backup and any earlier backup that it builds on."""

    name: str
    """The randomly generated id of the backup."""
    moment_ms: int
    """The Unix time in milliseconds at which the snapshot was taken."""
    cluster_id: str = ""
    base: str = ""
    """The id of the backup that this incremental backup builds on, or "" for a full backup."""
    base_file: bytes = b""
    """The path that the base backup had when this backup was written."""
    n: int = 0
    """The cluster's number of replicas, on which the meaning of its policies depends, or 0 if that is unknown."""


class BackupTrailer(Struct, tag="tail"):
    """The last block of a backup file, which holds totals such as the number of keys and the highest version."""

    keys: int = 0
    deleted: int = 0
    version: int = 0
    """The highest version of any key in the backup."""
    fence: int = 0
    """The highest fencing token that any key or lock in the backup has."""
    value_bytes: int = 0
    """The size of the largest value."""
    omitted: tuple[str, ...] = field(default=(), name="lacks")
    """A description of each kind of data that was left out of the backup."""

    def count(self, entries: Sequence[SnapshotEntry]) -> None:
        """Update the backup's totals and maximum values to include more entries, which are in key order."""
        self.version = max([self.version, *[entry.version for entry in entries]])
        self.fence = max([self.fence, *[max(entry.fences.values()) for entry in entries if entry.fences]])
        internal = bisect_left(entries, AFTER_INTERNAL_KEYS, key=entry_key)
        for entry in entries[:internal]:
            if entry.key.startswith(state.LOCK_PREFIX):
                self.fence = max(self.fence, state.decode(entry.value).fence)
            elif entry.key == RESTORE_KEY:
                self.fence = max(self.fence, RestoreMarker.decode(entry.value).fence)
            else:
                self.deleted += entry.value is None
        lengths = [len(entry.value) for entry in entries[internal:] if entry.value is not None]
        self.keys += len(lengths)
        self.deleted += len(entries) - internal - len(lengths)
        self.value_bytes = max([self.value_bytes, *lengths])


class _StoredFrame(Struct):
    """The content of a frame before it is decrypted and decompressed, and the frame's position in the file."""

    content: bytes
    previous_checksum: bytes
    begin: int
    end: int


Frame = BackupHeader | list[SnapshotEntry] | BackupTrailer
_decode = msgpack.Decoder(Frame).decode


def entry_size(entry: SnapshotEntry) -> int:
    """Return the approximate number of bytes that a key and its value take up in a backup, before compression."""
    size = ENTRY_BYTES + len(entry.key) + len(entry.value or b"")
    return size + sum(map(len, entry.fences)) if entry.fences else size


def is_backup(path: Path) -> bool:
    """Return True if `path` is a file that starts with the backup signature. Raise OSError if it cannot be read."""
    return _signature(path).startswith(MAGIC_PREFIX)


def _signature(path: Path) -> bytes:
    """Return the bytes at which a backup has its signature, or nothing if `path` is not a regular file."""
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(len(MAGIC))


def _read_magic(path: Path) -> bytes:
    """Return the signature of a backup file. Raise CorruptBackup if this release does not know the signature."""
    if not (magic := _signature(path)).startswith(MAGIC_PREFIX):
        raise CorruptBackup(
            f"Invalid backup: {path} is not a kvstore backup, or its first bytes are corrupt. "
            "If the file is compressed or archived, unpack it first"
        )
    if magic not in (MAGIC, ENCRYPTED_MAGIC):
        raise CorruptBackup(
            f"Unsupported backup format: {path} is corrupt, was copied in text mode, "
            "or needs a newer version of kvstore"
        )
    return magic


def _create_partial_file(path: Path) -> tuple[int, str]:
    """Create and lock a temporary file next to `path`, and return its descriptor and name.

    Temporary files that killed writers left behind for the same path are deleted first.
    """
    prefix = f".{path.name:.50}."
    for leftover in path.parent.glob(f"{glob.escape(prefix)}*{PARTIAL_SUFFIX}"):
        with suppress(OSError):
            if is_backup(leftover):  # An empty file may belong to a writer that has not locked it yet.
                with leftover.open("rb") as file:
                    if file_locks.is_abandoned(file.fileno()):
                        leftover.unlink()
    descriptor, name = mkstemp(PARTIAL_SUFFIX, prefix, path.parent)
    file_locks.lock(descriptor)  # Without support for locks, leftover files are never deleted.
    return descriptor, name


class BackupWriter:
    """A context manager that writes one backup file. It is private, or has the permissions of the file it replaces.

    The data goes to a temporary file, and only finish() renames it to the final path. Any method can raise OSError.
    """

    def __init__(self, path: Path, header: BackupHeader, key: EncryptionKey | None = None, prefix: str = "") -> None:
        """Create the temporary file, which is encrypted if a key is given, and gets only the keys under `prefix`.

        Raises BackupError if `path` exists and is neither a backup nor an empty file. Raises KeyMismatch if there is no
        key and `path` is an encrypted backup, because a scheduled job may have lost its key setting.
        """
        if path.exists() and not is_backup(path) and (not path.is_file() or path.stat().st_size):
            raise BackupError(f"File exists: {path} is not a backup, so it was not replaced. Choose another name")
        if key is None and _signature(path) == ENCRYPTED_MAGIC:
            raise KeyMismatch(
                f"Missing encryption key: {path} is encrypted, so it was not replaced with an unencrypted backup. "
                "Pass a key with --encryption-key-file, or choose another name"
            )
        self._path = path.resolve()
        descriptor, name = _create_partial_file(self._path)
        self._partial = Path(name)
        self._file = os.fdopen(descriptor, "wb")
        self._digest = sha256()
        self._bytes = 0
        self.trailer = BackupTrailer()
        self._filter = PrefixFilter(prefix, header.moment_ms)
        self._entries: list[SnapshotEntry] = []
        self._key = key
        self._cipher: FrameCipher | None = None
        self._file.write(ENCRYPTED_MAGIC if key else MAGIC)
        self._write(header)
        if key:
            self._cipher = FrameCipher(key)
            self._write_content(self._cipher.key_frame)
        self._file.flush()  # If this process is killed, an empty leftover file would never be deleted.

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._file.close()
        self._partial.unlink(missing_ok=True)

    def add_block(self, entries: Sequence[SnapshotEntry]) -> None:
        """Append entries to the backup. Each key must sort after all earlier keys, in byte order."""
        entries = self._filter.apply(entries)
        self.trailer.count(entries)
        for entry in entries:
            self._entries.append(entry)
            self._bytes += entry_size(entry)
            if self._bytes > FRAME_BYTES:
                self._write(self._entries)
                self._entries, self._bytes = [], 0

    def finish(self, on_checked: OnProgress = lambda share: None) -> Backup:
        """Sync the file to disk, verify it by reading it back, rename it to its final path, and return the backup.

        Raises CorruptBackup if the verification fails.
        """
        self._write(self._entries)
        self.trailer.omitted += self._filter.omitted
        self._write(self.trailer)
        keep_permissions(self._path, self._file.fileno())
        sync_content(self._file)
        if not IS_POSIX:  # Windows cannot rename an open file. Elsewhere the file stays open to keep its lock.
            self._file.close()
        backup = Backup(self._partial, self._key)
        backup.check(on_checked)
        backup.path = self._partial.replace(self._path)
        sync_name(self._path)
        return backup

    def _write(self, frame: Frame) -> None:
        content = zlib.compress(msgpack.encode(frame), 1)
        self._write_content(self._cipher.encrypt(content, self._digest.digest()) if self._cipher else content)

    def _write_content(self, content: bytes) -> None:
        framed = len(content).to_bytes(4) + content
        self._digest.update(framed)
        self._file.write(framed + self._digest.digest())


class Backup:
    """A backup file that is being read. The constructor and all methods can raise OSError and CorruptBackup.

    The header can be read without the encryption key. The methods raise KeyMismatch as check_key() does.
    """

    def __init__(self, path: Path, key: EncryptionKey | None = None) -> None:
        self.path = path
        self.size = path.stat().st_size
        self._key = key
        self.is_encrypted = _read_magic(path) == ENCRYPTED_MAGIC
        header = self._decode(next(self._stored_frames()), None)
        if not isinstance(header, BackupHeader):
            raise self._corrupt("the file is truncated")
        self.header = header
        self.trailer = BackupTrailer()
        """The backup's totals, such as its number of keys. They are empty until the whole file has been read."""

    def check_key(self) -> None:
        """Raise KeyMismatch if the encryption key is missing or wrong, or if the backup does not need a key.

        A key does not open an unencrypted backup, because anyone could have written that file.
        """
        next(self._frames())

    def check(self, on_progress: OnProgress) -> None:
        """Read the whole file to verify its checksums and to load its trailer."""
        for _ in self.blocks(on_progress):
            pass

    def entries(self, on_progress: OnProgress = lambda share: None) -> Iterator[SnapshotEntry]:
        """Iterate over the entries of blocks() one by one."""
        return chain.from_iterable(self.blocks(on_progress))

    def blocks(self, on_progress: OnProgress = lambda share: None) -> Iterator[list[SnapshotEntry]]:
        """Yield the backup's key-value entries in key order, as one non-empty list for each frame.

        Each frame's checksum is verified before the frame is used.
        """
        last = b""
        for frame, end in self._frames():
            on_progress(end / self.size)
            if isinstance(frame, BackupTrailer):
                if end < self.size:
                    raise self._corrupt(f"there is extra data after the end of the backup, at byte {end:,}")
                self.trailer = frame
                return
            if isinstance(frame, BackupHeader) and frame != self.header:
                raise BackupError(f"The backup {self.path} was replaced while it was being read. Try again")
            if isinstance(frame, list) and frame:
                keys = [entry.key for entry in frame]
                if not all(map(lt, [last, *keys], keys, strict=False)):
                    raise self._corrupt("the keys are out of order in the backup file")
                last = keys[-1]
                yield frame

    def _frames(self) -> Iterator[tuple[Frame, int]]:
        """Yield each decoded frame, with the offset at which it ends."""
        frames = self._stored_frames()
        header = next(frames)
        cipher = self._cipher(next(frames).content) if self.is_encrypted else None
        if self._key and not cipher:
            raise KeyMismatch(
                f"Not encrypted: an encryption key was given, but {self.path} is not encrypted. Nothing was written. "
                "If you trust the file, read it without --encryption-key-file and KVSTORE_ENCRYPTION_KEY_FILE. "
                "To start taking encrypted backups, take a full backup without --since"
            )
        yield self._decode(header, None), header.end
        for frame in frames:
            yield self._decode(frame, cipher), frame.end

    def _cipher(self, key_frame: bytes) -> FrameCipher:
        if len(key_frame) != SALT_BYTES + KEY_CHECK_BYTES:
            raise self._corrupt("the encryption parameters are missing")
        if self._key is None:
            raise KeyMismatch(
                f"Missing encryption key: {self.path} is encrypted. Nothing was written. "
                "Pass its key with --encryption-key-file"
            )
        cipher = FrameCipher(self._key, key_frame[:SALT_BYTES])
        if cipher.key_frame != key_frame:
            raise KeyMismatch(
                f"Wrong encryption key: {self.path} was encrypted with another key. Nothing was written. "
                "Pass the key file with which the backup was taken"
            )
        return cipher

    def _decode(self, frame: _StoredFrame, cipher: FrameCipher | None) -> Frame:
        try:
            content = cipher.decrypt(frame.content, frame.previous_checksum) if cipher else frame.content
            decoded: Frame = _decode(zlib.decompressobj().decompress(content, FRAME_BYTES_MAX))
        except (zlib.error, DecodeError, ValueError) as error:
            raise self._corrupt(f"the frame at byte {frame.begin:,} cannot be decoded: {error}") from None
        except RecursionError:
            raise self._corrupt(f"the frame at byte {frame.begin:,} is nested too deeply") from None
        return decoded

    def _stored_frames(self) -> Iterator[_StoredFrame]:
        """Yield each frame after verifying its checksum. Reading past the last frame raises CorruptBackup."""
        digest = sha256()
        with self.path.open("rb") as file:
            file.seek(len(MAGIC))
            while (begin := file.tell()) < self.size:
                previous_checksum = digest.digest()
                length = file.read(4)
                content = file.read(min(int.from_bytes(length), FRAME_BYTES_MAX))
                digest.update(length + content)
                if len(checksum := file.read(digest.digest_size)) < digest.digest_size:
                    break
                if checksum != digest.digest():
                    raise self._corrupt(f"bytes {begin:,} to {file.tell():,} do not match their checksum")
                yield _StoredFrame(content, previous_checksum, begin, file.tell())
        raise self._corrupt("the file is truncated")

    def _corrupt(self, reason: str) -> CorruptBackup:
        return CorruptBackup(
            f"Corrupt backup {self.path}: {reason}. It cannot be restored. Use another copy of it, or another backup"
        )
