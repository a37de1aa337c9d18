"""Tests how a file and etcd forget locks, tokens and votes, in the cases that the specification cannot reach."""

import asyncio
import sqlite3
import subprocess
import sys
import time
from base64 import b64decode
from contextlib import closing

import pytest
import time_machine

import kvstore
from kvstore.backends.engines.etcd import Etcd
from kvstore.cluster.model.locks.state import RECENT_MAX
from tests.e2e.cluster.mixed_cluster import unpack_release
from tests.support.etcd import to_base64

DAY_S = 86_400


class Store:
    """A file or an etcd, and the wall clock of its clients."""

    def __init__(self, path, etcd, traveller):
        self.path, self.etcd, self.traveller = path, etcd, traveller
        self.address = etcd.address if etcd else f"file:{path}"

    def connect(self):
        return kvstore.connect_async(self.address, timeout=30)

    def rows(self, part):
        if self.etcd:
            found = self.etcd.call("kv/range", key=to_base64("\0"), range_end=to_base64("\0"), keys_only=True)
            return sum(part in b64decode(each["key"]) for each in found["kvs"])
        with closing(sqlite3.connect(self.path)) as file:
            return sum(
                part in key for (key,) in file.execute("SELECT key FROM entries UNION SELECT key FROM registers")
            )

    async def skip_days(self, days, clients=1):
        """Move the clock, and then have a few clients write once each."""
        self.traveller.shift(days * DAY_S)
        for _ in range(clients):
            async with self.connect() as db:
                await db.put("unrelated", "")


@pytest.fixture(params=["file", "etcd"])
def store(request, tmp_path):
    etcd = request.getfixturevalue("etcd") if request.param == "etcd" else None
    if etcd:
        etcd.call("kv/deleterange", key=to_base64("\0"), range_end=to_base64("\0"))
    with time_machine.travel(time.time()) as traveller:
        yield Store(tmp_path / "app.db", etcd, traveller)


only_on_etcd = pytest.mark.parametrize("store", ["etcd"], indirect=True)
only_on_file = pytest.mark.parametrize("store", ["file"], indirect=True)


async def delete_under_lock(db, key, name="lock", permits=1):
    async with db.lock(name, ttl=600, permits=permits) as lock:
        await db.delete(key, fence=lock)
        return lock.fenced


async def assert_fenced(db, key, fence):
    with pytest.raises(kvstore.Fenced):
        await db.put(key, "late", fence=fence)


@pytest.mark.quick_on("file")
async def test_short_lived_clients_forget_locks_and_tokens_whatever_the_clock_does(store, monkeypatch):
    monkeypatch.setattr("kvstore.backends.file.sweeper.STEP_ROWS", 4)
    monkeypatch.setattr("kvstore.backends.engines.sweeper.STEP_KEYS", 4)
    async with store.connect() as db:
        stale = await delete_under_lock(db, "order/9", "order/9")
        for number in range(10):
            last = await delete_under_lock(db, f"order/{number}", f"order/{number}")
        await db.put("live", "v", fence=last)
        await store.skip_days(0.9, clients=4)
        assert store.rows(b"order/") == 20
        await store.skip_days(0.2, clients=4)
        assert (store.rows(b"order/"), store.rows(b"live")) == (0, 2 if store.etcd else 1)
        await store.skip_days(-5)
        await assert_fenced(db, "order/9", stale)
        assert (await delete_under_lock(db, "live", "order/9")).fence > last.fence
        await assert_fenced(db, "order/9", stale)


@pytest.mark.quick_on("file")
async def test_holders_keep_their_tokens_for_months(store):
    async with store.connect() as db:
        stale = await delete_under_lock(db, "own", permits=2)
        async with db.lock("lock", ttl=600, permits=2) as oldest:
            await db.delete("own", fence=oldest)
            await delete_under_lock(db, "shared", permits=2)
            await store.skip_days(90)
            assert (store.rows(b"own"), store.rows(b"shared")) == (0, 1)
            released = [await delete_under_lock(db, "other", permits=2) for _ in range(10)]
            await assert_fenced(db, "own", stale)
            await assert_fenced(db, "shared", oldest)
            await db.put("own", "v", fence=oldest)
            await db.put("own", "v", fence=released[0])
        await store.skip_days(0.1)
        assert store.rows(b"shared") == 0


@only_on_etcd
@pytest.mark.parametrize("delayed", ["write", "grant"])
async def test_commit_that_is_delayed_beyond_a_purge_fails(store, monkeypatch, delayed):
    commit, sent = Etcd.commit, []

    async def hold_back(engine, *arguments):
        sent.append((engine, *arguments))
        return 1

    async with store.connect() as db:
        stale = await delete_under_lock(db, "other")
    async with store.connect() as db:
        with monkeypatch.context() as patch:
            patch.setattr(Etcd, "commit", hold_back)
            await (db.put("key", "late", fence=stale) if delayed == "write" else db.lock("new", ttl=600).acquire())
        await delete_under_lock(db, "key")
        await delete_under_lock(db, "key", "new")
        await store.skip_days(2)
        assert store.rows(b"key") == store.rows(b"new") == 0
        assert await commit(*sent[0]) is None


@only_on_etcd
async def test_listing_does_not_read_all_free_locks(store, monkeypatch):
    monkeypatch.setattr("kvstore.backends.engines.locks.UNINDEXED_KEYS_MAX", 2)
    scan, scanned = Etcd.scan, []

    async def counting(*arguments, **options):
        found = await scan(*arguments, **options)
        scanned.extend(found.cells)
        return found

    async with store.connect() as db, db.lock("z/é#", ttl=600):
        for number in range(10):
            await delete_under_lock(db, "key", f"order/{number}")
        monkeypatch.setattr(Etcd, "scan", counting)
        assert [each.name for each in await db.locks()] == ["z/é#"]
        assert len(scanned) == 5


@pytest.mark.extended
@only_on_etcd
async def test_vote_expires_before_its_lease_which_frees_it_if_nobody_reads_it(store):
    async with store.connect() as db, asyncio.timeout(60):
        await db.vote("unread", "x", ttl=0.1)
        await db.vote("read", "x", ttl=0.1)
        while not (await db.vote("read", "y")).is_new:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        while store.rows(b"unread"):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        assert (await db.vote_result("read")).winner == "y"


@only_on_file
async def test_cleaning_keeps_up_with_batches_and_finishes_with_locks_alone(store):
    async with store.connect() as db:
        for day in range(4):
            store.traveller.shift(1.1 * DAY_S)
            async with db.lock("lock", ttl=600) as lock:
                puts = [kvstore.Put(f"order/{day}/{number}", "v", ttl=60, fence=lock) for number in range(300)]
                await db.batch(puts, idempotency_key=f"day {day}")
            assert store.rows(b"order/") <= 600
        store.traveller.shift(2 * DAY_S)
        for _ in range(10):
            async with db.lock("lock"):
                pass
    assert store.rows(b"order/") == store.rows(b"answer") == 0


@only_on_file
async def test_lock_that_was_abandoned_before_a_reboot_is_forgotten(store, monkeypatch):
    async with store.connect() as db:
        await db.lock("abandoned", ttl=1).acquire()
    monkeypatch.setattr("kvstore.backends.file.store.monotonic_clock_id", lambda: "next boot")
    await store.skip_days(2)
    assert store.rows(b"abandoned") == 1
    async with asyncio.timeout(60):
        while store.rows(b"abandoned"):
            await asyncio.sleep(0.2)
            await store.skip_days(0.1)


OLD_CLIENT = """
import os, time, time_machine, pytest, kvstore
assert kvstore.__file__.startswith(os.getcwd())
time_machine.travel({now}).start()
db = kvstore.connect({address!r}, timeout=30)
def use(name):
    with db.lock(name, ttl=600) as lock:
        db.delete("order/" + name, fence=lock)
        return lock.fence
{program}
db.close()
"""
BEFORE_UPGRADE = """
print(*[use("busy") for _ in range(40)][::38], use("idle"), use("idle"))
db.put("kept", "v")
db.lock("zealous", ttl=600).acquire()
"""
AFTER_ROLLBACK = """
assert (db.get("kept").text, db.vote("plan", "y").winner) == ("v", "x")
for _ in range(20):
    for name, stale in {stale}:
        with pytest.raises((kvstore.Fenced, kvstore.BadFence)):
            db.put("order/" + name, "late", fence=kvstore.Fence(name, stale))
    for name in "busy", "idle":
        with db.lock(name, ttl=600) as lock:
            assert lock.fence > {last}
            db.put("new", "v", fence=lock)
assert db.get("kept", fence=kvstore.Fence("zealous", db.lock_info("zealous").fence))
"""


@pytest.mark.extended
async def test_last_release_shares_the_store_before_and_after_a_purge(store, tmp_path, monkeypatch):
    source = unpack_release("f5cd2a7", tmp_path)

    def run_old(program):
        code = OLD_CLIENT.format(now=time.time(), address=store.address, program=program)
        return subprocess.check_output([sys.executable, "-c", code], cwd=source)

    monkeypatch.setattr("kvstore.backends.engines.locks.UNINDEXED_KEYS_MAX", 1)
    *stale, last = map(int, run_old(BEFORE_UPGRADE).split())
    async with store.connect() as db:
        assert [each.name for each in await db.locks()] == ["zealous"]
        async with db.lock("busy", ttl=600):
            await store.skip_days(2)
        assert store.rows(b"order/") == store.rows(b"idle") == 0
        for _ in range(RECENT_MAX):
            await delete_under_lock(db, "other", "busy")
        assert [each.name for each in await db.locks()] == ["zealous"]
        await db.vote("plan", "x", ttl=600)
    run_old(AFTER_ROLLBACK.format(stale=[*zip(("busy", "busy", "idle"), stale, strict=True)], last=last))
