"""The adapters for Django and limits read what the releases stored, and the helpers for tests still work."""

import asyncio
import datetime
import decimal
import os
import subprocess
import sys
from pathlib import Path

import limits
import limits.aio.strategies
import pytest
from django.conf import settings
from django.core.cache import cache
from django.test import override_settings

import kvstore.integrations.limits  # noqa: F401 - registers the storage schemes
from kvstore.integrations.django import SessionStore
from kvstore.integrations.testing import TemporaryCluster, TemporaryFileStore
from tests.contracts.released.sample import FIXED_HTTP_PORT, TIMEOUT
from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.tiers import extended

CACHE_ENTRIES = {
    "count": 41,
    "negative": -7,
    "huge": 10**30,
    "truth": True,
    "nothing": None,
    "digits": "41",
    "page": {"body": b"\x80\xff", "at": datetime.date(2026, 1, 31), "price": decimal.Decimal("1.50")},
    "schlüssel \N{KEY}": "a key with other signs",
    "nul\0": "stored under a digest",
    "k" * 2000: "stored under a digest, too",
}
LIMIT = limits.parse("5 per 4 years")
CLIENTS = ("192.0.2.7", "c" * 600)
"""The identifiers that the rate limits count. The long one is stored under a digest."""
USER_TESTS = """
import kvstore

def test_file(kvstore_file):
    with kvstore.connect() as client:
        client.incr("visits")
    assert kvstore_file.client.get("visits").text == "1"

def test_cluster(kvstore_cluster):
    pass
"""


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_django_reads_its_cache_entries_and_sessions(open_sample, tmp_path):
    session_key = open_sample("c600f83").expected["adapters"]["django"]["session"]
    backend = {
        "BACKEND": "kvstore.integrations.django.KvstoreCache",
        "LOCATION": f"file:{tmp_path}/data/adapters.db",
        "OPTIONS": {"timeout": 30},
        "TIMEOUT": None,
    }
    caches = {"default": backend | {"KEY_PREFIX": "my site/1"}, "sessions": backend | {"KEY_PREFIX": "mysite-sessions"}}
    if not settings.configured:
        settings.configure(SECRET_KEY="test")
    with override_settings(CACHES=caches, SESSION_CACHE_ALIAS="sessions", SECRET_KEY="made up for tests only"):
        assert repr({key: cache.get(key, "absent") for key in CACHE_ENTRIES}) == repr(CACHE_ENTRIES)
        assert asyncio.run(cache.aget("count", version=2)) == "of another version"
        assert (cache.incr("count"), cache.incr("huge")) == (42, 10**30 + 1)
        assert not cache.add("digits", "late")
        cache.clear()
        assert cache.get_many(CACHE_ENTRIES) == {}
        assert (SessionStore(session_key)["user"], SessionStore(session_key)["cart"]) == (7, ["pear"])


@pytest.mark.cluster
@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_django_repairs_the_writes_in_its_journal(open_sample, monkeypatch):
    """The journal has a skipped set(), a skipped touch(), and an add() whose response was lost."""
    sample = open_sample("ac93259")
    sample.reserve_ports()
    nodes = [sample.start_member("n1", port=FIXED_HTTP_PORT), sample.start_member("n2"), sample.start_member("n3")]
    wait_until(lambda: all(node.is_ready() for node in nodes), "the nodes to be ready")
    Path("data/journal/kvstore-django-UID").rename(f"data/journal/kvstore-django-{os.geteuid()}").chmod(0o700)
    monkeypatch.setenv("KVSTORE_TOKEN", sample.root_token)
    backend = {
        "BACKEND": "kvstore.integrations.django.KvstoreCache",
        "LOCATION": nodes[0].url,
        "KEY_PREFIX": "mysite",
        "OPTIONS": {"timeout": 30, "ignore_outages": True, "journal_dir": "data/journal"},
    }

    def has_ttl_by_key() -> dict[str, bool]:
        entries = nodes[0].json("GET", f"/v1/kv?prefix=django-cache/&{TIMEOUT}")["keys"]
        return {entry["key"].rpartition(":")[2]: entry.get("expires_in") is not None for entry in entries}

    repaired = {"touched": True, "left alone": False, "lock of a worker": False}
    assert has_ttl_by_key() == dict.fromkeys([*repaired, "overwritten", "lock of nobody"], False)
    if not settings.configured:
        settings.configure(SECRET_KEY="test")
    with override_settings(CACHES={"default": backend}):
        assert cache.get("overwritten") is None
        wait_until(lambda: has_ttl_by_key() == repaired, "the repairs")
        assert cache.get_many(repaired) == {"touched": "old", "left alone": "old", "lock of a worker": "held"}


@pytest.mark.parametrize(("strategy", "hits"), [("FixedWindow", 3), ("MovingWindow", 2), ("SlidingWindowCounter", 4)])
def test_rate_limit_counts_its_earlier_hits(open_sample, tmp_path, strategy, hits):
    reset_at = open_sample("c600f83").expected["adapters"]["limits"]["reset_at"]
    uri = f"kvstore+file:{tmp_path}/data/adapters.db"
    async_storage = limits.storage.storage_from_string(f"async+{uri}", timeout=30)
    async_limiter = getattr(limits.aio.strategies, f"{strategy}RateLimiter")(async_storage)
    assert asyncio.run(async_limiter.get_window_stats(LIMIT, CLIENTS[0])).remaining == 5 - hits

    limiter = getattr(limits.strategies, f"{strategy}RateLimiter")(limits.storage.storage_from_string(uri, timeout=30))
    if strategy == "FixedWindow":
        assert limiter.get_window_stats(LIMIT, CLIENTS[0]).reset_time == pytest.approx(reset_at, abs=60)
    for client in CLIENTS:
        assert sum(limiter.hit(LIMIT, client) for _ in range(5)) == 5 - hits


@pytest.mark.parametrize(
    ("flags", "variables"),
    [
        (["-k", "test_file"], {}),
        extended(["--setup-plan", "-p", "kvstore.integrations.pytest_plugin"], {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}),
    ],
    ids=["entry point", "by name"],
)
def test_pytest_plugin_provides_its_fixtures(flags, variables):
    Path("test_user.py").write_text(USER_TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "test_user.py", *flags]
    subprocess.run(command, env=clean_environment(**variables), check=True)


def test_temporary_stores_serve_both_clients():
    async def read(store):
        async with store.connect_async() as client:
            return (await client.get("greeting", timeout=30)).text

    with TemporaryFileStore("file") as store:
        store.client.put("greeting", "hello", timeout=30)
        assert asyncio.run(read(store)) == "hello"
        assert store.path.exists()
        assert store.address.startswith("file:")
    with TemporaryCluster("cluster", nodes=1) as cluster:
        cluster.client.put("greeting", "hello", timeout=30)
        cluster.kill("n1")
        cluster.start()
        assert asyncio.run(read(cluster)) == "hello"
        assert list(cluster.nodes) == ["n1"]
        assert (cluster.directory / "n1/node.log").exists()
