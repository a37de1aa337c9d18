"""Concurrent writes share commits, and each keeps its own outcome. Commits are counted, not timed."""

import asyncio
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

import kvstore
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageError
from kvstore.storage.shared_file import group_commit
from kvstore.storage.shared_file.errors import FileBusy
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.group_commit import QueuedWrite, WriteQueue
from tests.support.interruptions import at_each_point
from tests.support.shared_files import putting, value_at


@pytest.fixture(autouse=True)
def _no_time_limit_for_a_group(monkeypatch):
    monkeypatch.setattr(group_commit, "GROUP_S_MAX", 600)


def commit_count(path):
    """Return SQLite's file change counter, which every commit increments. Call it while no lock is held."""
    with path.open("rb") as file:
        return int.from_bytes(file.read(28)[24:])


async def run_together(db, *calls):
    """Start the calls while the file is busy, so that all of them are queued when it becomes free."""
    store = db._store
    with store._file.guard:
        tasks = [asyncio.ensure_future(call) for call in calls]
        await asyncio.sleep(0)
    return await asyncio.gather(*tasks, return_exceptions=True)


async def test_concurrent_tasks_share_one_commit_and_a_single_write_has_its_own(db, path):
    before = commit_count(path)
    sums = await run_together(db, *(db.incr("n", timeout=60) for _ in range(50)))
    assert sums == list(range(1, 51))
    assert commit_count(path) == before + 1
    await db.put("alone", "1")
    assert commit_count(path) == before + 2


def test_threads_share_one_commit(path):
    with kvstore.open(path, timeout=60) as db, ThreadPoolExecutor(16) as pool:
        db.put("first", "1")
        before = commit_count(path)
        store = db._async._store
        with store._file.guard:
            writes = [pool.submit(db.put, f"k{number}", "v") for number in range(16)]
            while len(store._runner._state.get().writes._waiting) < 15:  # the first has left the queue, or soon will
                time.sleep(0.001)
        assert len({write.result().version for write in writes}) == db.count("k") == 16
        assert commit_count(path) <= before + 2


async def test_each_write_keeps_its_own_result_or_error(db, path):
    await db.put("text", "no number", idempotency_key="used")
    before = commit_count(path)
    created, exists, not_a_number, reused, first, replayed = await run_together(
        db,
        db.put("a", "1", create=True),
        db.put("a", "2", create=True),
        db.incr("text"),
        db.put("b", "other", idempotency_key="used"),
        db.incr("n", idempotency_key="new"),
        db.incr("n", idempotency_key="new"),
    )
    assert commit_count(path) == before + 1
    assert (await db.get("a")).version == created.version
    assert isinstance(exists, kvstore.Exists)
    assert isinstance(not_a_number, kvstore.KvstoreError)
    assert isinstance(reused, kvstore.KvstoreError)
    assert await db.get("b") is None
    assert first == replayed == 1


@pytest.fixture
def file(path):
    with closing(SharedFile(path)) as shared:
        shared.write(putting(b"old", b"0"))
        yield shared


def run_as_group(file, *works, before_start=lambda queue, writes: None):
    """Queue the writes, commit each as its own caller would, and return their results or errors."""
    queue = WriteQueue(file, (ValueError,))
    writes = [QueuedWrite(work) for work in works]
    for write in writes:
        queue.add(write)
    before_start(queue, writes)
    outcomes = []
    for write in writes:
        try:
            outcomes.append(queue.commit(write, time.monotonic() + 60))
        except (StorageError, ValueError) as error:
            outcomes.append(error)
    return outcomes


@pytest.mark.parametrize("position", [0, 1, 2])
def test_write_that_raises_is_rolled_back_without_the_rest_of_its_group(file, path, position):
    def failing(writing):
        putting(b"half", b"1")(writing)
        raise ValueError("half done")

    writes = [putting(b"a", b"1"), putting(b"b", b"2")]
    before = commit_count(path)
    writes.insert(position, failing)
    outcomes = run_as_group(file, *writes)
    assert isinstance(outcomes.pop(position), ValueError)
    assert outcomes[0] < outcomes[1] <= file.read(lambda reading: reading.last_version())
    assert [value_at(file, key) for key in (b"a", b"half", b"b")] == [b"1", None, b"2"]
    assert commit_count(path) == before + 1


def test_write_that_fills_the_disk_does_not_fail_the_rest_of_its_group(file):
    pages = file._connection.execute("PRAGMA page_count").fetchone()[0]
    file._connection.execute(f"PRAGMA max_page_count = {pages + 2}")
    outcomes = run_as_group(file, putting(b"a", b"1"), putting(b"large", b"." * 100_000), putting(b"b", b"2"))
    assert list(map(type, outcomes)) == [int, OutOfDiskSpace, int]
    assert [value_at(file, key) for key in (b"a", b"large", b"b")] == [b"1", None, b"2"]


def test_withdrawn_write_is_left_out_of_its_group(file):
    works = putting(b"a", b"1"), putting(b"b", b"2")
    run_as_group(file, *works, before_start=lambda queue, writes: queue.withdraw(writes[1]))
    assert [value_at(file, key) for key in (b"a", b"b")] == [b"1", None]


def test_no_write_is_acknowledged_before_the_commit(file, path):
    seen = []
    queued = []
    works = putting(b"a", b"1"), putting(b"b", b"2"), lambda _: seen.extend(write.is_done for write in queued)
    run_as_group(file, *works, before_start=lambda _, writes: queued.extend(writes))
    assert seen == [False] * 3


def test_write_is_applied_once_wherever_its_leader_is_interrupted(file, path):
    def add_one(writing):
        number = int(writing.entry(b"old").value) + 1
        putting(b"old", b"%d" % number)(writing)
        return number

    file._connection.execute("PRAGMA synchronous = OFF")  # The test makes hundreds of commits.
    queue = WriteQueue(file, ())
    with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as other, ThreadPoolExecutor(1) as thread:
        for number, interrupted in enumerate(at_each_point(ArithmeticError), 1):
            leader, follower = QueuedWrite(putting(b"a", b"1")), QueuedWrite(add_one)
            queue.add(leader)
            queue.add(follower)
            interrupted(partial(queue.commit, leader, time.monotonic() + 60))
            queue.withdraw(leader)
            other.executescript("BEGIN EXCLUSIVE; ROLLBACK")
            assert thread.submit(queue.commit, follower, time.monotonic() + 60).result() == number
            assert value_at(file, b"old") == b"%d" % number


def test_commit_blocked_by_a_reader_applies_none_of_the_writes(file, path):
    with closing(sqlite3.connect(path, isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM entries").fetchall()
        outcomes = run_as_group(file, putting(b"a", b"1"), putting(b"b", b"2"))
    assert list(map(type, outcomes)) == [FileBusy, FileBusy]
    assert value_at(file, b"a") is value_at(file, b"b") is None


def test_after_a_failed_commit_only_the_writes_that_changed_something_are_unknown(file, monkeypatch):
    def fail(connection, transaction):
        raise CommitFailed("the disk failed")

    monkeypatch.setattr(file, "_commit", fail)
    first, read_only, last = run_as_group(
        file, putting(b"a", b"1"), lambda writing: writing.entry(b"a"), putting(b"b", b"2")
    )
    assert type(first) is type(last) is CommitFailed
    assert read_only is None  # it ran again, and did not keep the uncommitted value
