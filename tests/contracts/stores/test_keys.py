"""Keys, listings, batches, locks and votes have the same results, errors and limits on every store."""

import asyncio

import pytest

import kvstore
from kvstore import Delete, Fence, Get, Put
from kvstore.api.limits import VALUE_BYTES_MAX
from kvstore.client.async_client import AsyncClient


@pytest.fixture
async def db(client: AsyncClient) -> AsyncClient:
    """Return an asynchronous client of an empty store."""
    await client.delete_prefix("", all=True)
    return client


@pytest.mark.quick_on("etcd")
async def test_conditional_write_succeeds_only_if_its_condition_holds(db: AsyncClient) -> None:
    first = await db.put("a", "1", create=True)
    with pytest.raises(kvstore.Exists) as exists:
        await db.put("a", "2", create=True)
    assert exists.value.version == first.version
    second = await db.put("a", "2", if_match=first)
    with pytest.raises(kvstore.VersionMismatch) as mismatch:
        await db.put("a", "3", if_match=first.version)
    assert mismatch.value.version == second.version
    with pytest.raises(kvstore.VersionMismatch) as mismatch:
        await db.delete("b", if_match="*")
    assert mismatch.value.version is None
    await db.delete("a", if_match="*")
    with pytest.raises(kvstore.VersionMismatch):
        await db.put("a", "3", if_match=second)
    await db.compare_and_set("a", None, "4")
    await db.compare_and_set("a", "4", "5")
    with pytest.raises(kvstore.VersionMismatch):
        await db.compare_and_set("a", "4", "6")


@pytest.mark.quick_on("nodes")
async def test_concurrent_updates_lose_no_increment(db: AsyncClient) -> None:
    def increment(found: kvstore.Value | None) -> str:
        return str(int(found.text) + 1 if found is not None else 1)

    await asyncio.gather(*(db.update("n", increment) for _ in range(20)))
    value = await db.get("n")
    assert value is not None
    assert value.text == "20"
    assert await db.update("n", lambda found: None) is None
    assert await db.get("n", newer_than=value) is None, "an update that returns None must not write"


INVALID_PUTS = {
    "": ({}, kvstore.BadRequest),
    "k" * 1_025: ({}, kvstore.BadRequest),
    "a\0b": ({}, kvstore.BadRequest),
    "\ud800": ({}, kvstore.BadRequest),
    "1": ({"consistency": "srong"}, kvstore.BadRequest),
    "2": ({"w": 9}, kvstore.BadRequest),
    "3": ({"w": 0}, kvstore.BadRequest),
    "4": ({"w": "most"}, kvstore.BadRequest),
    "6": ({"ttl": 0.05}, kvstore.BadRequest),
    "7": ({"ttl": float("nan")}, kvstore.BadRequest),
    "8": ({"ttl": 400_000_000}, kvstore.BadRequest),
    "9": ({"content_type": "text/ä"}, kvstore.BadRequest),
    "11": ({"if_match": "0" * 16, "create": True}, kvstore.BadRequest),
    "12": ({"create": True, "consistency": "weak"}, kvstore.NeedsStrong),
    "13": ({"fence": Fence("lock", 1), "consistency": "weak"}, kvstore.NeedsStrong),
    "14": ({"fence": Fence("", 1)}, kvstore.BadFence),
    "15": ({"fence": Fence("lock", 0)}, kvstore.BadFence),
    "16": ({"fence": Fence("lock", 1)}, kvstore.BadFence),
}


@pytest.mark.quick_on("nodes")
@pytest.mark.parametrize("key", INVALID_PUTS, ids=[f"invalid-{number}" for number in range(len(INVALID_PUTS))])
async def test_invalid_put_is_rejected_and_not_applied(db: AsyncClient, key: str) -> None:
    options, error_class = INVALID_PUTS[key]
    with pytest.raises(error_class) as caught:
        await db.put(key, "x", **options)  # type: ignore[arg-type]
    assert caught.value.outcome == "not-applied"
    assert [entry async for entry in db.list()] == []


async def test_value_above_the_size_limit_is_rejected(db: AsyncClient) -> None:
    await db.put("a", b"." * VALUE_BYTES_MAX)
    with pytest.raises(kvstore.TooLarge) as caught:
        await db.put("a", b"." * (VALUE_BYTES_MAX + 1))
    assert caught.value.limit == VALUE_BYTES_MAX
    found = await db.get("a")
    assert found is not None
    assert len(found.value) == VALUE_BYTES_MAX


@pytest.mark.quick_on("nodes")
async def test_list_returns_all_keys_in_byte_order(db: AsyncClient) -> None:
    keys = [f"k/{number:04}" for number in range(1_203)] + ["k0", "ä", "K"]
    for start in range(0, len(keys), 1_000):
        await db.batch([Put(key, key) for key in keys[start : start + 1_000]])
    assert [entry.key async for entry in db.list()] == sorted(keys, key=str.encode)
    assert [entry.key async for entry in db.list("k/", after="k/1200")] == ["k/1201", "k/1202"]
    found = [entry async for entry in db.list("k/", values=True, limit=150)]
    assert [entry.text for entry in found] == keys[:150]
    assert [entry.key async for entry in db.list("k/", after="a", limit=1)] == ["k/0000"]
    with pytest.raises(kvstore.BadRequest, match="negative"):
        await anext(db.list("k/", limit=-1))
    with pytest.raises(kvstore.BadRequest):
        [entry async for entry in db.list("k\0")]


@pytest.mark.quick_on("nodes")
async def test_batch_has_one_result_for_each_operation(db: AsyncClient) -> None:
    old = await db.put("a", "1")
    results = await db.batch(
        [
            Put("a", "2", if_match=old.version),
            Put("a", "3", create=True),
            Get("a"),
            Get("nothing"),
            Delete("a"),
            Get("a"),
            Put("", "x"),
            Put("b", b"\xff", ttl=30, content_type="text/plain", fence=Fence("never", 5)),
            Put("c", "." * (VALUE_BYTES_MAX + 1)),
            Put("d", "4"),
        ]
    )
    assert isinstance(results[0], kvstore.Written)
    assert isinstance(results[1], kvstore.Exists)
    assert isinstance(results[2], kvstore.Value)
    assert results[2].text == "2"
    assert results[3] is None
    assert isinstance(results[4], kvstore.Written)
    assert results[5] is None
    assert [type(result) for result in results[6:]] == [
        kvstore.BadRequest,
        kvstore.BadFence,
        kvstore.TooLarge,
        kvstore.Written,
    ]
    assert [entry.key async for entry in db.list()] == ["d"]
    created = await db.batch([Put(key, "5", create=True) for key in "de"])
    assert [*map(type, created)] == [kvstore.Exists, kvstore.Written]
    with pytest.raises(kvstore.TooLarge):
        await db.batch([Get("a")] * 1_001)
    assert await db.batch([]) == []


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("options", [{"ttl": 0.1}, {"ttl": 3_601}, {"permits": 0}])
async def test_lock_with_an_invalid_ttl_or_permit_count_is_rejected(db: AsyncClient, options: dict[str, float]) -> None:
    with pytest.raises(kvstore.BadRequest):
        await db.lock("l", **options).acquire()  # type: ignore[arg-type]
    assert await db.lock_info("l") is None


async def test_lock_is_exclusive_and_its_fencing_token_increases(db: AsyncClient) -> None:
    async with db.lock("l", owner="me", ttl=10) as lock:
        with pytest.raises(kvstore.LockHeld) as held:
            await db.lock("l", wait=0).acquire()
        assert (held.value.holder, held.value.outcome) == ("me", "not-applied")
        info = await db.lock_info("l")
        assert info is not None
        assert (info.holder, info.fence, info.ttl, info.permits) == ("me", lock.fence, 10.0, 1)
        assert [info.name for info in await db.locks("l")] == ["l"]
        await lock.renew()
        first = lock.fence
    assert await db.lock_info("l") is None
    async with db.lock("l") as lock:
        assert lock.fence > first
    store = await db._open_store()
    for operation in (store.renew, store.release):
        with pytest.raises(kvstore.LockLost):
            await operation("l", "x" * 32, timeout_s=None)


async def test_vote_is_decided_once(db: AsyncClient, key: str) -> None:
    assert await db.vote_result(key) is None
    first = await db.vote(key, "one", {"n": [1]})
    assert (first.winner, first.value, first.is_new) == ("one", {"n": [1]}, True)
    for later in (await db.vote(key, "other"), await db.vote_result(key)):
        assert later is not None
        assert (later.winner, later.value, later.is_new, later.decided_at) == (
            "one",
            {"n": [1]},
            False,
            first.decided_at,
        )
    with pytest.raises(kvstore.TooLarge):
        await db.vote("large", "one", "." * 100_000)
