"""Concurrent writes share commits, and each keeps its own outcome. Commits are counted, not timed."""

import asyncio
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import kvstore
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace
from kvstore.storage.shared_file import group_commit
from kvstore.storage.shared_file.errors import FileBusy
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.group_commit import WriteQueue
from tests.support.shared_files import putting, value_at


@pytest.fixture(autouse=True)
def _no_time_limit_for_a_group(monkeypatch):
    monkeypatch.setattr(group_commit, "GROUP_S_MAX", 600)


def commits(path):
    """Return SQLite's file change counter, which every commit increments. Call it while no lock is held."""
    with path.open("rb") as file:
        return int.from_bytes(file.read(28)[24:])


async def together(db, *calls):
    """Start the calls while the file is busy, so that all of them are queued when it becomes free."""
    store = db._store
    with store._file.guard:
        tasks = [asyncio.ensure_future(call) for call in calls]
        await asyncio.sleep(0)
    return await asyncio.gather(*tasks, return_exceptions=True)


async def test_tasks_share_one_commit_and_a_lone_write_has_its_own(db, path):
    before = commits(path)
    sums = await together(db, *(db.incr("n", timeout=60) for _ in range(50)))
    assert sums == list(range(1, 51))
    assert commits(path) == before + 1
    await db.put("alone", "1")
    assert commits(path) == before + 2


def test_threads_share_one_commit(path):
    with kvstore.open(path, timeout=60) as db, ThreadPoolExecutor(16) as pool:
        db.put("first", "1")
        before = commits(path)
        store = db._async._store
        with store._file.guard:
            writes = [pool.submit(db.put, f"k{number}", "v") for number in range(16)]
            while len(store._runner._worker.writes._waiting) < 15:  # the first has left the queue, or soon will
                time.sleep(0.001)
        assert len({write.result().version for write in writes}) == db.count("k") == 16
        assert commits(path) <= before + 2


async def test_each_write_keeps_its_own_result_or_error(db, path):
    await db.put("text", "no number", idempotency_key="used")
    before = commits(path)
    created, exists, no_number, reused, first, repeated = await together(
        db,
        db.put("a", "1", create=True),
        db.put("a", "2", create=True),
        db.incr("text"),
        db.put("b", "other", idempotency_key="used"),
        db.incr("n", idempotency_key="new"),
        db.incr("n", idempotency_key="new"),
    )
    assert commits(path) == before + 1
    assert (await db.get("a")).version == created.version
    assert isinstance(exists, kvstore.Exists)
    assert isinstance(no_number, kvstore.KvstoreError)
    assert isinstance(reused, kvstore.KvstoreError)
    assert await db.get("b") is None
    assert first == repeated == 1


@pytest.fixture
def file(path):
    with closing(SharedFile(path)) as shared:
        shared.write(putting(b"old", b"0"))
        yield shared


def run_as_group(file, *works, before_start=lambda futures: None):
    scheduled = []
    queue = WriteQueue(file, scheduled.append)
    futures = [queue.submit(work) for work in works]
    before_start(futures)
    for step in scheduled:
        step()
    return futures


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_write_that_raises_is_undone_alone(file, path, position):
    def failing(writing):
        putting(b"half", b"1")(writing)
        raise ValueError("half done")

    works = [putting(b"a", b"1"), putting(b"b", b"2")]
    before = commits(path)
    works.insert(position, failing)
    futures = run_as_group(file, *works)
    assert isinstance(futures.pop(position).exception(), ValueError)
    assert futures[0].result() < futures[1].result() <= file.read(lambda reading: reading.last_version())
    assert [value_at(file, key) for key in (b"a", b"half", b"b")] == [b"1", None, b"2"]
    assert commits(path) == before + 1


def test_a_write_that_fills_the_disk_does_not_fail_the_others(file):
    pages = file._connection.execute("PRAGMA page_count").fetchone()[0]
    file._connection.execute(f"PRAGMA max_page_count = {pages + 2}")
    futures = run_as_group(file, putting(b"a", b"1"), putting(b"large", b"." * 100_000), putting(b"b", b"2"))
    assert [type(future.exception()) for future in futures] == [type(None), OutOfDiskSpace, type(None)]
    assert [value_at(file, key) for key in (b"a", b"large", b"b")] == [b"1", None, b"2"]


def test_a_cancelled_write_is_left_out(file):
    run_as_group(file, putting(b"a", b"1"), putting(b"b", b"2"), before_start=lambda futures: futures[1].cancel())
    assert [value_at(file, key) for key in (b"a", b"b")] == [b"1", None]


def test_no_write_is_acknowledged_before_the_commit(file, path):
    seen = []
    before = commits(path)

    def observe(futures):
        for future in futures:
            future.add_done_callback(lambda _: seen.append((file._connection.in_transaction, commits(path))))

    run_as_group(file, putting(b"a", b"1"), lambda writing: None, putting(b"b", b"2"), before_start=observe)
    assert seen == [(False, before + 1)] * 3


def test_a_commit_that_a_reader_blocks_applies_none_of_the_writes(file, path):
    with closing(sqlite3.connect(path, isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM entries").fetchall()
        futures = run_as_group(file, putting(b"a", b"1"), putting(b"b", b"2"))
    assert [type(future.exception()) for future in futures] == [FileBusy, FileBusy]
    assert value_at(file, b"a") is value_at(file, b"b") is None


def test_after_a_failed_commit_only_the_writes_that_changed_something_are_unknown(file, monkeypatch):
    def fail(connection):
        raise CommitFailed("the disk failed")

    monkeypatch.setattr(file, "_commit", fail)
    first, looking, last = run_as_group(
        file, putting(b"a", b"1"), lambda writing: writing.entry(b"a"), putting(b"b", b"2")
    )
    assert type(first.exception()) is type(last.exception()) is CommitFailed
    assert looking.result() is None  # it ran again, and did not keep the uncommitted value
