"""Tests keys and values in a file opened with kvstore.open(), including busy, corrupt and foreign files."""

import asyncio
import gc
import os
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Get
from kvstore.backends.file import listing
from kvstore.backends.store import PageCount
from kvstore.client.async_client import AsyncClient
from tests.integration.kvstore.backends.file.conftest import OpenClient, ShiftedClock


async def test_get_returns_the_value_with_its_metadata_and_receipt(db: AsyncClient) -> None:
    written = await db.put("a/ä", "text", content_type="text/plain", consistency="weak", w="all")
    found = await db.get("a/ä", r=1)
    assert found is not None
    assert (found.key, found.text, found.content_type, found.version) == ("a/ä", "text", "text/plain", written.version)
    assert (written.level, written.acks, written.replicas) == ("weak", 1, 1)
    assert found.receipt == kvstore.Receipt(level="strong", n=1, needed=1, acks=1)
    weak = await db.get("a/ä", consistency="eventual")
    assert weak is not None
    assert weak.receipt is not None
    assert (weak.receipt.level, weak.receipt.age is not None) == ("eventual", True)
    assert await db.get("b") is None


async def test_clients_of_one_file_see_each_others_writes_and_versions_increase(open_client: OpenClient) -> None:
    first = await open_client()
    second = await open_client()
    versions = [(await client.put("a", b"%d" % number)).version for number in range(4) for client in (first, second)]
    versions += [
        (await first.delete("a")).version,
        (await second.delete("a")).version,
        (await first.put("a", "x")).version,
    ]
    assert versions == sorted(set(versions))
    assert all(len(version) == 16 for version in versions)
    found = await second.get("a")
    assert found is not None
    assert found.text == "x"


async def test_malformed_version_is_rejected(db: AsyncClient) -> None:
    with pytest.raises(kvstore.BadRequest, match="pass the version that a read or a write returned"):
        await db.put("a", "x", if_match="12")


@pytest.mark.parametrize("call", ["get", "count", "watch"])
async def test_read_from_before_a_clock_step_does_not_expire_a_later_value(
    db: AsyncClient, clock: ShiftedClock, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """Only the call's first reading of the clock is ahead, as if the put had followed it after a step back."""
    await db.put("k", "x", ttl=60)
    ahead_ms = iter([clock.wall_ms() + 61_000])
    wall_ms = clock.wall_ms
    monkeypatch.setattr(clock, "wall_ms", lambda: next(ahead_ms, 0) or wall_ms())
    if call == "watch":
        async with db.watch("k"):
            pass
    else:
        await (db.batch([Get("k")]) if call == "get" else db.count("k"))
    assert await db.exists("k")


async def test_expired_keys_stay_expired_when_the_clock_is_set_back(db: AsyncClient, clock: ShiftedClock) -> None:
    for key in ("got", "listed", "batched", "put over", "swept"):
        await db.put(key, "x", ttl=60, fence=None)
    await db.put("stays", "x")
    found = await db.get("got")
    assert found is not None
    assert found.expires_in is not None
    assert 59 < found.expires_in <= 60

    clock.wall_shift_ms = 61_000
    assert await db.get("got") is None
    assert [entry.key async for entry in db.list(prefix="listed")] == []
    assert await db.batch([Get("batched")]) == [None]
    with pytest.raises(kvstore.VersionMismatch):
        await db.put("put over", "y", if_match="*")
    await db.put("stays", "y")  # A write also removes expired keys that no call has read.

    clock.wall_shift_ms = 0
    assert [entry.key async for entry in db.list()] == ["stays"]
    for key in ("got", "listed", "batched", "put over", "swept"):
        assert await db.get(key) is None, key


async def test_corrupt_value_raises_an_error_instead_of_reading_as_missing(db: AsyncClient, path: Path) -> None:
    await db.put("a", "1")
    await db.put("b", "2")
    connection = sqlite3.connect(path)
    connection.execute("UPDATE entries SET value = x'39' WHERE key = x'61'")
    connection.commit()
    connection.close()
    with pytest.raises(kvstore.ReadFailed, match="is corrupt") as failure:
        await db.get("a")
    assert failure.value.code == "damaged"
    results = await db.batch([Get("a"), Get("b")])
    assert isinstance(results[0], kvstore.ReadFailed)
    assert isinstance(results[1], kvstore.Value)
    with pytest.raises(kvstore.ReadFailed):
        [entry async for entry in db.list(values=True)]
    await db.put("a", "3")
    found = await db.get("a")
    assert found is not None
    assert found.text == "3"


async def test_call_waits_for_a_locked_file_until_its_deadline(db: AsyncClient, path: Path) -> None:
    await db.put("a", "1")
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("BEGIN EXCLUSIVE")
    with pytest.raises(kvstore.Overloaded, match="Nothing was read or written") as caught:
        await db.put("a", "2", timeout=0.1)
    assert caught.value.outcome == "not-applied"
    with pytest.raises(kvstore.ReadTimedOut):
        await db.get("a", timeout=0.1)
    waiting = asyncio.ensure_future(db.put("a", "3"))
    await asyncio.sleep(0)
    connection.execute("COMMIT")
    connection.close()
    await waiting
    found = await db.get("a")
    assert found is not None
    assert found.text == "3"


async def test_cancelled_write_is_applied_completely_or_not_at_all(db: AsyncClient) -> None:
    for number in range(20):
        writing = asyncio.ensure_future(db.put(f"a{number}", "1"))
        for _ in range(number % 4):
            await asyncio.sleep(0)
        writing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing
        await db.put("after", "1")
    assert {entry.size async for entry in db.list()} == {1}


async def test_cancelled_call_on_a_busy_file_logs_nothing(
    db: AsyncClient, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    gc.collect()
    caplog.clear()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("BEGIN EXCLUSIVE")
        for _ in range(20):
            writing = asyncio.ensure_future(db.put("a", "1"))
            await asyncio.sleep(0)
            time.sleep(0.002)  # noqa: ASYNC251 - the worker thread must find the file busy before the loop runs
            writing.cancel()
            await asyncio.wait([writing])
    await db.put("after", "1")
    gc.collect()
    assert not caplog.records


async def test_client_whose_entry_is_cancelled_ends_its_thread(path: Path) -> None:
    client, before = kvstore.open_async(path), set(threading.enumerate())
    entry = asyncio.create_task(client.__aenter__())
    await asyncio.sleep(0)
    (thread,) = set(threading.enumerate()) - before
    entry.cancel()
    await asyncio.to_thread(thread.join, 30)
    assert (entry.cancelled(), thread.is_alive()) == (True, False)


def test_foreign_file_and_memory_path_are_rejected(path: Path) -> None:
    path.write_text("not a database")
    with kvstore.open(path) as db, pytest.raises(kvstore.BadRequest, match="Nothing was changed") as caught:
        db.get("a")
    assert caught.value.code == "bad-file"
    assert path.read_text() == "not a database"
    with pytest.raises(ValueError, match="needs the path of a file"):
        kvstore.open(":memory:")


def test_threads_share_a_sync_client_and_exclude_each_other_with_a_lock(path: Path) -> None:
    with kvstore.open(path) as db:

        def count() -> None:
            for _ in range(10):
                with db.lock("l") as lock:
                    found = db.get("n")
                    db.put("n", str(int(found.text) + 1 if found else 1), fence=lock)

        threads = [threading.Thread(target=count) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        found = db.get("n")
        assert found is not None
        assert found.text == "40"
    with kvstore.open(str(path)) as db:
        assert [entry.key for entry in db.list()] == ["n"]


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_forked_child_can_use_the_async_client_of_its_parent(path: Path) -> None:
    db = kvstore.open_async(path)
    asyncio.run(db.put("a", "parent"))
    child = os.fork()
    if child == 0:
        code = 1
        try:
            asyncio.run(db.put("b", "child"))
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

    async def list_keys() -> list[str]:
        found = [entry.key async for entry in db.list()]
        await db.close()
        return found

    assert asyncio.run(list_keys()) == ["a", "b"]


@pytest.mark.parametrize("call", ["list", "count", "delete_prefix"])
async def test_range_calls_page_through_expired_keys_and_keep_fencing_tokens_and_events(
    db: AsyncClient, clock: ShiftedClock, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    monkeypatch.setattr("kvstore.backends.file.listing.LIST_LIMIT_MAX", 3)
    monkeypatch.setattr("kvstore.backends.file.listing.COUNTED_ROWS_MAX", 3)
    expiring, lasting = [f"a{number}" for number in range(7)], [f"b{number}" for number in range(7)]
    async with db.lock("l") as lock:
        stale = lock.fenced
    async with db.lock("l") as lock:
        for key in expiring + lasting:
            await db.put(key, "", ttl=60 if key in expiring else None, fence=lock if key.endswith("1") else None)
    async with db.watch() as watch:
        clock.wall_shift_ms = 61_000
        if call == "list":
            assert [entry.key async for entry in db.list(reverse=True)] == lasting[::-1]
        elif call == "count":
            assert await db.count() == len(lasting)
        assert await db.delete_prefix("", all=True) == len(lasting)
        events = [await anext(watch) for _ in expiring + lasting]
    expected = dict.fromkeys(expiring, "expire") | dict.fromkeys(lasting, "delete")
    assert {event.key: event.kind for event in events} == expected
    clock.wall_shift_ms = 0
    assert await db.count() == 0
    for key in ("a1", "b1"):
        with pytest.raises(kvstore.ConditionFailed):
            await db.put(key, "", fence=stale)


@pytest.mark.parametrize("change", ["version = version + 1", "expires_at_ms = 'text'"])
async def test_count_detects_a_corrupt_row(db: AsyncClient, path: Path, change: str) -> None:
    await db.batch([kvstore.Put(key, "") for key in "abc"])
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(f"UPDATE entries SET {change} WHERE key = x'62'")
    with pytest.raises(kvstore.ReadFailed, match="b'b' is corrupt"):
        await db.count()


async def test_page_of_a_count_is_limited_by_its_expired_keys_and_not_by_its_live_keys(
    db: AsyncClient, clock: ShiftedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.backends.file.listing.DELETED_ROWS_MAX", 2)
    await db.batch([kvstore.Put(key, "", ttl=60 if key in "cgi" else None) for key in "abcdefghij"])
    clock.wall_shift_ms = 61_000
    pages = []
    count_page = listing.count_page

    def record_page(*arguments: Any, **keywords: Any) -> PageCount:
        pages.append(count_page(*arguments, **keywords))
        return pages[-1]

    monkeypatch.setattr(listing, "count_page", record_page)
    assert await db.count() == 7
    assert pages == [(5, "g"), (2, None)]
