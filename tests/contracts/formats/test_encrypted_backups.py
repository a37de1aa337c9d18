"""A pinned sample of backup format 2, the encrypted format. Later releases must read it, and reject changes to it."""

import zlib
from collections.abc import Iterator
from hashlib import sha256
from itertools import combinations
from pathlib import Path

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import (
    ENCRYPTED_MAGIC,
    MAGIC,
    Backup,
    BackupTrailer,
    BackupWriter,
    CorruptBackup,
    KeyMismatch,
)
from tests.contracts.formats.test_backups import ENTRIES, HEADER

SAMPLE = Path(__file__).with_name("format-2.kvbackup")
KEY = EncryptionKey(bytes(range(32)))


def split_frames(content: bytes) -> list[bytes]:
    """Return the content of each frame of a backup file."""
    frames = []
    offset = len(MAGIC)
    while offset < len(content):
        end = offset + 4 + int.from_bytes(content[offset : offset + 4])
        frames.append(content[offset + 4 : end])
        offset = end + sha256().digest_size
    return frames


def join_frames(frames: list[bytes]) -> bytes:
    """Return an encrypted backup with valid checksums, which anyone can compute without the key."""
    digest = sha256()
    content = ENCRYPTED_MAGIC
    for frame in frames:
        digest.update(framed := len(frame).to_bytes(4) + frame)
        content += framed + digest.digest()
    return content


def modified_frames(frames: list[bytes], other_file: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the frames with one of them missing, repeated, moved, changed, unencrypted or taken from another file."""
    for index, frame in enumerate(frames):
        before, after = frames[:index], frames[index + 1 :]
        yield before
        yield [*before, *after]
        yield [*before, frame, frame, *after]
        if index >= 2:
            yield [*before, bytes([frame[0] ^ 1]) + frame[1:], *after]
            yield [*before, other_file[index], *after]
            yield [*before, zlib.compress(msgpack.encode(BackupTrailer()))]
    for first, second in combinations(range(len(frames)), 2):
        swapped = frames.copy()
        swapped[first], swapped[second] = frames[second], frames[first]
        yield swapped
    yield [zlib.compress(msgpack.encode(replace(HEADER, base=""))), *frames[1:]]


def test_pinned_encrypted_backup_is_decoded_only_with_its_key() -> None:
    backup = Backup(SAMPLE, KEY)
    assert (backup.header, list(backup.entries()), backup.trailer) == (HEADER, ENTRIES, BackupTrailer(1, 1, 2, 4, 5))
    for key in (None, EncryptionKey(bytes(32))):
        assert Backup(SAMPLE, key).header == HEADER
        with pytest.raises(KeyMismatch):
            next(Backup(SAMPLE, key).entries())


def test_changes_are_detected_even_if_the_checksums_are_recomputed(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    with BackupWriter(file, HEADER, KEY) as writer:
        for entry in ENTRIES:
            writer._write([entry])
        writer.finish()
    original = SAMPLE.read_bytes()
    frames = split_frames(original)
    assert join_frames(frames) == original
    modified = map(join_frames, modified_frames(frames, split_frames(file.read_bytes())))
    for content in (*modified, *(original[:end] for end in range(len(original))), original + b"\n"):
        file.write_bytes(content)
        with pytest.raises(CorruptBackup):
            list(Backup(file, KEY).entries())
        file.unlink()
