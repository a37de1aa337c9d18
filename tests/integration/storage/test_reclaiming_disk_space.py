"""SqliteEngine returns the space of deleted rows and of a long write-ahead log to the file system."""

import os
import sqlite3
from pathlib import Path

import pytest

from kvstore.storage.engine import StorageBatch
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite import schema
from tests.integration.storage.database_files import open_engine, run_sql
from tests.support.engine_directories import accepted

HASH_SPACE = 1 << 32


@pytest.mark.parametrize("stopped_after", range(1, 4))
async def test_auto_vacuum_is_enabled_even_if_database_creation_was_interrupted(
    tmp_path: Path, stopped_after: int
) -> None:
    database = tmp_path / "kvstore.db"
    connection = sqlite3.connect(database, isolation_level=None)
    for statement in ("PRAGMA auto_vacuum = 2", "PRAGMA journal_mode = wal", "PRAGMA synchronous = 2")[:stopped_after]:
        connection.execute(statement).fetchall()
    connection.close()
    await (await open_engine(tmp_path)).close()
    assert run_sql(database, "PRAGMA auto_vacuum") == [(2,)]


@pytest.mark.extended
async def test_queue_that_is_filled_and_drained_reuses_its_pages(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    sizes = []
    for ballot in range(1_000, 1_016, 2):
        keys = [b"queue/%d/%04d" % (ballot, number) for number in range(1_500)]
        await engine.write(StorageBatch(dict.fromkeys(keys, accepted(ballot, b"." * 200))))
        await engine.flush_journal()
        await engine.write(StorageBatch(dict.fromkeys(keys, accepted(ballot + 1, None))))
        while purgeable := await engine.purgeable([(0, HASH_SPACE)], ballot + 1, 0, limit=500):
            assert len(purgeable) == 500
            await engine.write(StorageBatch(drop=set(purgeable)))
        sizes += run_sql(tmp_path / "kvstore.db", "PRAGMA page_count")
    assert await engine.keys(b"", 1) == []
    await engine.close()
    assert sizes[-1] == pytest.approx(sizes[1], rel=0.05)


@pytest.mark.parametrize(("size", "version"), [(400, 5), (1_000, 6)], ids=["expired", "deleted"])
async def test_tombstones_free_the_pages_of_small_values_before_they_are_purged(tmp_path, size, version):
    engine = await open_engine(tmp_path)
    keys = [b"%d" % number for number in range(2_000)]
    tombstone = ReplicaState(6, Record(6, version, False, None))
    for state in (accepted(5, bytes(size)), tombstone):
        await engine.write(StorageBatch(dict.fromkeys(keys, state)))
        await engine.flush_journal()
    assert await engine.reclaim(1 << 30) > 0.75 * len(keys) * size
    assert await engine.load(keys) == dict.fromkeys(keys, tombstone)
    await engine.close()


async def test_space_of_deleted_rows_is_returned_to_the_file_system_in_steps(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    keys = [b"%d" % number for number in range(4_000)]
    await engine.write(StorageBatch({key: accepted(5, os.urandom(1_000)) for key in keys}))
    await engine.write(StorageBatch({b"stays %d" % number: accepted(5, b"." * 100) for number in range(200)}))
    await engine.write(StorageBatch(drop=set(keys)))
    await engine.flush_journal()
    sequence = engine.commit_sequence

    def bytes_on_disk() -> int:
        return sum(file.stat().st_size for file in tmp_path.iterdir() if file.suffix in (".db", ".db-wal"))

    assert await engine.reclaim(0) == 0
    size_before = bytes_on_disk()
    assert size_before > 4_000_000
    reclaimed = await engine.reclaim(1_000_000)
    assert 900_000 <= reclaimed <= 1_100_000, "a step must stay near its limit, because it blocks writes"
    while step := await engine.reclaim(1_000_000):
        reclaimed += step
    assert reclaimed > 4_000_000
    assert bytes_on_disk() < 300_000
    assert (tmp_path / "kvstore.db-wal").stat().st_size == 0
    assert engine.commit_sequence == sequence
    page = await engine.rows(0, HASH_SPACE, None, 1_000)
    assert len(page.rows) == 200
    await engine.write(StorageBatch({b"more": accepted(5)}))
    await engine.close()
    assert run_sql(tmp_path / "kvstore.db", "PRAGMA integrity_check") == [("ok",)]


@pytest.mark.parametrize(("dropped", "share_left"), [(200, 1.0), (700, 0.4)])
async def test_spare_share_of_the_database_is_not_returned(tmp_path, dropped, share_left):
    engine = await open_engine(tmp_path)
    keys = [b"%04d" % number for number in range(1_000)]
    await engine.write(StorageBatch(dict.fromkeys(keys, accepted(5, bytes(3_000)))))
    await engine.flush_journal()
    await engine.reclaim(1 << 30)
    ((pages,),) = run_sql(tmp_path / "kvstore.db", "PRAGMA page_count")
    await engine.write(StorageBatch(drop=set(keys[:dropped])))
    while await engine.reclaim(1 << 20, 0.25):
        pass
    await engine.close()
    assert run_sql(tmp_path / "kvstore.db", "PRAGMA page_count") == [(pytest.approx(share_left * pages, rel=0.1),)]


async def test_reclaim_truncates_a_long_write_ahead_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema, "WAL_CHECKPOINT_PAGES", 100)
    engine = await open_engine(tmp_path)
    log = tmp_path / "kvstore.db-wal"
    await engine.write(StorageBatch({b"k": accepted(5)}))
    assert await engine.reclaim(1 << 20) == 0
    assert log.stat().st_size > 0, "a short log must not be truncated"
    await engine.write(StorageBatch({b"large": accepted(5, os.urandom(1_000_000))}))
    assert await engine.reclaim(1 << 20) == 0
    assert log.stat().st_size == 0
    await engine.close()


@pytest.mark.parametrize("change", ["ballot = 3", "value = NULL", "place = place + 1", "origin = 'text'"])
async def test_corrupt_row_is_not_purgeable(tmp_path: Path, change: str) -> None:
    engine = await open_engine(tmp_path)
    expired = ReplicaState(5, Record(5, 5, False, b"value", "text/plain", 1))
    await engine.write(StorageBatch({b"a": accepted(5, None), b"b": expired, b"c": expired}))
    run_sql(tmp_path / "kvstore.db", f"UPDATE records SET {change} WHERE key = x'62'")
    for hash_ranges in ([(0, HASH_SPACE)], [(0, HASH_SPACE // 2), (HASH_SPACE // 2, HASH_SPACE)]):
        assert await engine.purgeable(hash_ranges, 9, 9) == {b"a": 5, b"c": 5}
    await engine.close()
