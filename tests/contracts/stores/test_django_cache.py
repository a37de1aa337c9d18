"""The Django cache backend behaves the same on every store. `make django-test` runs Django's own tests in addition."""

import math
import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal
from http import HTTPStatus
from typing import Any

import pytest

import kvstore
from kvstore.integrations.django import KvstoreCache
from tests.support.cluster_harness import wait_until

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")


def new_cache(address: str, key_prefix: str, **params: Any) -> KvstoreCache:
    return KvstoreCache(address, {"KEY_PREFIX": key_prefix, "OPTIONS": {"timeout": 30}, **params})


@pytest.fixture
def cache(address: str, idempotency_key: str) -> KvstoreCache:
    """Return an empty cache, with a random KEY_PREFIX."""
    return new_cache(address, idempotency_key)


def stored_ttl(db: kvstore.Client, cache: KvstoreCache, key: str) -> float | None:
    found = db.get(f"django-cache/{cache.key_prefix}/{cache.make_key(key)}")
    assert found is not None
    return found.expires_in


def test_values_keep_their_types(cache: KvstoreCache) -> None:
    values = [0, -7, 2**64, 10**1000 - 1, -(10**1000), 10**5000, True, False, HTTPStatus.OK, 1.0, "1", b"1", None, ""]
    data = {str(index): value for index, value in enumerate(values)}

    assert cache.set_many(data) == []

    found = cache.get_many([*data, "absent"])
    assert found == data
    assert list(map(type, found.values())) == list(map(type, values))
    assert cache.get("12", "default") is None
    assert cache.get("absent", "default") == "default"


@pytest.mark.quick_on("nodes")
def test_keys_that_the_store_cannot_hold_work_and_stay_distinct(address: str, db: kvstore.Client) -> None:
    cache = new_cache(address, "long\0" * 300, KEY_FUNCTION=lambda key, prefix, version: key)
    cache.set("\0", "first")
    [digest] = [entry.key.rpartition("/")[2] for entry in db.list("django-cache/#")]
    keys = [digest, "", "\ud800", "../a b?", "ä" * 600, "x" * 2000, "x" * 2001, "x" * 945, "x" * 946]

    assert all(cache.add(key, index) for index, key in enumerate(keys))

    assert cache.get_many(["\0", *keys]) == {"\0": "first"} | {key: index for index, key in enumerate(keys)}
    cache.clear()
    assert db.count("django-cache/#") == 0


def test_add_touch_and_delete_report_whether_the_key_existed(cache: KvstoreCache) -> None:
    assert [cache.touch("k"), cache.delete("k"), "k" in cache] == [False, False, False]
    assert [cache.add("k", 1), cache.add("k", 2), cache.add("k", 3, 0), cache.get("k")] == [True, False, False, 1]
    assert [cache.touch("k"), "k" in cache, cache.delete("k"), "k" in cache] == [True, True, True, False]


@pytest.mark.quick_on("file")
def test_timeouts_of_any_size_are_accepted(cache: KvstoreCache, db: kvstore.Client) -> None:
    for timeout in (None, math.inf, 10**400, 11 * 365 * 86_400):
        cache.set("k", 1, timeout)
        assert stored_ttl(db, cache, "k") is None
    cache.set("k", 1, timedelta(days=3650))
    assert stored_ttl(db, cache, "k") > 3649 * 86_400

    for timeout in (0, -(10**400)):
        cache.set_many(dict.fromkeys("abc", 1))
        cache.set("a", 2, timeout)
        cache.set_many({"b": 2}, timeout)
        assert cache.touch("c", timeout)
        assert cache.add("d", 2, timeout)
        assert cache.get_many("abcd") == {}

    cache.set("a", 1, 1e-9)
    cache.set_many({"b": 1}, 1e-9)
    assert cache.add("c", 1, 1e-9)
    assert cache.touch("k", 1e-9)
    wait_until(lambda: not cache.get_many("abck"), "the entries expire")


@pytest.mark.quick_on("nodes")
def test_incr_adds_to_any_number_and_keeps_the_expiry(cache: KvstoreCache, db: kvstore.Client) -> None:
    sums = [(2**63 - 1, 1), (10**1000 - 1, 1), (10**1000, -1), (1, 10**1000), (True, 1), (1, 0.5), (Decimal("0.1"), 1)]
    for start, delta in sums:
        cache.set("n", start, 10_000)
        assert cache.incr("n", delta) == start + delta == cache.get("n")
        assert 9_000 < stored_ttl(db, cache, "n") < 11_000

    cache.set("text", "1")
    with pytest.raises(TypeError):
        cache.incr("text")
    for delta in (1, 0.5):
        with pytest.raises(ValueError, match="Key 'absent' not found"):
            cache.decr("absent", delta)
    assert cache.get_many(["text", "absent"]) == {"text": "1"}


@pytest.mark.quick_on("nodes")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_threads_and_forked_processes_lose_no_increment(cache: KvstoreCache) -> None:
    def count() -> None:
        for _ in range(5):
            cache.incr("n")
            cache.close()

    cache.set("n", 0)
    child = multiprocessing.get_context("fork").Process(target=count, daemon=True)
    child.start()
    with ThreadPoolExecutor() as threads:
        for future in [threads.submit(count) for _ in range(2)]:
            future.result()
    child.join()

    assert (child.exitcode, cache.get("n")) == (0, 15)


@pytest.mark.quick_on("file")
def test_clear_deletes_only_the_entries_of_its_own_cache(address: str, db: kvstore.Client) -> None:
    others = [new_cache(address, prefix) for prefix in ("a", "a/", "a:1", "/", "ab")]
    for cache in others:
        cache.set("k", 1)
    data = dict.fromkeys([":1:k", "a:1:k", "django-cache", "django-cache/a"], "data")
    db.put_many(data)

    for prefix in ("", "a"):
        cache = new_cache(address, prefix)
        cache.set("k", 2, version=7)
        cache.clear()
        assert cache.get("k", version=7) is None

    assert [cache.get("k") for cache in others] == [None, 1, 1, 1, 1]
    assert db.get_many(data).keys() == data.keys()


def test_a_value_that_is_too_large_is_a_miss(cache: KvstoreCache, caplog: pytest.LogCaptureFixture) -> None:
    large = bytes(1 << 20)
    cache.set_many(dict.fromkeys(["set", "many", "add"], "old"))

    cache.set("set", large)
    assert cache.set_many({"small": 1, "many": large}) == ["many"]
    assert not cache.add("add", large)
    assert cache.get_or_set("new", large) == large

    assert cache.get_many(["set", "many", "small", "add", "new"]) == {"small": 1, "add": "old"}
    assert "Value too large" in caplog.text


async def test_async_methods_work_and_aincr_keeps_the_expiry(cache: KvstoreCache, db: kvstore.Client) -> None:
    assert await cache.aset_many({"a": 1, "b": 2}, None) == []
    assert [await cache.aincr("a", 5), await cache.adecr("a")] == [6, 5]
    assert stored_ttl(db, cache, "a") is None
    await cache.adelete_many(["b"])
    assert [await cache.ahas_key("a"), await cache.ahas_key("b")] == [True, False]
    assert await cache.aget_or_set("c", 3) == 3
    assert await cache.aget_many("abc") == {"a": 5, "c": 3}
