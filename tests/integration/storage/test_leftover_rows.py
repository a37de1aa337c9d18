"""Tests a page that has split and lost its write, so that it keeps an earlier copy of a row that has moved on."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.storage.engine import CorruptState, StorageBatch, StorageError
from kvstore.storage.keyspace import HASH_BITS
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.integration.storage.database_files import (
    PAGE_BYTES,
    TABLE_LEAF,
    offsets_of,
    open_engine,
    run_sql,
    write_database,
)
from tests.support.engine_directories import accepted

KEYS = [b"key-%02d" % number for number in range(40)]


@pytest.fixture
async def damaged(tmp_path: Path) -> AsyncIterator[tuple[SqliteEngine, bytes]]:
    """Let the last row of the first page outgrow it, and put that page back. Yield the engine and the row's key."""
    database = await write_database(tmp_path, *(StorageBatch({key: accepted(1, key * 50)}) for key in KEYS))
    old = database.read_bytes()
    (start,) = {at - at % PAGE_BYTES for at in offsets_of(old, KEYS[0] * 50, TABLE_LEAF)}
    page = old[start : start + PAGE_BYTES]
    moved = max(key for key in KEYS if key * 50 in page)
    new = (await write_database(tmp_path, StorageBatch({moved: accepted(2, bytes(900))}))).read_bytes()
    database.write_bytes(new[:start] + page + new[start + PAGE_BYTES :])
    assert (moved, 1) in run_sql(database, "SELECT key, ballot FROM records ORDER BY key")
    engine = await open_engine(tmp_path)
    yield engine, moved
    await engine.close()


async def test_lookups_do_not_return_the_leftover_row(damaged: tuple[SqliteEngine, bytes]) -> None:
    engine, moved = damaged
    assert (await engine.load([moved]))[moved].ballot == 2
    assert isinstance((await engine.load(KEYS))[moved], CorruptState)
    assert engine.try_load(KEYS) is None


async def test_check_before_a_listing_fails(damaged: tuple[SqliteEngine, bytes]) -> None:
    with pytest.raises(StorageError, match="cannot be found reliably"):
        await damaged[0].versions(0, 1 << HASH_BITS)


@pytest.mark.parametrize("limit", [1, 100])
async def test_scrub_asks_for_a_new_database(damaged: tuple[SqliteEngine, bytes], limit: int) -> None:
    (found,) = (await damaged[0].scrub(0, limit)).corrupt
    assert found.row == -1
    assert "stored twice" in found.reason
