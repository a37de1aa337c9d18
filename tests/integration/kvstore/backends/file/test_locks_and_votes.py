"""Tests locks, fencing tokens, elections and votes among clients that share a file."""

import asyncio
from pathlib import Path

import pytest

import kvstore
from kvstore import Fence
from kvstore.backends.file.store import FileStore
from kvstore.client.async_client import AsyncClient
from kvstore.storage.shared_file.file import SharedFile
from tests.integration.kvstore.backends.file.conftest import OpenClient, ShiftedClock


def file_content(path: Path) -> bytes:
    return path.read_bytes()


async def test_other_clients_see_a_lock_and_its_remaining_lease(open_client: OpenClient) -> None:
    client = await open_client()
    other_client = await open_client()
    async with client.lock("l", ttl=10):
        with pytest.raises(kvstore.LockHeld) as held:
            await other_client.lock("l", wait=0).acquire()
        assert 1 <= held.value.retry_after <= 11
        (info,) = await other_client.locks()
        assert 9 < info.expires_in <= 10.1
        assert await other_client.locks("m") == []
    assert await other_client.locks() == []


async def test_fenced_read_rejects_later_calls_of_an_earlier_holder(open_client: OpenClient) -> None:
    client = await open_client()
    other_client = await open_client()
    await client.put("a", "5", content_type="text/plain", ttl=60)
    async with client.lock("l") as lock:
        old = lock.fenced
        fenced = await client.get("a", fence=lock)
        plain = await client.get("a")
        assert fenced is not None
        assert plain is not None
        assert (fenced.value, fenced.version, fenced.receipt) == (plain.value, plain.version, plain.receipt)
    async with other_client.lock("l") as lock:
        before = await other_client.get("a")
        found = await other_client.get("a", fence=lock)
        assert found is not None
        assert before is not None
        assert (found.text, found.version, found.content_type) == ("5", before.version, "text/plain")
        assert found.expires_in is not None
        for late in (client.put("a", "6", fence=old), client.get("a", fence=old), client.delete("a", fence=old)):
            with pytest.raises(kvstore.Fenced) as fenced:
                await late
            assert (fenced.value.fence, fenced.value.version) == (lock.fence, found.version)
        await other_client.put("a", "6", fence=lock)


async def test_fenced_read_of_a_missing_key_rejects_writes_of_an_earlier_holder(
    open_client: OpenClient, clock: ShiftedClock
) -> None:
    client = await open_client()
    other_client = await open_client()
    await client.put("deleted", "x")
    await client.delete("deleted")
    await client.put("expired", "x", ttl=1)
    clock.wall_shift_ms += 2_000
    async with client.lock("l") as lock:
        old = lock.fenced
    async with other_client.lock("l") as lock:
        for key in ("never", "deleted", "expired"):
            assert await other_client.get(key, fence=lock) is None
            with pytest.raises(kvstore.Fenced) as fenced:
                await client.put(key, "late", fence=old)
            assert (fenced.value.fence, fenced.value.version) == (lock.fence, None)
        assert [entry.key async for entry in other_client.list()] == []
        for key in ("never", "deleted", "expired"):
            await other_client.put(key, "mine", create=True, fence=lock)


async def test_repeated_read_with_the_same_fence_does_not_change_the_file(db: AsyncClient, path: Path) -> None:
    async with db.lock("l") as lock:
        fence = lock.fenced
        await db.get("a", fence=fence)
    before = file_content(path)
    for _ in range(3):
        assert await db.get("a", fence=fence) is None
        assert await db.batch([kvstore.Get("a", fence=fence)]) == [None]
    assert file_content(path) == before


async def test_invalid_fenced_read_is_rejected(db: AsyncClient) -> None:
    async with db.lock("l") as lock:
        with pytest.raises(kvstore.BadFence, match=r"has never issued this token .*Nothing was read"):
            await db.get("a", fence=Fence("l", lock.fence + 1))
        with pytest.raises(kvstore.BadFence, match=r"has never been acquired, or not for a day\. Nothing was read"):
            await db.get("a", fence=Fence("other", 1))
        with pytest.raises(kvstore.BadFence, match=r"a number from 1 to .* Nothing was read"):
            await db.get("a", fence=Fence("l", 0))
        with pytest.raises(kvstore.NeedsStrong, match="Nothing was read"):
            await db.get("a", fence=lock, consistency="weak")
    with pytest.raises(kvstore.LockLost):
        await db.get("a", fence=lock)


async def test_get_in_a_batch_can_have_a_fence(open_client: OpenClient) -> None:
    client = await open_client()
    other_client = await open_client()
    await client.put("a", "5")
    async with client.lock("l") as lock:
        old = lock.fenced
    async with other_client.lock("l") as lock:
        found, absent = await other_client.batch([kvstore.Get("a", fence=lock), kvstore.Get("b", fence=lock)])
        assert isinstance(found, kvstore.Value)
        assert (found.text, absent) == ("5", None)
    late = await client.batch([kvstore.Get("a", fence=old), kvstore.Put("b", "x", fence=old), kvstore.Get("a")])
    assert [type(result) for result in late] == [kvstore.Fenced, kvstore.Fenced, kvstore.Value]


async def test_lease_of_a_dead_holder_expires_while_no_process_has_the_file_open(
    path: Path, clock: ShiftedClock
) -> None:
    """A short-lived process, such as a cron job, gets the lock of a dead holder at its first attempt."""
    dead = FileStore(path, clock=clock)
    await dead.open()
    await dead.acquire("l", owner="dead", ttl_s=10, wait_s=0, permits=1, timeout_s=None)
    await dead.close()
    clock.monotonic_shift_s += 9
    async with AsyncClient(FileStore(path, clock=clock), clock=clock.monotonic_s) as too_early:
        with pytest.raises(kvstore.LockHeld):
            await too_early.lock("l", wait=0).acquire()
    clock.monotonic_shift_s += 1.2
    async with AsyncClient(FileStore(path, clock=clock), clock=clock.monotonic_s) as late:
        assert await late.lock_info("l") is None
        lock = late.lock("l", wait=0)
        await lock.acquire()
        await lock.release()


async def test_lease_restarts_when_it_is_first_seen_after_a_reboot(
    path: Path, clock: ShiftedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead = FileStore(path, clock=clock)
    await dead.open()
    await dead.acquire("l", owner="dead", ttl_s=10, wait_s=0, permits=1, timeout_s=None)
    await dead.close()
    monkeypatch.setattr("kvstore.backends.file.store.monotonic_clock_id", lambda: "another boot")
    clock.monotonic_shift_s += 1_000
    for passed_s in (0, 9, 1.2):
        clock.monotonic_shift_s += passed_s
        store = FileStore(path, clock=clock)
        await store.open()
        attempt = store.acquire("l", owner="next", ttl_s=10, wait_s=0, permits=1, timeout_s=None)
        if passed_s == 1.2:
            assert (await attempt).owner == "next"
        else:
            with pytest.raises(kvstore.LockHeld):
                await attempt
        await store.close()


async def test_invalid_lock_requests_are_rejected_and_store_nothing(path: Path) -> None:
    store = FileStore(path)
    await store.open()
    good = {"owner": "me", "ttl_s": 10.0, "wait_s": 0.0, "permits": 1, "timeout_s": None}
    for name, bad in (
        ("", {}),
        ("n" * 257, {}),
        ("l", {"owner": ""}),
        ("l", {"ttl_s": 0.5}),
        ("l", {"ttl_s": 3_601}),
        ("l", {"wait_s": float("nan")}),
        ("l", {"wait_s": -1}),
        ("l", {"permits": 0}),
        ("l", {"permits": 101}),
    ):
        with pytest.raises(kvstore.BadRequest):
            await store.acquire(name, **{**good, **bad})  # type: ignore[arg-type]
    for token in ("made up", "x" * 24):
        with pytest.raises(kvstore.LockLost):
            await store.renew("l", token, timeout_s=None)
        with pytest.raises(kvstore.LockLost):
            await store.release("l", token, timeout_s=None)
    with pytest.raises(kvstore.BadRequest):
        await store.renew("l", "", timeout_s=None)
    await store.close()
    file = SharedFile(path)
    assert file.read(lambda reading: reading.registers(b"\0", b"\1", 10)) == [], "no lock state may be stored"
    file.close()


async def test_concurrent_proposals_decide_a_vote_once(open_client: OpenClient) -> None:
    client = await open_client()
    other_client = await open_client()
    decisions = await asyncio.gather(
        *(voter.vote("v", name, {"n": name}) for voter, name in ((client, "a"), (other_client, "b")))
    )
    assert sorted(decision.is_new for decision in decisions) == [False, True]
    winner = next(decision.winner for decision in decisions if decision.is_new)
    for decision in (*decisions, await client.vote_result("v"), await other_client.vote("v", "c", None)):
        assert decision is not None
        assert (decision.name, decision.winner, decision.value) == ("v", winner, {"n": winner})
        assert decision.decided_at is not None
        assert decision.decided_at.endswith("Z")
    with pytest.raises(kvstore.BadRequest):
        await client.vote("w", "")
