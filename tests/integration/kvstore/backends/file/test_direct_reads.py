"""A get that runs in the calling thread has the same guarantees as a get that runs in a transaction."""

import asyncio
import os
import shutil
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing

import pytest

import kvstore
from kvstore.backends.file.store import FileStore
from kvstore.client.sync.client import Client
from kvstore.storage.filesystem_check import has_reliable_ctime
from kvstore.storage.shared_file import direct
from tests.support.requirements import cannot_run

SPILLING_WRITER = """
import sqlite3, sys
other = sqlite3.connect(sys.argv[1], isolation_level=None)
other.execute("PRAGMA cache_size = 1")
other.execute("BEGIN")
other.execute("DELETE FROM entries WHERE key != ?", (b"a",))
print("spilled", flush=True)
sys.stdin.read()
"""


def snapshot_of(db):
    return db._direct._file._direct._snapshot


@pytest.fixture(params=["unlocked", "locked"])
def warm_up(request, tmp_path, monkeypatch):
    """Return a function that reads until the client uses the kind of direct read under test."""
    if request.param == "locked":
        monkeypatch.setattr(direct, "has_reliable_ctime", lambda _: False)
    elif not has_reliable_ctime(str(tmp_path)):
        cannot_run("this file system has no unlocked reads")

    def read_repeatedly(db):
        for _ in range(2 * direct.READS_BEFORE_SNAPSHOT):
            db.get("a")
        while request.param == "unlocked" and snapshot_of(db) is None:
            db.get("a")

    return read_repeatedly


@pytest.fixture
def db(path, clock):
    with Client(FileStore(path, clock=clock)) as client:
        client.put("a", "first value")
        yield client


def test_direct_get_needs_no_other_thread_and_matches_a_transactional_get(db, warm_up, monkeypatch):
    (expected,) = db.batch([kvstore.Get("a")])
    warm_up(db)
    with monkeypatch.context() as patch:
        patch.setattr(db, "_run", lambda _: pytest.fail("the get went to the background thread"))
        assert db.get("a") == db.get("a", timeout=1) == expected
        assert db.get("a", consistency="weak").receipt.level == "weak"
        assert db.get("absent") is None
    assert db.get("a", newer_than=expected) is None
    for key in ("", "a\0", "\ud800"):
        with pytest.raises(kvstore.BadRequest):
            db.get(key)
    db.close()
    with pytest.raises(RuntimeError, match="closed"):
        db.get("a")


def test_get_sees_every_acknowledged_write_of_another_client(db, path, warm_up):
    with kvstore.open(path) as other:
        for number in range(5):
            warm_up(db)
            other.put("a", str(number))
            assert db.get("a").text == str(number)


def test_get_never_sees_the_pages_of_an_unfinished_or_crashed_transaction(db, path, warm_up):
    db.batch([kvstore.Put(f"k{number:03}", b"." * 1_000) for number in range(400)])
    warm_up(db)
    command = [sys.executable, "-c", SPILLING_WRITER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline() == b"spilled\n"
        with pytest.raises(kvstore.ReadTimedOut):
            db.get("k100", timeout=0.05)
        writer.kill()
    assert all(db.get(f"k{number:03}") is not None for number in range(400))


def test_corrupt_value_is_detected(db, path, warm_up):
    warm_up(db)
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("UPDATE entries SET value = ?", (b"first valuf",))
    with pytest.raises(kvstore.ReadFailed) as failure:
        db.get("a")
    assert failure.value.code == "damaged"


@pytest.mark.parametrize("is_replaced", [False, True])
def test_removed_or_replaced_file_is_detected(db, path, warm_up, is_replaced):
    copy = shutil.copy(path, path.with_name("copy.db"))
    warm_up(db)
    os.replace(copy, path) if is_replaced else path.unlink()
    for _ in range(2):
        with pytest.raises(kvstore.BadRequest, match="removed or replaced"):
            db.get("a")


def test_expired_value_stays_expired_when_the_clock_is_set_back(db, clock, warm_up):
    db.put("a", "brief", ttl=60)
    warm_up(db)
    clock.wall_shift_ms = 61_000
    assert db.get("a") is None
    clock.wall_shift_ms = 0
    assert db.get("a") is None


def test_get_sees_changes_in_a_write_ahead_log(db, path):
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("PRAGMA journal_mode = wal")
        while time.time() < path.stat().st_ctime + 0.05:
            db.get("a")
        assert all(db.get("a") for _ in range(2 * direct.READS_BEFORE_SNAPSHOT))
        other.execute("DELETE FROM entries")
        assert db.get("a") is None


def test_file_change_time_is_not_trusted_after_the_system_clock_is_set_back(db, warm_up, monkeypatch):
    warm_up(db)
    real_ns = time.time_ns
    real_coarse_ns = time.clock_gettime_ns
    hour_ns = 3_600 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() - hour_ns)
    monkeypatch.setattr(time, "clock_gettime_ns", lambda clock: real_coarse_ns(clock) - hour_ns)
    for _ in range(2 * direct.READS_BEFORE_SNAPSHOT):
        assert db.get("a").text == "first value"
        assert snapshot_of(db) is None


def test_timeout_raised_by_a_signal_handler_reaches_the_caller(db, warm_up, monkeypatch):
    warm_up(db)

    def interrupted(path):
        raise TimeoutError

    monkeypatch.setattr(direct, "_stamp_of", interrupted)
    with pytest.raises(TimeoutError):
        db.get("a")


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_fork_is_safe_while_another_thread_reads(db, warm_up):
    warm_up(db)
    stop = threading.Event()

    def keep_reading():
        while not stop.is_set():
            db.get("a")

    reader = threading.Thread(target=keep_reading)
    reader.start()
    try:
        for number in range(3):
            if (child := os.fork()) == 0:
                code = 1
                try:
                    warm_up(db)
                    db.put("a", str(number))
                    code = int(db.get("a").text != str(number))
                finally:
                    os._exit(code)
            assert os.waitpid(child, 0)[1] == 0
            assert db.get("a").text == str(number)
    finally:
        stop.set()
        reader.join()


async def test_event_loop_runs_while_a_get_waits_for_a_locked_file(open_client, path):
    db = await open_client()
    await db.put("a", "1")
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN EXCLUSIVE")
        reading = asyncio.ensure_future(db.get("a", timeout=60))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not reading.done()
    assert (await reading).text == "1"


async def test_task_that_polls_a_key_lets_other_tasks_run(open_client):
    db = await open_client()
    has_run = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_run.set)
    for _ in range(100):
        await db.get("a")
    assert has_run.is_set()


@pytest.mark.extended
def test_greenlets_read_and_write_through_one_client(path):
    program = f"""
from gevent import monkey
monkey.patch_all()
import gevent, kvstore

def count(key):
    for number in range(3):
        db.put(key, str(number))
        assert all(db.get(key).text == str(number) for _ in range(50))

with kvstore.open({str(path)!r}, timeout=60) as db:
    gevent.joinall([gevent.spawn(count, f"k{{number}}") for number in range(8)], raise_error=True)
    gevent.spawn(db.put, "flag", "set")
    while db.get("flag") is None:  # This must let the writer run.
        pass
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
