"""The column with a record's extra fields, stored as `history`, which older releases neither read nor update."""

import sqlite3
from contextlib import closing
from pathlib import Path

from msgspec import msgpack

from kvstore.cluster.model.changes import PutChange
from kvstore.storage.engine import CorruptState, StorageBatch
from kvstore.storage.record import Ancestry, Record, ReplicaState
from kvstore.storage.request_log import LoggedRequest, RequestId, RequestLog
from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from kvstore.storage.sqlite.engine import SqliteEngine

PLAIN = Record(9, 8, False, b"value")
TOUCHED = Record(9, 8, False, b"value", ancestry=Ancestry(value_version=5, root_version=3))
PINNED = bytes.fromhex("920992050354ae27d1")


async def load_with_column(directory: Path, record: Record, column: bytes) -> ReplicaState | CorruptState:
    """Store the record, put these bytes in the column of its extra fields, and load it again."""
    engine = SqliteEngine(directory)
    await engine.open()
    await engine.write(StorageBatch(states={b"key": ReplicaState(record.ballot, record)}))
    await engine.close()
    with closing(sqlite3.connect(directory / DATABASE_NAME)) as database, database:
        assert database.execute("UPDATE records SET history = ?", (column,)).rowcount == 1
    engine = SqliteEngine(directory)
    await engine.open()
    try:
        return (await engine.load([b"key"]))[b"key"]
    finally:
        await engine.close()


async def test_pinned_extra_fields_column_is_decoded(tmp_path: Path) -> None:
    assert await load_with_column(tmp_path, PLAIN, PINNED) == ReplicaState(9, TOUCHED)


async def test_extra_fields_column_is_ignored_after_an_older_release_replaces_the_record(tmp_path: Path) -> None:
    newer = Record(20, 20, False, b"newer")
    assert await load_with_column(tmp_path, newer, PINNED) == ReplicaState(20, newer)


async def test_flipped_bit_in_the_extra_fields_column_is_reported_as_corruption(tmp_path: Path) -> None:
    flipped = PINNED[:3] + bytes([PINNED[3] ^ 1]) + PINNED[4:]
    assert isinstance(await load_with_column(tmp_path, PLAIN, flipped), CorruptState)


async def test_pinned_request_log_and_request_id_are_decoded(tmp_path: Path) -> None:
    request = RequestId(client=1, number=2, created_ms=3, finished_below=2, checksum=4)
    log = RequestLog((LoggedRequest(request, result=8),), forgotten_ms=1, is_partial=True)
    state = await load_with_column(tmp_path, PLAIN, bytes.fromhex("9309c09391929501020302040801c347499a2b"))
    assert state == ReplicaState(9, Record(9, 8, False, b"value", requests=log))
    sent = bytes.fromhex("9a01c40176a1749200000000c000c2950102030204")
    assert msgpack.decode(sent, type=PutChange) == PutChange(b"v", "t", request_id=request)
