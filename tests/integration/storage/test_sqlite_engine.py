"""Behaviour specific to SqliteEngine: checksums, rejected databases, PRAGMAs, file permissions and threads."""

import asyncio
import os
import sqlite3
import stat
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.storage.engine import CorruptState, DataDirectoryUnusable, StorageBatch, StorageError
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.pragmas import apply_settings
from tests.integration.storage.database_files import flip_bit, open_engine, run_sql, write_database


def text_state(ballot: int, content: bytes, content_type: str = "text/plain") -> ReplicaState:
    return ReplicaState(ballot, Record(ballot, ballot, False, content, content_type))


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


MARKER = b"seven wise masters"


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (text_state(5, b"." * 50 + MARKER), "its value does not match its checksum"),
        (text_state(5, b"." * 50_000 + MARKER + b"." * 50_000), "its value does not match its checksum"),
        (text_state(5, b"v", MARKER.decode()), "is corrupt: its header"),
    ],
    ids=["value", "value on overflow pages", "header"],
)
async def test_flipped_bit_is_detected_when_the_key_is_loaded(tmp_path: Path, state: ReplicaState, reason: str) -> None:
    database = await write_database(tmp_path, StorageBatch({b"good": text_state(5, b"good"), b"corrupt": state}))
    flip_bit(database, MARKER)
    engine = await open_engine(tmp_path)
    found = await engine.load([b"good", b"corrupt"])
    assert found[b"good"] == text_state(5, b"good")
    corrupt = found[b"corrupt"]
    assert isinstance(corrupt, CorruptState)
    assert reason in corrupt.reason
    assert "b'corrupt'" in corrupt.reason
    with pytest.raises(StorageError, match="b'corrupt'"):
        await engine.scan(b"", None, 10, True, 1 << 20)
    await engine.close()


@pytest.mark.parametrize(
    "column", ["promised", "ballot", "origin", "weak", "expires_at_ms", "value_checksum", "checksum"]
)
async def test_checksum_covers_every_numeric_column(tmp_path: Path, column: str) -> None:
    database = await write_database(tmp_path, StorageBatch({b"k": text_state(5, b"v")}))
    run_sql(database, f"UPDATE records SET {column} = {column} + 1")
    engine = await open_engine(tmp_path)
    assert isinstance((await engine.load([b"k"]))[b"k"], CorruptState)
    with pytest.raises(StorageError):
        await engine.scan(b"", None, 10, False, 0)
    await engine.close()


@pytest.mark.parametrize("column", ["promised", "content_type", "fences", "value", "checksum"])
@pytest.mark.parametrize("changed", ["'text'", "1.5", "x'00'"])
async def test_column_of_the_wrong_type_is_reported_as_corruption(tmp_path: Path, column: str, changed: str) -> None:
    database = await write_database(tmp_path, StorageBatch({b"k": text_state(5, b"v")}))
    run_sql(database, f"UPDATE records SET {column} = {changed}")
    engine = await open_engine(tmp_path)
    assert isinstance((await engine.load([b"k"]))[b"k"], CorruptState)
    await engine.close()


async def test_value_changed_to_null_is_corruption_and_not_a_tombstone(tmp_path: Path) -> None:
    database = await write_database(tmp_path, StorageBatch({b"k": text_state(5, b"")}))
    run_sql(database, "UPDATE records SET value = NULL")
    engine = await open_engine(tmp_path)
    assert isinstance((await engine.load([b"k"]))[b"k"], CorruptState)
    await engine.close()


LONG_KEY = b"a key that is long enough to find"


@pytest.mark.parametrize("copy", ["table", "index"])
async def test_corrupt_key_is_harmless_in_the_table_and_fails_scans_in_the_index(tmp_path: Path, copy: str) -> None:
    database = await write_database(
        tmp_path, StorageBatch({LONG_KEY: text_state(5, b"v"), b"other": text_state(5, b"w")})
    )
    flip_bit(database, LONG_KEY, ["table", "index"].index(copy))
    engine = await open_engine(tmp_path)
    found = await engine.load([LONG_KEY, b"other"])
    assert found[b"other"] == text_state(5, b"w")
    if copy == "table":  # Keys are read from the index, so the corrupt copy is not used.
        assert found[LONG_KEY] == text_state(5, b"v")
    else:  # A lookup no longer finds the key, but a scan reports the corruption.
        with pytest.raises(StorageError, match="is corrupt"):
            await engine.scan(b"", None, 10, False, 0)
    await engine.close()


@pytest.mark.parametrize("returned", ["a corrupt key", "another row"])
async def test_lookup_that_returns_another_key_is_reported_as_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, returned: str
) -> None:
    """Another version of SQLite may read the key from the table instead of the index, and so return a wrong key."""
    await write_database(tmp_path, StorageBatch({b"asked": text_state(5, b"v"), b"other": text_state(5, b"w")}))
    engine = await open_engine(tmp_path)
    reader = engine._reader
    assert reader is not None
    fetch: Callable[..., object] = reader._loads.fetch
    (row,), (other,) = [await fetch(schema.select_records(1), (key,)) for key in (b"asked", b"other")]  # type: ignore[misc]
    found_instead = other if returned == "another row" else (b"bskec", *row[1:])

    async def wrong_fetch(sql: str, parameters: object) -> list[object]:
        rows = list(await fetch(sql, parameters))  # type: ignore[misc]
        return [found_instead if row[0] == b"asked" else row for row in rows]

    monkeypatch.setattr(reader._loads, "fetch", wrong_fetch)
    for keys in ([b"asked"], [b"asked", b"other", b"absent"]):
        found = await engine.load(keys)
        assert found.keys() == set(keys)
        assert isinstance(found[b"asked"], CorruptState)
    assert (found[b"other"], found[b"absent"]) == (text_state(5, b"w"), ReplicaState())
    await engine.close()


async def test_corrupt_page_affects_only_the_keys_on_that_page(tmp_path: Path) -> None:
    states = {b"%04d" % number: text_state(5, MARKER + b"%04d" % number + b"." * 200) for number in range(500)}
    database = await write_database(tmp_path, StorageBatch(states))
    content = bytearray(database.read_bytes())
    for page in range(0, len(content), 4096):
        if MARKER + b"0250" in content[page : page + 4096]:  # A free page may hold a stale copy too.
            content[page : page + 200] = b"\xa5" * 200
    database.write_bytes(content)
    engine = await open_engine(tmp_path)
    found = await engine.load(list(states))
    corrupt = {key for key, state in found.items() if isinstance(state, CorruptState)}
    assert b"0250" in corrupt
    assert len(corrupt) < 50
    assert all(found[key] == states[key] for key in states.keys() - corrupt)
    with pytest.raises(StorageError, match="Listing failed"):
        await engine.scan(b"", None, 1000, True, 1 << 20)
    await engine.close()


async def test_corrupt_displaced_write_raises_an_error(tmp_path: Path) -> None:
    database = await write_database(tmp_path, StorageBatch(displaced={(b"k", 5): Record(5, 5, True, b"v")}))
    run_sql(database, "UPDATE kept_aside SET weak = 0")
    engine = await open_engine(tmp_path)
    with pytest.raises(StorageError, match="b'k'"):
        await engine.displaced_writes()
    await engine.close()


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        (f"PRAGMA user_version = {schema.MEMBERS_CHANGED_VERSION + 1}", "newer release"),
        ("PRAGMA application_id = 7", "another program's database"),
        ("UPDATE folder SET commit_sequence = 1000", "commit count does not match its checksum"),
        ("UPDATE folder SET incarnation = 'other'", "data directory's id .* does not match its checksum"),
        ("DELETE FROM folder", "does not match its checksum"),
        (
            "UPDATE facts SET value = x'00' WHERE name = 'cluster'",
            "the metadata entry 'cluster' does not match its checksum",
        ),
        (
            "UPDATE facts SET checksum = 'text' WHERE name = 'cluster'",
            "the metadata entry 'cluster' does not match its checksum",
        ),
        ("DROP TABLE facts", "lacks the column facts"),
    ],
)
async def test_unsupported_or_corrupt_database_is_rejected_unchanged(
    tmp_path: Path, statement: str, message: str
) -> None:
    database = await write_database(tmp_path, StorageBatch({b"k": text_state(5, b"v")}, metadata={"cluster": b"c"}))
    run_sql(database, statement)
    before = database.read_bytes()
    for _ in range(2):  # The second attempt shows that the first one released the directory lock.
        with pytest.raises(DataDirectoryUnusable, match=message):
            await open_engine(tmp_path)
    assert before == database.read_bytes()


async def test_schema_version_1_is_rejected_with_migration_advice(tmp_path: Path) -> None:
    database = tmp_path / "kvstore.db"
    for statement in (
        "CREATE TABLE records (key BLOB PRIMARY KEY NOT NULL, promised INTEGER NOT NULL)",
        "CREATE TABLE folder (only_row INTEGER PRIMARY KEY)",
        f"PRAGMA application_id = {schema.APPLICATION_ID}",
        "PRAGMA user_version = 1",
    ):
        run_sql(database, statement)
    before = database.read_bytes()
    with pytest.raises(DataDirectoryUnusable, match=r"schema version 1.*Nothing was changed. Export .* import"):
        await open_engine(tmp_path)
    assert before == database.read_bytes()


@pytest.mark.parametrize("foreign", ["database", "garbage"])
async def test_foreign_file_is_rejected_unchanged(tmp_path: Path, foreign: str) -> None:
    path = tmp_path / "kvstore.db"
    if foreign == "database":
        run_sql(path, "CREATE TABLE theirs (a)")
    else:
        path.write_bytes(b"garbage" * 1000)
    before = path.read_bytes()
    with pytest.raises(DataDirectoryUnusable):
        await open_engine(tmp_path)
    assert before == path.read_bytes()


async def test_directory_that_cannot_be_created_is_unusable(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DataDirectoryUnusable, match="Cannot use"):
        await open_engine(tmp_path / "file" / "data")


async def test_safety_pragmas_are_applied_to_every_connection(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path, page_cache_bytes_max=8 << 20)
    await engine.open()
    reader = engine._reader
    assert reader is not None
    assert len({reader._loads, reader._scans, reader._scrubs}) == 3
    for connection, cache in ((reader._loads, -2048), (reader._scans, -1792), (reader._scrubs, -256)):
        expected = {
            "query_only": 1, "wal_autocheckpoint": 0, "mmap_size": 0, "cell_size_check": 1,
            "trusted_schema": 0, "busy_timeout": 1000, "journal_mode": "wal", "cache_size": cache,
        }  # fmt: skip
        for name, wanted in expected.items():
            rows = await connection.fetch(f"PRAGMA {name}")
            assert tuple(rows[0]) == (wanted,), name
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            await connection.fetch("DELETE FROM records")

    def writer_settings() -> dict[str, int | str]:
        connection = engine._writer._guard.connection
        assert connection is not None
        names = ("journal_mode", "synchronous", "mmap_size", "cell_size_check", "trusted_schema", "cache_size")
        return {name: connection.execute(f"PRAGMA {name}").fetchone()[0] for name in names}

    assert await engine._in_thread(writer_settings) == {
        "journal_mode": "wal",
        "synchronous": 2,
        "mmap_size": 0,
        "cell_size_check": 1,
        "trusted_schema": 0,
        "cache_size": -4096,
    }
    await engine.close()


def test_pragma_that_has_no_effect_raises_an_error() -> None:
    in_memory = sqlite3.connect(":memory:")
    with pytest.raises(DataDirectoryUnusable, match=r"journal_mode = wal \(the value is memory\)"):
        apply_settings(in_memory, schema.WRITER_SETTINGS)
    unknown = schema.PragmaSetting("no_such_setting", 1, "it does not exist")
    with pytest.raises(DataDirectoryUnusable, match="it does not exist"):
        apply_settings(in_memory, [unknown])
    in_memory.close()


async def test_only_the_owner_can_read_the_data_directory_and_its_files(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        directory = tmp_path / "new" / "data"
        engine = await open_engine(directory)
        await engine.write(StorageBatch({b"k": text_state(5, b"v")}))
        assert mode(directory) == 0o700
        assert {path.name: mode(path) for path in directory.iterdir()} == dict.fromkeys(
            ("kvstore.db", "kvstore.db-wal", "kvstore.db-shm", "kvstore.db-commits", "lock", "reserve"), 0o600
        )
        await engine.close()
    finally:
        os.umask(before)


async def test_directory_with_other_files_keeps_its_permissions(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    empty = tmp_path / "empty"
    for directory in (shared, empty):
        directory.mkdir()
        directory.chmod(0o755)
    (shared / "something").touch()
    for directory in (shared, empty):
        await (await open_engine(directory)).close()
    assert (mode(shared), mode(empty)) == (0o755, 0o700)


async def test_directory_name_may_contain_special_uri_characters(tmp_path: Path) -> None:
    directory = tmp_path / "what? 100% #1 ö"
    engine = await open_engine(directory)
    await engine.write(StorageBatch({b"k": text_state(5, b"v")}))
    assert await engine.load([b"k"]) == {b"k": text_state(5, b"v")}
    await engine.close()
    assert (directory / "kvstore.db").exists()


async def test_close_removes_the_log_and_releases_the_lock(tmp_path: Path) -> None:
    await write_database(tmp_path, StorageBatch({b"k": text_state(5, b"v")}))
    assert set(os.listdir(tmp_path)) == {"kvstore.db", "kvstore.db-commits", "lock", "reserve"}
    await (await open_engine(tmp_path)).close()


@pytest.mark.parametrize("ticks", range(6))
async def test_cancelled_open_releases_the_directory_lock(tmp_path: Path, ticks: int) -> None:
    opening = asyncio.ensure_future(SqliteEngine(tmp_path).open())
    for _ in range(ticks):
        await asyncio.sleep(0)
    opening.cancel()
    await asyncio.wait([opening])
    await (await open_engine(tmp_path)).close()


async def test_event_loop_runs_while_a_write_waits(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    blocker = sqlite3.connect(tmp_path / "kvstore.db", isolation_level=None)
    blocker.execute("BEGIN IMMEDIATE")
    write = asyncio.ensure_future(engine.write(StorageBatch({b"k": text_state(5, b"v")})))
    for _ in range(1_000):
        await asyncio.sleep(0)
    assert not write.done()
    assert await engine.load([b"k"]) == {b"k": ReplicaState()}, "reads must not wait for the write"
    blocker.execute("ROLLBACK")
    await write
    assert await engine.load([b"k"]) == {b"k": text_state(5, b"v")}
    blocker.close()
    await engine.close()


async def test_write_ahead_log_is_emptied_when_it_exceeds_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema, "WAL_BYTES_MAX", 150_000)
    monkeypatch.setattr(schema, "WAL_CHECK_INTERVAL_PAGES", 4)
    engine = await open_engine(tmp_path)
    log = tmp_path / "kvstore.db-wal"
    sizes = []
    for number in range(1, 100):
        await engine.write(StorageBatch({b"%d" % number: text_state(number, os.urandom(10_000))}))
        sizes.append(log.stat().st_size)
    assert max(sizes) <= 200_000
    assert sizes.count(0) >= 2
    await engine.close()


async def test_scan_stops_fetching_rows_at_the_byte_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = await open_engine(tmp_path)
    await engine.write(StorageBatch({b"%03d" % number: text_state(5, b"v" * 1000) for number in range(100)}))
    reader = engine._reader
    assert reader is not None
    fetched: list[int] = []
    fetch: Callable[..., object] = reader._scans.fetch

    async def counting_fetch(*query: object) -> list[object]:
        rows = list(await fetch(*query))  # type: ignore[misc]
        fetched.append(len(rows))
        return rows

    monkeypatch.setattr(reader._scans, "fetch", counting_fetch)
    page = await engine.scan(b"", None, 100, True, 20_000)
    assert (len(page.entries), page.complete) == (20, False)
    assert fetched == [21]
    await engine.close()


async def test_close_stops_the_engine_threads(tmp_path: Path) -> None:
    before = set(threading.enumerate())
    engine = await open_engine(tmp_path)
    threads = set(threading.enumerate()) - before
    assert [thread.daemon for thread in threads] == [True] * 4
    cancelled = asyncio.ensure_future(engine.load([b"key"]))
    await asyncio.sleep(0)
    cancelled.cancel()
    await engine.close()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()
