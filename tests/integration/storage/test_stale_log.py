"""SqliteEngine refuses a write-ahead log from an earlier copy pass, and accepts every log that a crash can leave."""

import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import pytest

from kvstore.storage.engine import DataDirectoryUnusable, StaleLog, StorageBatch
from kvstore.storage.log_finding import LogFinding
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite.data_directory import COMMIT_COUNT_NAME, DATABASE_NAME, LOG_INDEX_NAME, LOG_NAME
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.journals.state_journal import ROWS_MIN
from tests.integration.storage.database_files import (
    PAGE_BYTES,
    TABLE_LEAF,
    open_engine,
    overwrite_page,
    run_sql,
    write_database,
)
from tests.integration.storage.sample_states import STATES, key_of, state_of
from tests.support.data_files import read_data_files
from tests.support.tiers import extended

Work = Callable[[SqliteEngine], Awaitable[object]]


async def write_to_journal(engine: SqliteEngine) -> None:
    for size in range(5):
        await engine.write(StorageBatch(states={key_of(number): state_of(number, size) for number in range(ROWS_MIN)}))


async def write_to_rows(engine: SqliteEngine) -> None:
    await write_to_journal(engine)
    await engine.flush_journal()


async def write_to_both(engine: SqliteEngine) -> None:
    await write_to_rows(engine)
    await write_to_journal(engine)


async def compact(engine: SqliteEngine) -> None:
    await engine.compact(None, 100)


each_kind_of_log = pytest.mark.parametrize("work", [write_to_journal, write_to_rows, write_to_both, compact])


async def copy_while_running(source: Path, copy: Path, work: Work) -> SqliteEngine:
    """Copy a data directory whose log holds only `work`, and return its engine, which is still open."""
    await write_database(source, StorageBatch(states=STATES))
    engine = await open_engine(source)
    await work(engine)
    shutil.copytree(source, copy)
    return engine


async def assert_refused_unchanged(directory: Path, error: type[Exception], message: str) -> None:
    before = read_data_files(directory)
    with pytest.raises(error, match=message):
        await open_engine(directory)
    assert read_data_files(directory) == before


@each_kind_of_log
@pytest.mark.parametrize("later_keys", [1, extended(2_000)])
@pytest.mark.parametrize("has_index", [True, False])
async def test_log_of_the_first_pass_is_refused_until_it_is_removed(
    tmp_path: Path, work: Work, later_keys: int, has_index: bool
) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    engine = await copy_while_running(source, copy, work)
    final = {key_of(number): state_of(number, 300) for number in range(later_keys)}
    await engine.write(StorageBatch(states=final))
    await engine.close()
    shutil.copytree(source, copy, dirs_exist_ok=True)
    if not has_index:
        (copy / LOG_INDEX_NAME).unlink()
    await assert_refused_unchanged(copy, StaleLog, f"Move {LOG_NAME} and {LOG_INDEX_NAME} out of")
    (copy / LOG_NAME).unlink()
    (copy / LOG_INDEX_NAME).unlink(missing_ok=True)
    engine = await open_engine(copy)
    assert await engine.load(list(final)) == final
    assert not LogFinding.load(engine.metadata).loss
    await engine.close()


async def test_log_of_a_compaction_is_refused_although_its_pages_fit_the_database(tmp_path: Path) -> None:
    """Rows that are overwritten at the same size stay in their pages, so SQLite's integrity check passes."""
    source, copy = tmp_path / "source", tmp_path / "copy"
    engine = await copy_while_running(source, copy, compact)
    promised = {key: ReplicaState(state.promised + 1, state.record) for key, state in STATES.items()}
    await engine.write(StorageBatch(states=promised))
    await engine.close()
    shutil.copytree(source, copy, dirs_exist_ok=True)
    await assert_refused_unchanged(copy, StaleLog, "older than the database")


async def test_log_of_the_first_pass_is_refused_if_only_a_compaction_has_followed(tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    engine = await copy_while_running(source, copy, write_to_rows)
    await compact(engine)
    await engine.close()
    shutil.copytree(source, copy, dirs_exist_ok=True)
    await assert_refused_unchanged(copy, StaleLog, "older than the database")


@each_kind_of_log
async def test_log_of_another_database_is_refused(tmp_path: Path, work: Work) -> None:
    await (await copy_while_running(tmp_path / "source", tmp_path / "copy", work)).close()
    await write_database(tmp_path / "other", StorageBatch(states={key_of(1): state_of(1)}))
    shutil.copytree(tmp_path / "other", tmp_path / "copy", dirs_exist_ok=True)
    await assert_refused_unchanged(tmp_path / "copy", StaleLog, "belongs to another one")


@each_kind_of_log
async def test_own_log_is_accepted_whichever_pages_a_checkpoint_has_copied(tmp_path: Path, work: Work) -> None:
    """A power cut keeps any subset of a checkpoint's pages, and can leave an earlier commit count and no index."""
    crashed = tmp_path / "crashed"
    engine = await copy_while_running(tmp_path / "source", crashed, work)
    expected = await engine.load(list(STATES))
    await engine.close()
    shutil.copytree(crashed, tmp_path / "checkpointed")
    run_sql(tmp_path / "checkpointed" / DATABASE_NAME, "PRAGMA wal_checkpoint")
    after = (tmp_path / "checkpointed" / DATABASE_NAME).read_bytes()
    random = Random(1)
    for number, share in enumerate([0, 1, 1, *[0.5] * 6, *[0.9] * 6]):
        directory = shutil.copytree(crashed, tmp_path / str(number))
        with (directory / DATABASE_NAME).open("r+b") as database:
            for offset in range(0, len(after), PAGE_BYTES):
                if random.random() < share:
                    database.seek(offset)
                    database.write(after[offset : offset + PAGE_BYTES])
        if number % 2:
            (directory / LOG_INDEX_NAME).unlink()
            (directory / COMMIT_COUNT_NAME).unlink()
        engine = await open_engine(directory)
        assert await engine.load(list(STATES)) == expected
        assert not LogFinding.load(engine.metadata).loss
        await engine.close()


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("PRAGMA user_version = 99", "Start the node with the newer release"),
        ("PRAGMA user_version = 1", "Export the data"),
        ("PRAGMA application_id = 1", "Choose another data directory"),
        ("UPDATE facts SET checksum = 0", "copy it again while its node is stopped"),
        ("UPDATE state_journal SET entry = zeroblob(500)", "copy it again while its node is stopped"),
        ("ALTER TABLE hints RENAME COLUMN sole TO other", "copy it again while its node is stopped"),
    ],
)
async def test_refused_database_and_its_log_stay_unchanged(tmp_path: Path, statement: str, message: str) -> None:
    async def work(engine: SqliteEngine) -> None:
        await write_to_journal(engine)
        run_sql(tmp_path / "source" / DATABASE_NAME, statement)

    await (await copy_while_running(tmp_path / "source", tmp_path / "copy", work)).close()
    await assert_refused_unchanged(tmp_path / "copy", DataDirectoryUnusable, message)


async def test_failed_repair_after_lost_commits_changes_neither_database_nor_log(tmp_path: Path) -> None:
    async def work(engine: SqliteEngine) -> None:
        await engine.write(StorageBatch(metadata={"name": b"value"}))
        for statement in ("PRAGMA user_version = 4", "CREATE TABLE lost (value)"):
            run_sql(tmp_path / "source" / DATABASE_NAME, statement)

    copy = tmp_path / "copy"
    await (await copy_while_running(tmp_path / "source", copy, work)).close()
    log = (copy / LOG_NAME).read_bytes()
    (copy / LOG_NAME).write_bytes(log[:-PAGE_BYTES])
    overwrite_page(copy / DATABASE_NAME, b"the value of number 0200", TABLE_LEAF)
    content = (copy / DATABASE_NAME).read_bytes()
    with pytest.raises(DataDirectoryUnusable, match="inconsistent with the database"):
        await open_engine(copy)
    assert (copy / DATABASE_NAME).read_bytes() == content
    assert (copy / LOG_NAME).read_bytes() == log[:-PAGE_BYTES]
