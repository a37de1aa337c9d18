"""A database with the indexes of an older release is migrated when it is opened, and also works if it cannot be."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.storage.engine import StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import legacy_indexes
from kvstore.storage.sqlite.checking.inspection import Inspection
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
    """Return a database with the columns and indexes that older releases create."""
    database = await write_database(tmp_path, StorageBatch(STATES))
    for name, definition in legacy_indexes.LEGACY_INDEXES.items():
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
        return not legacy_indexes.has_legacy_indexes(connection)


def findings_of(directory: Path) -> list[str]:
    inspection = Inspection(directory, lambda *_: None)
    with inspection.run():
        return [finding.description for finding in inspection.findings]


async def write_and_query(directory: Path) -> str | None:
    """Run every statement that depends on the indexes, and return the reason why they were not migrated."""
    engine = await open_engine(directory)
    await engine.write(StorageBatch({b"new": TOMBSTONE, b"1": TOMBSTONE}, drop={b"0"}))
    states = {**STATES, b"new": TOMBSTONE, b"1": TOMBSTONE}
    del states[b"0"]
    tombstones = sorted(key for key, state in states.items() if state is TOMBSTONE)
    assert [row.key for row in (await engine.rows(0, HASH_SPACE, None, 99)).rows] == sorted(states, key=hash_of)[:99]
    assert sorted(await engine.purgeable([(0, HASH_SPACE)], 5, 0)) == tombstones
    assert (await engine.estimate_size(0, HASH_SPACE))[0] == pytest.approx(len(states) - len(tombstones), rel=0.05)
    assert (await engine.scrub(0, 2 * len(states))).corrupt == []
    await engine.close()
    return engine.legacy_indexes_reason


async def test_migration_waits_for_a_start_with_enough_disk_space(database: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(legacy_indexes, "FREE_BYTES_MIN", 1 << 60)
        assert "free disk space" in (await write_and_query(database.parent) or "")
    assert not is_migrated(database)
    await assert_check_finds_nothing(database)
    assert await write_and_query(database.parent) is None
    assert is_migrated(database)
    assert run_sql(database, "PRAGMA user_version") == [(4,)], "older releases must still accept the database"
    await assert_check_finds_nothing(database)


async def assert_check_finds_nothing(database: Path) -> None:
    assert await asyncio.to_thread(findings_of, database.parent) == []


def test_migration_that_runs_out_of_space_changes_nothing(database: Path) -> None:
    run_sql(database, "VACUUM")
    before = run_sql(database, "SELECT * FROM sqlite_master")
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("PRAGMA max_page_count = 1")
        assert "full" in (legacy_indexes.migrate_indexes(connection, database.parent, free_bytes=1 << 40) or "")
        assert not connection.in_transaction
    assert run_sql(database, "SELECT * FROM sqlite_master") == before
    assert integrity_check(database) == "ok"


async def test_corrupt_row_is_repaired_before_the_migration(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(legacy_indexes, "FREE_BYTES_MIN", 1 << 60)
    flip_bit_in_pages(database, b"value 0123", TABLE_LEAF)
    engine = await open_engine(database.parent)
    (corrupt,) = (await engine.scrub(0, len(STATES))).corrupt
    await engine.repair_rows([corrupt.row])
    assert await engine.load([b"123"]) == {b"123": ReplicaState()}
    await engine.close()


async def test_query_of_an_older_release_still_searches_the_hash_index(database: Path) -> None:
    await write_database(database.parent)
    query = "SELECT key FROM records INDEXED BY records_by_place WHERE place >= 1 AND place < 9 ORDER BY place, key"
    assert "(ANY(shard) AND place>? AND place<?)" in str(run_sql(database, f"EXPLAIN QUERY PLAN {query}"))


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
