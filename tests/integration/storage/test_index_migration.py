"""A database with the layout of 0.1.0 is migrated when it is opened, and loses nothing if that fails."""

import asyncio
import os
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.storage.engine import DataDirectoryUnusable, StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.log_finding import LOG_TRUNCATED_METADATA
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import migrations
from kvstore.storage.sqlite.checking.inspection import Inspection
from kvstore.storage.sqlite.checking.unmigrated import UNSHARDED_INDEXES
from kvstore.storage.sqlite.data_directory import DataDirectory
from kvstore.storage.sqlite.indexes import SHARD_COLUMN
from tests.integration.storage.database_files import (
    TABLE_LEAF,
    flip_bit_in_pages,
    integrity_check,
    open_engine,
    run_sql,
    write_database,
)
from tests.support.engine_directories import accepted

HASH_SPACE = 1 << 32
TOMBSTONE = ReplicaState(5, Record(5, 5, False, None))
STATES = {b"%d" % number: accepted(5, b"value %04d" % number) if number % 10 else TOMBSTONE for number in range(1_000)}


@pytest.fixture
async def database(tmp_path: Path) -> Path:
    """Return a database with the indexes of 0.1.0, and without the column `shard`."""
    database = await write_database(tmp_path, StorageBatch(STATES))
    for name, definition in UNSHARDED_INDEXES.items():
        run_sql(database, f"DROP INDEX {name}")
        run_sql(database, definition)
    with closing(sqlite3.connect(database)) as connection:  # SQLite 3.34 has no DROP COLUMN.
        definitions = connection.execute("SELECT sql FROM sqlite_master WHERE tbl_name = 'records' AND sql NOT NULL")
        script = ";".join(sql for (sql,) in definitions).replace(f", {SHARD_COLUMN}", "")
        columns = ", ".join(row[1] for row in connection.execute("PRAGMA table_info(records)") if row[1] != "shard")
        connection.executescript(
            f"CREATE TEMP TABLE copied AS SELECT {columns} FROM records; DROP TABLE records; {script};"
            "INSERT INTO records SELECT * FROM copied"
        )
    run_sql(database, "DROP TABLE sqlite_stat1")
    return database


def is_migrated(database: Path) -> bool:
    with closing(sqlite3.connect(database)) as connection:
        return migrations.has_current_indexes(connection) and not migrations.missing_columns(connection)


def findings_of(directory: Path) -> list[str]:
    inspection = Inspection(directory, lambda *_: None)
    with inspection.run():
        return [finding.description for finding in inspection.findings]


async def write_and_query(directory: Path) -> None:
    """Run every statement that depends on the indexes."""
    engine = await open_engine(directory)
    await engine.write(StorageBatch({b"new": TOMBSTONE, b"1": TOMBSTONE}, drop={b"0"}))
    states = {**STATES, b"new": TOMBSTONE, b"1": TOMBSTONE}
    del states[b"0"]
    tombstones = sorted(key for key, state in states.items() if state is TOMBSTONE)
    assert [row.key for row in (await engine.rows(0, HASH_SPACE, None, 99)).rows] == sorted(states, key=hash_of)[:99]
    assert sorted(await engine.purgeable([(0, HASH_SPACE)], 5, 0)) == tombstones
    assert (await engine.estimate_size(0, HASH_SPACE))[0] == pytest.approx(len(states), rel=0.05)
    assert (await engine.scrub(0, 2 * len(states))).corrupt == []
    await engine.close()


async def assert_next_start_migrates(database: Path) -> None:
    engine = await open_engine(database.parent)
    assert await engine.load(list(STATES)) == STATES
    assert LOG_TRUNCATED_METADATA not in engine.metadata
    await engine.close()
    assert is_migrated(database)
    await write_and_query(database.parent)
    assert run_sql(database, "PRAGMA user_version") == [(4,)], "the previous release must still accept the database"
    await assert_check_finds_nothing(database)


async def test_start_without_enough_disk_space_is_refused_and_loses_nothing(database: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DataDirectory, "free_bytes", lambda _: (390_143, 1 << 30))
        with pytest.raises(DataDirectoryUnusable, match=r"Disk full: .* needs 390,144 bytes"):
            await open_engine(database.parent)
    assert not is_migrated(database)
    await assert_check_finds_nothing(database)
    await assert_next_start_migrates(database)


KILLED_START = """
import asyncio, os, pathlib, signal, sys
from kvstore.storage.sqlite import indexes
from kvstore.storage.sqlite.engine import SqliteEngine

def create_and_die(connection, create=indexes.create_indexes):
    connection.execute("PRAGMA cache_size = 1")  # Uncommitted pages reach the log, as in a large database.
    connection.execute("PRAGMA cache_spill = 1")
    create(connection)
    os.kill(os.getpid(), signal.SIGKILL)

indexes.create_indexes = create_and_die
asyncio.run(SqliteEngine(pathlib.Path(sys.argv[1])).open())
"""


async def test_migration_is_repeated_after_a_kill(database: Path) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED_START, database.parent)
    assert await process.wait() == -signal.SIGKILL
    assert await asyncio.to_thread(os.path.getsize, f"{database}-wal") > 4_096
    await assert_next_start_migrates(database)


async def assert_check_finds_nothing(database: Path) -> None:
    assert await asyncio.to_thread(findings_of, database.parent) == []


def test_migration_that_runs_out_of_space_changes_nothing(database: Path) -> None:
    run_sql(database, "VACUUM")
    before = run_sql(database, "SELECT * FROM sqlite_master")
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("PRAGMA max_page_count = 1")
        with pytest.raises(DataDirectoryUnusable, match=r"Disk full: .* ran out"):
            migrations.migrate(connection, DataDirectory(database.parent))
        assert not connection.in_transaction
    assert run_sql(database, "SELECT * FROM sqlite_master") == before
    assert integrity_check(database) == "ok"


async def test_corrupt_row_is_repaired_after_the_migration(database: Path) -> None:
    flip_bit_in_pages(database, b"value 0123", TABLE_LEAF)
    engine = await open_engine(database.parent)
    (corrupt,) = (await engine.scrub(0, len(STATES))).corrupt
    await engine.repair_rows([corrupt.row])
    assert await engine.load([b"123"]) == {b"123": ReplicaState()}
    await engine.close()


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("value", [b"value", None])
async def test_row_whose_indexed_columns_are_corrupt_can_be_replaced(tmp_path, value, is_dropped):
    ballot = 0x0123_4567_89AB_CDEF
    expires_at_ms = 0x7654_3210_FEDC if value else 0
    state = ReplicaState(ballot + 1, Record(ballot, ballot - 1, False, value, "", expires_at_ms))
    database = await write_database(tmp_path, StorageBatch({b"key": state}))
    content = bytearray(database.read_bytes())
    in_row = content.index(b"".join(number.to_bytes(8) for number in (ballot + 1, ballot, ballot - 1)))
    content[in_row + (25 if value else 9)] ^= 1  # This byte belongs to the expiry time, or to the tombstone's ballot.
    database.write_bytes(content)
    engine = await open_engine(database.parent)
    try:
        assert (await engine.load([b"key"]))[b"key"] != state
        await engine.write(StorageBatch(drop={b"key"}) if is_dropped else StorageBatch({b"key": state}))
        assert await engine.load([b"key"]) == {b"key": ReplicaState() if is_dropped else state}
    finally:
        await engine.close()
    assert integrity_check(database) == "ok"
