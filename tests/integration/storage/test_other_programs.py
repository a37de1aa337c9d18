"""SqliteEngine while another program, such as a backup tool or the sqlite3 shell, has the database open."""

import asyncio
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.storage.engine import ScanPage, StorageBatch, WriteLocked
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.engine import SqliteEngine

LOG_BYTES_MAX = 200_000
WRITES_TIMEOUT_S = 60
"""Much longer than the test's writes take, unless each of them waits for the reader."""


@pytest.fixture
def other_program(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    """Provide another program's connection. The engine must create the database before the connection is used."""
    (tmp_path / "kvstore.db").touch(0o600)
    connection = sqlite3.connect(tmp_path / "kvstore.db", isolation_level=None)
    yield connection
    connection.close()


def large_batch(number: int) -> StorageBatch:
    return StorageBatch({b"%d" % number: ReplicaState(number, Record(number, number, False, os.urandom(20_000)))})


async def test_long_read_blocks_no_write_and_the_log_is_emptied_afterwards(
    tmp_path: Path, other_program: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema, "WAL_BYTES_MAX", LOG_BYTES_MAX)
    monkeypatch.setattr(schema, "WAL_CHECKPOINT_PAGES", 20)
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large_batch(1))
    other_program.execute("BEGIN")
    other_program.execute("SELECT count(*) FROM records").fetchall()

    async def write() -> None:
        for number in range(2, 60):
            await engine.write(large_batch(number))

    await asyncio.wait_for(write(), WRITES_TIMEOUT_S)
    assert engine.log_bytes() > 4 * LOG_BYTES_MAX
    other_program.execute("COMMIT")
    for number in range(60, 65):
        await engine.write(large_batch(number))
    assert engine.log_bytes() < LOG_BYTES_MAX
    await engine.close()


async def test_copy_made_with_vacuum_into_opens(tmp_path: Path, other_program: sqlite3.Connection) -> None:
    batch = large_batch(1)
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(batch)
    await engine.close()
    (tmp_path / "copy").mkdir()
    other_program.execute("VACUUM INTO ?", (str(tmp_path / "copy" / "kvstore.db"),))

    copy = SqliteEngine(tmp_path / "copy")
    await copy.open()
    assert await copy.load(list(batch.states)) == batch.states
    await copy.close()


async def test_startup_during_a_read_truncates_garbage_at_the_end_of_the_log(
    tmp_path: Path, other_program: sqlite3.Connection
) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large_batch(1))
    other_program.execute("BEGIN")
    other_program.execute("SELECT count(*) FROM records").fetchall()
    await engine.write(large_batch(2))
    await engine.close()  # The log remains, because the other program is still connected.
    log = tmp_path / "kvstore.db-wal"
    log_size = log.stat().st_size
    with log.open("ab") as file:
        file.write(os.urandom(10_000))
    reopened = SqliteEngine(tmp_path)
    await reopened.open()
    assert log.stat().st_size == log_size == reopened.log_bytes()
    await reopened.write(large_batch(3))
    assert (await reopened.load([b"1", b"2", b"3"])).keys() == {b"1", b"2", b"3"}
    assert reopened.commit_sequence == 3
    await reopened.close()


async def test_startup_during_a_write_keeps_the_other_programs_log_frames(
    tmp_path: Path, other_program: sqlite3.Connection
) -> None:
    """A node starts while someone is still editing its database. Truncating the log would destroy the database."""
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large_batch(1))
    await engine.close()
    other_program.execute("PRAGMA cache_size = 5")
    other_program.execute("BEGIN IMMEDIATE")
    other_program.execute("CREATE TABLE notes (note)")
    for _ in range(20):
        other_program.execute("INSERT INTO notes VALUES (randomblob(20000))")
    reopened = SqliteEngine(tmp_path)
    await reopened.open()
    other_program.execute("COMMIT")
    assert other_program.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    await reopened.write(large_batch(2))
    assert (await reopened.load([b"1", b"2"])).keys() == {b"1", b"2"}
    await reopened.close()


async def test_write_lock_of_another_program_fails_writes_until_it_is_released(
    tmp_path: Path, other_program: sqlite3.Connection
) -> None:
    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(large_batch(1))
    other_program.execute("BEGIN IMMEDIATE")
    many = StorageBatch({b"many/%d" % number: ReplicaState(2, Record(2, 2, False, b"v")) for number in range(9)})
    for batch in (large_batch(2), many):  # The first batch writes rows, and the second only a journal entry.
        with pytest.raises(WriteLocked, match="another program"):
            await engine.write(batch)
    assert engine.commit_sequence == 1
    assert await engine.load([b"2"]) == {b"2": ReplicaState()}
    other_program.execute("ROLLBACK")
    await engine.write(many)
    assert engine.commit_sequence == 2
    assert await engine.load(list(many.states)) == many.states
    await engine.close()


async def test_scan_is_complete_while_another_program_holds_the_write_lock(
    tmp_path: Path, other_program: sqlite3.Connection
) -> None:
    """The newest writes are in the state journal, which cannot be flushed while the database is locked."""

    def small_batch(start: int, end: int, ballot: int) -> StorageBatch:
        record = Record(ballot, ballot, False, b"%d" % ballot)
        return StorageBatch({b"key/%03d" % number: ReplicaState(ballot, record) for number in range(start, end)})

    async def scan_all(values: bool) -> list[ScanPage]:
        pages = [await engine.scan(b"key/", None, 7, values, 1 << 20)]
        while not pages[-1].complete:
            pages.append(await engine.scan(b"key/", pages[-1].entries[-1].key, 7, values, 1 << 20))
        return pages

    engine = SqliteEngine(tmp_path)
    await engine.open()
    await engine.write(small_batch(0, 40, 1))
    await engine.flush_journal()
    await engine.write(small_batch(30, 60, 2))
    other_program.execute("BEGIN IMMEDIATE")
    while_locked = [await scan_all(values) for values in (True, False)]
    sizes = await engine.read_sizes([KeyRange(b"key/020", b"key/050")], 100)
    assert sorted(sizes.rows) == [(b"key/%03d" % number, 1, 0) for number in range(20, 50)]
    other_program.execute("ROLLBACK")
    await engine.write(large_batch(3))
    assert while_locked == [await scan_all(values) for values in (True, False)]
    assert [entry.record.value for page in while_locked[0] for entry in page.entries] == [b"1"] * 30 + [b"2"] * 30
    await engine.close()
