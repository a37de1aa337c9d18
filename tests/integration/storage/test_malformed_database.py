"""A database whose pages are malformed: reads and commits say so, and what is condemned is not opened again."""

from __future__ import annotations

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
from kvstore.storage.record import Record
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.integration.storage.test_scrub import (
    INDEX_LEAF,
    KEY,
    STATES,
    TABLE_LEAF,
    VICTIM,
    opened,
    overwrite_page,
    state_of,
    written,
)
from tests.integration.storage.test_sqlite_engine import flip

VALUE = b"the value of number %04d" % VICTIM


@pytest.fixture
async def malformed(tmp_path: Path) -> Path:
    """A folder with a page of rows that nobody can make sense of."""
    folder = tmp_path / "data"
    overwrite_page(await written(folder, StorageBatch(STATES)), VALUE, TABLE_LEAF)
    return folder


async def test_a_listing_of_malformed_pages_says_that_they_are(malformed: Path) -> None:
    engine = await opened(malformed)
    with pytest.raises(CorruptPages, match="malformed"):
        await engine.rows(0, 1 << 32, None, 1000)
    with pytest.raises(CorruptPages, match="malformed"):
        await engine.scan(b"", None, 1000, True, 1 << 30)
    await engine.close()


async def test_what_is_kept_aside_on_malformed_pages(tmp_path: Path) -> None:
    kept = {(b"kept", 5): Record(5, 5, True, b"the value that is kept aside")}
    overwrite_page(await written(tmp_path, StorageBatch(displaced=kept)), b"the value that is kept aside", TABLE_LEAF)
    engine = await opened(tmp_path)
    with pytest.raises(CorruptPages, match="malformed"):
        await engine.displaced_writes()
    await engine.close()


@pytest.mark.parametrize(("marker", "kind"), [(VALUE, TABLE_LEAF), (KEY, INDEX_LEAF)])
async def test_a_commit_that_meets_malformed_pages_is_the_last(tmp_path: Path, marker: bytes, kind: int) -> None:
    overwrite_page(await written(tmp_path, StorageBatch(STATES)), marker, kind)
    engine = await opened(tmp_path)
    with pytest.raises(CommitHitCorruption, match="malformed"):
        await engine.write(StorageBatch({KEY: state_of(VICTIM)}))
    with pytest.raises(CommitFailed):
        await engine.write(StorageBatch({b"another": state_of(1)}))
    engine.mark_corrupt("a commit failed")
    await engine.close()


def cut_in_half(database: Path) -> None:
    os.truncate(database, database.stat().st_size // 2)


def flip_in_head(database: Path) -> None:
    flip(database, b"SQLite format 3")


def flip_in_schema(database: Path) -> None:
    flip(database, b"CREATE TABLE records")


def flip_in_folder_row(database: Path) -> None:
    with closing(sqlite3.connect(f"file:{database}?mode=ro&immutable=1", uri=True)) as connection:
        (incarnation,) = connection.execute("SELECT incarnation FROM folder").fetchone()
    flip(database, incarnation.encode(), -1)


@pytest.mark.parametrize("damage", [cut_in_half, flip_in_head, flip_in_schema, flip_in_folder_row])
async def test_a_database_that_cannot_be_read_is_damaged_not_unusable(
    tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    """So that a node sets it aside, and learns all anew."""
    damage(await written(tmp_path, StorageBatch(STATES)))
    with pytest.raises(DataDirectoryCorrupt):
        await opened(tmp_path)


async def test_a_condemned_folder_is_set_aside_as_a_whole(malformed: Path) -> None:
    engine = await opened(malformed)
    engine.mark_corrupt("for this reason")
    assert len(await engine.load(list(STATES))) == len(STATES), "until it is closed it can be used"
    await engine.close()
    for _ in range(2):
        with pytest.raises(DataDirectoryCorrupt, match="for this reason"):
            await opened(malformed)
    rotten = (malformed / "kvstore.db").read_bytes()
    aside = SqliteEngine.set_aside(malformed)
    assert aside.read_bytes() == rotten
    assert (malformed / "to-be-set-aside.damaged-1").read_text() == "for this reason"
    engine = await opened(malformed)
    await engine.write(StorageBatch({KEY: state_of(VICTIM)}))
    assert (await engine.rows(0, 1 << 32, None, 1000)).complete
    engine.mark_corrupt("for another reason")
    await engine.close()
    assert SqliteEngine.set_aside(malformed).name == "kvstore.db.damaged-2"
    assert aside.read_bytes() == rotten, "nothing is deleted"
    assert (malformed / "to-be-set-aside.damaged-2").read_text() == "for another reason"


@pytest.mark.parametrize("renamed", range(4))
async def test_setting_aside_that_was_cut_short_is_gone_on_with(
    malformed: Path, monkeypatch: pytest.MonkeyPatch, renamed: int
) -> None:
    """Else a new database would be made beside the log of the old one, which SQLite would take for its own."""
    (malformed / "kvstore.db-wal").write_bytes(b"the log of the old database")
    (malformed / "log-cut-short").write_text("its log was damaged, too")
    rename = Path.rename
    left = renamed

    def rename_some(path: Path, target: Path) -> Path:
        nonlocal left
        left -= 1
        if left < 0:
            raise KeyboardInterrupt
        return rename(path, target)

    with monkeypatch.context() as patched:
        patched.setattr(Path, "rename", rename_some)
        with pytest.raises(KeyboardInterrupt):
            SqliteEngine.set_aside(malformed)
    with pytest.raises(DataDirectoryCorrupt, match="when it was last used"):
        await opened(malformed)
    SqliteEngine.set_aside(malformed)
    engine = await opened(malformed)
    assert engine.log_truncation_reason is None
    assert (await engine.rows(0, 1 << 32, None, 1000)).rows == []
    await engine.close()


async def test_the_note_is_the_folders_not_the_engines(tmp_path: Path) -> None:
    """It may be left behind by one that is closed, or never was opened."""
    engine = SqliteEngine(tmp_path)
    engine.mark_corrupt("for this reason")
    with pytest.raises(StorageError, match="for this reason"):
        await engine.open()
