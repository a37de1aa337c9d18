"""A database with malformed pages: reads and commits report the corruption, and the database is then replaced."""

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.storage.engine import (
    CommitFailed,
    CommitHitCorruption,
    CorruptPages,
    DataDirectoryCorrupt,
    StorageBatch,
    StorageError,
)
from kvstore.storage.log_finding import LogFinding
from kvstore.storage.record import Record
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.integration.storage.database_files import (
    INDEX_LEAF,
    TABLE_LEAF,
    flip_bit,
    open_engine,
    overwrite_page,
    write_database,
)
from tests.integration.storage.sample_states import KEY, STATES, VICTIM, state_of

VALUE = b"the value of number %04d" % VICTIM


@pytest.fixture
async def malformed(tmp_path: Path) -> Path:
    """Return a data directory in which one page of the records table is unreadable."""
    directory = tmp_path / "data"
    overwrite_page(await write_database(directory, StorageBatch(STATES)), VALUE, TABLE_LEAF)
    return directory


async def test_listing_fails_on_malformed_pages(malformed: Path) -> None:
    engine = await open_engine(malformed)
    with pytest.raises(CorruptPages, match="malformed"):
        await engine.rows(0, 1 << 32, None, 1000)
    with pytest.raises(CorruptPages, match="malformed"):
        await engine.scan(b"", None, 1000, True, 1 << 30)
    await engine.close()


async def test_reading_displaced_writes_fails_on_malformed_pages(tmp_path: Path) -> None:
    displaced = {(b"kept", 5): Record(5, 5, True, b"the displaced value")}
    overwrite_page(
        await write_database(tmp_path, StorageBatch(displaced=displaced)), b"the displaced value", TABLE_LEAF
    )
    engine = await open_engine(tmp_path)
    with pytest.raises(CorruptPages, match="malformed"):
        await engine.displaced_writes()
    await engine.close()


@pytest.mark.parametrize(("marker", "page_type"), [(VALUE, TABLE_LEAF), (KEY, INDEX_LEAF)])
async def test_commit_that_hits_malformed_pages_disables_the_engine(
    tmp_path: Path, marker: bytes, page_type: int
) -> None:
    overwrite_page(await write_database(tmp_path, StorageBatch(STATES)), marker, page_type)
    engine = await open_engine(tmp_path)
    with pytest.raises(CommitHitCorruption, match="malformed"):
        await engine.write(StorageBatch({KEY: state_of(VICTIM)}))
    with pytest.raises(CommitFailed):
        await engine.write(StorageBatch({b"another": state_of(1)}))
    engine.mark_corrupt("a commit failed")
    await engine.close()


def truncate_to_half(database: Path) -> None:
    os.truncate(database, database.stat().st_size // 2)


def flip_bit_in_header(database: Path) -> None:
    flip_bit(database, b"SQLite format 3")


def flip_bit_in_schema(database: Path) -> None:
    flip_bit(database, b"CREATE TABLE records")


def flip_bit_in_incarnation(database: Path) -> None:
    with closing(sqlite3.connect(f"file:{database}?mode=ro&immutable=1", uri=True)) as connection:
        (incarnation,) = connection.execute("SELECT incarnation FROM folder").fetchone()
    flip_bit(database, incarnation.encode(), -1)


@pytest.mark.parametrize("corrupt", [truncate_to_half, flip_bit_in_header, flip_bit_in_schema, flip_bit_in_incarnation])
async def test_unreadable_database_is_reported_as_corrupt(tmp_path: Path, corrupt: Callable[[Path], None]) -> None:
    """The error must be DataDirectoryCorrupt, because only then does a node replace the database and recover."""
    corrupt(await write_database(tmp_path, StorageBatch(STATES)))
    with pytest.raises(DataDirectoryCorrupt):
        await open_engine(tmp_path)


async def test_database_marked_corrupt_cannot_be_opened_until_it_is_set_aside(malformed: Path) -> None:
    engine = await open_engine(malformed)
    engine.mark_corrupt("for this reason")
    assert len(await engine.load(list(STATES))) == len(STATES), "the engine must stay usable until it is closed"
    await engine.close()
    for _ in range(2):
        with pytest.raises(DataDirectoryCorrupt, match="for this reason"):
            await open_engine(malformed)
    corrupt_content = (malformed / "kvstore.db").read_bytes()
    renamed_database = SqliteEngine.set_aside(malformed)
    assert renamed_database.read_bytes() == corrupt_content
    assert (malformed / "to-be-set-aside.damaged-1").read_text() == "for this reason"
    engine = await open_engine(malformed)
    await engine.write(StorageBatch({KEY: state_of(VICTIM)}))
    assert (await engine.rows(0, 1 << 32, None, 1000)).complete
    engine.mark_corrupt("for another reason")
    await engine.close()
    assert SqliteEngine.set_aside(malformed).name == "kvstore.db.damaged-2"
    assert renamed_database.read_bytes() == corrupt_content, "the first corrupt database must be kept"
    assert (malformed / "to-be-set-aside.damaged-2").read_text() == "for another reason"


@pytest.mark.parametrize("renames_done", range(4))
async def test_interrupted_set_aside_is_resumed(
    malformed: Path, monkeypatch: pytest.MonkeyPatch, renames_done: int
) -> None:
    """Otherwise a new database would be created next to the old write-ahead log, and SQLite would apply that log."""
    (malformed / "kvstore.db-wal").write_bytes(b"the log of the old database")
    (malformed / "log-cut-short").write_text("the log was corrupt too")
    rename = Path.rename
    renames_left = renames_done

    def interrupted_rename(path: Path, target: Path) -> Path:
        nonlocal renames_left
        renames_left -= 1
        if renames_left < 0:
            raise KeyboardInterrupt
        return rename(path, target)

    with monkeypatch.context() as patched:
        patched.setattr(Path, "rename", interrupted_rename)
        with pytest.raises(KeyboardInterrupt):
            SqliteEngine.set_aside(malformed)
    with pytest.raises(DataDirectoryCorrupt, match="when it was last used"):
        await open_engine(malformed)
    SqliteEngine.set_aside(malformed)
    engine = await open_engine(malformed)
    assert not LogFinding.load(engine.metadata).loss
    assert (await engine.rows(0, 1 << 32, None, 1000)).rows == []
    await engine.close()


async def test_mark_corrupt_works_on_an_engine_that_was_never_opened(tmp_path: Path) -> None:
    engine = SqliteEngine(tmp_path)
    engine.mark_corrupt("for this reason")
    with pytest.raises(StorageError, match="for this reason"):
        await engine.open()
