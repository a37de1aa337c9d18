"""The history column of `records`, which older releases neither read nor update."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from kvstore.storage.engine import Batch, Damaged
from kvstore.storage.record import Lineage, Record, ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.folder import DATABASE_NAME

PLAIN = Record(9, 8, False, b"value")
TOUCHED = Record(9, 8, False, b"value", lineage=Lineage(value_origin=5, root_origin=3))
PINNED = bytes.fromhex("920992050354ae27d1")


async def load_with_column(folder: Path, record: Record, column: bytes) -> ReplicaState | Damaged:
    """Store the record, put these bytes in its history column, and load it again."""
    engine = SqliteEngine(folder)
    await engine.open()
    await engine.write(Batch(states={b"key": ReplicaState(record.ballot, record)}))
    await engine.close()
    with closing(sqlite3.connect(folder / DATABASE_NAME)) as database, database:
        assert database.execute("UPDATE records SET history = ?", (column,)).rowcount == 1
    engine = SqliteEngine(folder)
    await engine.open()
    try:
        return (await engine.load([b"key"]))[b"key"]
    finally:
        await engine.close()


async def test_the_pinned_column_is_read_as_it_was_written(tmp_path: Path) -> None:
    assert await load_with_column(tmp_path, PLAIN, PINNED) == ReplicaState(9, TOUCHED)


async def test_the_column_is_ignored_after_an_older_release_has_replaced_the_record(tmp_path: Path) -> None:
    newer = Record(20, 20, False, b"newer")
    assert await load_with_column(tmp_path, newer, PINNED) == ReplicaState(20, newer)


async def test_a_flipped_bit_in_the_column_is_reported_as_damage(tmp_path: Path) -> None:
    flipped = PINNED[:3] + bytes([PINNED[3] ^ 1]) + PINNED[4:]
    assert isinstance(await load_with_column(tmp_path, PLAIN, flipped), Damaged)
