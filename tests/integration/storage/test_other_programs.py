"""Other programs that open a node's database: a backup, a sqlite3 shell, DB Browser."""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.storage.engine import ScanPage, StorageBatch, WriteLocked
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.engine import SqliteEngine

LOG_BYTES_MAX = 200_000
WAITED_FOR_A_READER_S = 60
"""Far more than the writes below take; far less than if each waited for the reader."""


@pytest.fixture
def stranger(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    """A connection of another program; the database must be there when it is used."""
    (tmp_path / "kvstore.db").touch(0o600)
    connection = sqlite3.connect(tmp_path / "kvstore.db", isolation_level=None)
    yield connection
    connection.close()


def large(number: int) -> StorageBatch:
    return StorageBatch({b"%d" % number: ReplicaState(number, Record(number, number, False, os.urandom(20_000)))})


async def test_a_long_read_holds_up_no_write_and_the_log_is_emptied_behind_it(
    tmp_path: Path, stranger: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema, "WAL_BYTES_MAX", LOG_BYTES_MAX)
    monkeypatch.setattr(schema, "WAL_CHECKPOINT_PAGES", 20)
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large(1))
    stranger.execute("BEGIN")
    stranger.execute("SELECT count(*) FROM records").fetchall()

    async def write() -> None:
        for number in range(2, 60):
            await engine.write(large(number))

    await asyncio.wait_for(write(), WAITED_FOR_A_READER_S)
    assert engine.log_bytes() > 4 * LOG_BYTES_MAX
    stranger.execute("COMMIT")
    for number in range(60, 65):
        await engine.write(large(number))
    assert engine.log_bytes() < LOG_BYTES_MAX
    await engine.close()


async def test_a_folder_opens_beside_a_reader_and_what_a_crash_left_is_cut(
    tmp_path: Path, stranger: sqlite3.Connection
) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large(1))
    stranger.execute("BEGIN")
    stranger.execute("SELECT count(*) FROM records").fetchall()
    await engine.write(large(2))
    await engine.close()  # not the last connection: the log stays
    log = tmp_path / "kvstore.db-wal"
    held = log.stat().st_size
    with log.open("ab") as file:
        file.write(os.urandom(10_000))
    again = SqliteEngine(tmp_path)
    await again.open()
    assert log.stat().st_size == held == again.log_bytes()
    await again.write(large(3))
    assert (await again.load([b"1", b"2", b"3"])).keys() == {b"1", b"2", b"3"}
    assert again.commit_sequence == 3
    await again.close()


async def test_a_folder_opens_beside_a_writer_and_leaves_alone_what_that_has_in_the_log(
    tmp_path: Path, stranger: sqlite3.Connection
) -> None:
    """Somebody tidies up the database of a stopped node, which starts before that has ended: the file was destroyed."""
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large(1))
    await engine.close()
    stranger.execute("PRAGMA cache_size = 5")
    stranger.execute("BEGIN IMMEDIATE")
    stranger.execute("CREATE TABLE notes (note)")
    for _ in range(20):
        stranger.execute("INSERT INTO notes VALUES (randomblob(20000))")
    again = SqliteEngine(tmp_path)
    await again.open()
    stranger.execute("COMMIT")
    assert stranger.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    await again.write(large(2))
    assert (await again.load([b"1", b"2"])).keys() == {b"1", b"2"}
    await again.close()


async def test_another_programs_write_lock_is_waited_for_and_undoes_nothing(
    tmp_path: Path, stranger: sqlite3.Connection
) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large(1))
    stranger.execute("BEGIN IMMEDIATE")
    many = StorageBatch({b"many/%d" % number: ReplicaState(2, Record(2, 2, False, b"v")) for number in range(9)})
    for batch in (large(2), many):  # rows, and an entry of the journal alone
        with pytest.raises(WriteLocked, match="another program"):
            await engine.write(batch)
    assert engine.commit_sequence == 1
    assert await engine.load([b"2"]) == {b"2": ReplicaState()}
    stranger.execute("ROLLBACK")
    await engine.write(many)
    assert engine.commit_sequence == 2
    assert await engine.load(list(many.states)) == many.states
    await engine.close()


async def test_all_is_listed_while_another_program_may_write(tmp_path: Path, stranger: sqlite3.Connection) -> None:
    """What was written last stands in the journal, and can't be given its rows."""

    def small(first: int, behind: int, ballot: int) -> StorageBatch:
        record = Record(ballot, ballot, False, b"%d" % ballot)
        return StorageBatch({b"key/%03d" % number: ReplicaState(ballot, record) for number in range(first, behind)})

    async def listed(values: bool) -> list[ScanPage]:
        pages = [await engine.scan(b"key/", None, 7, values, 1 << 20)]
        while not pages[-1].complete:
            pages.append(await engine.scan(b"key/", pages[-1].entries[-1].key, 7, values, 1 << 20))
        return pages

    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(small(0, 40, 1))
    await engine.flush_journal()
    await engine.write(small(30, 60, 2))
    stranger.execute("BEGIN IMMEDIATE")
    meanwhile = [await listed(values) for values in (True, False)]
    stranger.execute("ROLLBACK")
    await engine.write(large(3))
    assert meanwhile == [await listed(values) for values in (True, False)]
    assert [entry.record.value for page in meanwhile[0] for entry in page.entries] == [b"1"] * 30 + [b"2"] * 30
    await engine.close()
