"""Pinned samples of backup format 1 and of the snapshot messages between nodes. Later releases must read them."""

from pathlib import Path

import pytest
from msgspec import msgpack

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.cluster.protocol.messages.snapshots import (
    DropSnapshot,
    PauseCommits,
    ReadSnapshot,
    ReadSnapshotReply,
    ResumeCommits,
    SnapshotAck,
)
from kvstore.storage.record import Record
from kvstore.tools.backup.file import Backup, BackupHeader, BackupTrailer, CorruptBackup

SAMPLE = Path(__file__).with_name("format-1.kvbackup")
HEADER = BackupHeader("name", 1, "cluster", "base", b"base.kvbackup")
ENTRIES = [SnapshotEntry(b"gone"), SnapshotEntry(b"key", 2, b"value", "text/plain", 3, {"lock": 4})]
REQUESTS = RequestFrame(
    7,
    8,
    9,
    [*enumerate([PauseCommits("s", 1), ResumeCommits("s"), ReadSnapshot("s", 1, b"k"), DropSnapshot("s", True)])],
)
REPLIES = ReplyFrame(7, [*enumerate([SnapshotAck(1), ReadSnapshotReply({b"k": Record(2, 1, False, b"v")}, b"l")])])


def test_pinned_backup_file_is_decoded() -> None:
    backup = Backup(SAMPLE)
    marker, *entries = backup.entries()
    assert (backup.header, entries, backup.trailer) == (HEADER, ENTRIES, BackupTrailer(1, 1, 2, 5, 5))
    assert (marker.key, RestoreMarker.decode(marker.value)) == (RESTORE_KEY, RestoreMarker("older", 5, 6, False))


def test_pinned_header_with_the_replica_count_is_decoded() -> None:
    pinned = bytes.fromhex(
        "87a474797065a468656164a46e616d65a46e616d65a96d6f6d656e745f6d7301"
        "aa636c75737465725f6964a0a462617365a0a9626173655f66696c65c400a16e05"
    )
    assert msgpack.decode(pinned, type=BackupHeader) == BackupHeader("name", 1, n=5)


def test_any_flipped_missing_or_extra_byte_in_a_backup_is_detected(tmp_path: Path) -> None:
    original = SAMPLE.read_bytes()
    file = tmp_path / "corrupt"
    flipped = [
        original[:offset] + bytes([byte ^ 1 << offset % 8]) + original[offset + 1 :]
        for offset, byte in enumerate(original)
    ]
    for corrupt in (*flipped, *(original[:end] for end in range(len(original))), original + b"\n"):
        file.write_bytes(corrupt)
        with pytest.raises(CorruptBackup):
            list(Backup(file).entries())
        file.unlink()


def test_pinned_snapshot_messages_are_decoded() -> None:
    assert (
        decode_requests(bytes.fromhex("950708099492009346a1730192019247a17392029448a17301c4016b92039349a173c3c400"))
        == REQUESTS
    )
    assert decode_replies(bytes.fromhex("94079292009246019201934781c4016b970201c2c40176a000c0c4016c0000")) == REPLIES
