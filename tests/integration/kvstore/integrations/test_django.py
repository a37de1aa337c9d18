"""The settings of the Django cache backend, and what its session engine does when the store is unavailable."""

import importlib
import math
import socket
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.backends.cache import SessionStore as DjangoSessionStore
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import CacheHandler, caches
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpResponse
from django.test import RequestFactory, override_settings

import kvstore
from kvstore.integrations.django import KvstoreCache, SessionStore
from tests.support.cluster_harness import wait_until

MODULE = "kvstore.integrations.django"


def caches_setting(location: object, **options: Any) -> dict[str, Any]:
    return {"default": {"BACKEND": f"{MODULE}.KvstoreCache", "LOCATION": location, "OPTIONS": options}}


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    """Configure Django to keep its sessions in a new file, and yield the file's path."""
    if not settings.configured:
        settings.configure(SECRET_KEY="test")
    with override_settings(CACHES=caches_setting(tmp_path / "cache.db"), SESSION_ENGINE=MODULE):
        yield tmp_path / "cache.db"


@pytest.fixture
def outage() -> Iterator[override_settings]:
    """Yield settings with the address of a port that refuses connections."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield override_settings(CACHES=caches_setting(f"127.0.0.1:{unused.getsockname()[1]}", timeout=0.05))


def test_location_is_a_string_a_list_a_path_or_absent(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    KvstoreCache(file, {}).set("k", "value")
    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{file}")
    for location in (f"file:{file}", [f"file:{file}"], [file], f"kvstore+file:{file}", "", None):
        assert KvstoreCache(location, {}).get("k") == "value"


def test_only_a_cache_without_a_location_follows_the_environment(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{file}")
    following, fixed = KvstoreCache("", {}), KvstoreCache(file, {})
    following.set("k", "value")

    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{file}-other")

    assert (following.get("k"), fixed.get("k")) == (None, "value")


def test_stored_format_is_stable(file: Path) -> None:
    values = {"count": -42, "name": "Ada"}
    stored = {
        "django-cache/my%2Fsite/my/site:1:count": b"-42",
        "django-cache/my%2Fsite/my/site:1:name": b"\x80\x05\x95\x07\x00\x00\x00\x00\x00\x00\x00\x8c\x03Ada\x94.",
    }
    cache = KvstoreCache(file, {"KEY_PREFIX": "my/site"})

    cache.set_many(values)

    with kvstore.open(file) as db:
        assert {entry.key: entry.value for entry in db.list("", values=True)} == stored
    assert cache.get_many(values) == values


def test_caches_with_the_same_settings_share_a_client(file: Path) -> None:
    first, second, other = (CacheHandler(caches_setting(file, timeout=seconds))["default"] for seconds in (9, 9, 8))

    assert first._client is second._client
    assert first._client is not other._client


@pytest.mark.parametrize(
    ("location", "options", "message"),
    [
        ("/var/cache.db", {}, "such as file:/var/cache.db"),
        ("file:cache.db", {"timout": 1}, "timout"),
        ("file:cache.db", {"timeout": math.nan}, "Invalid timeout"),
        ("file:cache.db", {"ignore_outages": "false"}, "True or False"),
        ("file:cache.db", {"journal_dir": True}, "must be a path"),
        ("file:cache.db", {"MAX_ENTRIES": 10}, "does not evict"),
    ],
)
def test_invalid_settings_are_rejected_at_once(location: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=message):
        KvstoreCache(location, {"OPTIONS": options})


@pytest.mark.parametrize(("timeout", "error"), [("60", TypeError), (math.nan, ValueError)])
def test_an_invalid_timeout_is_rejected(file: Path, timeout: object, error: type[Exception]) -> None:
    with pytest.raises(error, match="Invalid timeout"):
        KvstoreCache(file, {}).set("k", 1, timeout)


def test_calls_for_many_keys_take_more_keys_than_one_batch(file: Path) -> None:
    cache = KvstoreCache(file, {"OPTIONS": {"timeout": 30}})
    data = {f"k{number}": number for number in range(1001)}

    cache.set_many(data)
    assert cache.get_many(iter(data)) == data
    cache.delete_many(iter(data))
    assert cache.get_many(data) == {}


async def test_an_outage_fails_the_request_and_keeps_the_session(file: Path, outage: override_settings) -> None:
    session = SessionStore()
    session["user"] = "alice"
    session.save()
    request = RequestFactory().get("/", headers={"Cookie": f"sessionid={session.session_key}"})
    middleware = SessionMiddleware(HttpResponse)

    with outage:
        middleware.process_request(request)
        with pytest.raises(kvstore.KvstoreError):
            request.session.get("user")
        with pytest.raises(kvstore.KvstoreError):
            await request.session.aget("user")
        assert not middleware.process_response(request, HttpResponse(status=500)).cookies

    assert await SessionStore(session.session_key).aget("user") == "alice"


def test_ignore_outages_spares_rate_limits_and_custom_sessions(
    file: Path, outage: override_settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    class CustomSessionStore(DjangoSessionStore):
        cache_key_prefix = "custom"

    monkeypatch.setitem(sys.modules, "custom_engine", SimpleNamespace(SessionStore=CustomSessionStore))
    outage.options["CACHES"]["default"]["OPTIONS"] = {"ignore_outages": True, "timeout": 0.2}
    with outage, override_settings(SESSION_ENGINE="custom_engine"), closing(caches["default"]._connection):
        assert caches["default"].get("k") is None
        with pytest.raises(kvstore.Unavailable):
            caches["default"].get("throttle_user_1", [])
        with pytest.raises(kvstore.NoNodeReachable):
            CustomSessionStore("a-session-key").get("user")


def test_ignore_outages_skips_writes_while_the_file_is_locked(file: Path) -> None:
    KvstoreCache(file, {}).set("k", "old")
    cache = KvstoreCache(file, {"OPTIONS": {"ignore_outages": True, "timeout": 0.2}})
    with closing(cache._connection), closing(sqlite3.connect(file)) as other:
        other.execute("BEGIN IMMEDIATE")
        assert cache.set_many({"k": "new"}) == ["k"]
        assert cache.get("k") is None
        other.rollback()
        wait_until(lambda: cache.add("k", "newer"), "the cache is back without the old value")


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_logout_during_a_save_stays_a_logout(file: Path, is_async: bool) -> None:
    session = SessionStore()
    session["user"] = "alice"
    session.save()
    session_key = session.session_key

    class LogsOutWhenPickled:
        def __reduce__(self) -> tuple[Any, ...]:
            SessionStore(session_key).flush()
            return str, ()

    session["seen"] = LogsOutWhenPickled()
    with pytest.raises(UpdateError):
        await session.asave() if is_async else session.save()
    assert not session.exists(session_key)


@pytest.mark.parametrize("engine", [SessionStore, DjangoSessionStore])
def test_a_session_that_is_too_large_fails_instead_of_being_lost(file: Path, engine: Any) -> None:
    existing, new = engine(), engine()
    existing["user"] = "alice"
    existing.save()

    for session in (existing, new):
        session["upload"] = bytes(1 << 20)
        with pytest.raises(kvstore.TooLarge):
            session.save()
    assert engine(existing.session_key).load() == {"user": "alice"}


def test_raise_too_large_raises_and_deletes_the_old_value(file: Path) -> None:
    cache, large = KvstoreCache(file, {"OPTIONS": {"raise_too_large": True}}), bytes(1 << 20)
    for write in (lambda: cache.set("k", large), lambda: cache.set_many({"k": large})):
        cache.set("k", "old")
        with pytest.raises(kvstore.TooLarge):
            write()
        assert cache.get("k") is None


def test_a_missing_or_unreadable_session_starts_empty(file: Path) -> None:
    with kvstore.open(file) as db:
        db.put(f"django-cache//:1:{SessionStore.cache_key_prefix}unreadable", b"\x80not a pickle")

    for session in (SessionStore("not-stored"), SessionStore("unreadable")):
        assert (session.load(), session.session_key) == ({}, None)


def test_import_without_django_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, MODULE)
    for name in [name for name in sys.modules if name.partition(".")[0] == "django"]:
        monkeypatch.setitem(sys.modules, name, None)

    with pytest.raises(ImportError, match=r'pip install "\.\[django\]"'):
        importlib.import_module(MODULE)
