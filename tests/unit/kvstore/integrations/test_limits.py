"""The rate limit storage understands its URIs, rejects bad input and reports the errors of its store."""

import runpy
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string

import kvstore
from kvstore.client.stores import member_addresses
from kvstore.integrations import limits as adapter
from kvstore.integrations import rate_windows


@pytest.mark.parametrize(
    ("uri", "members"),
    [
        ("kvstore://a:1,b:2/", ("http://a:1", "http://b:2")),
        ("kvstore://a:1,kvstore://b:2", ("http://a:1", "http://b:2")),
        ("kvstores://a:1,b:2", ("https://a:1", "https://b:2")),
        ("async+kvstore+https://a:1,b:2", ("https://a:1", "https://b:2")),
        ("kvstore+http://a:1,http://b:2", ("http://a:1", "http://b:2")),
        ("kvstore+file:app.db", ("file:app.db",)),
        ("kvstore+file:///var/app.db", ("file:/var/app.db",)),
        ("kvstore:///var/app.db", ("file:/var/app.db",)),
        ("kvstore+etcd://app:secret@a,b:2", ("etcds://app:secret@a", "etcds://app:secret@b:2")),
        ("kvstore+etcd://app:x@a;kvstore+etcd://app:x@b", ("etcds://app:x@a", "etcds://app:x@b")),
        ("kvstores://a:1;b:2", ("https://a:1", "https://b:2")),
        ("kvstore+etcds://a", ("etcds://a",)),
    ],
)
def test_uri_names_the_store(uri: str, members: tuple[str, ...]) -> None:
    assert member_addresses(adapter._endpoints(uri)) == members


@pytest.mark.parametrize(
    ("uri", "options", "cause"),
    [
        ("kvstore://a:port", {}, "HOST:PORT"),
        ("kvstore://data/app.db", {}, r"kvstore\+file:data/app.db"),
        ("kvstore+https://", {}, "No address"),
        ("kvstore+file:app.db?timeout=1", {}, "query"),
        ("kvstore://db1?counters=fast", {}, "counters must be"),
        ("kvstore+file:app.db", {"socket_timeout": 1}, "socket_timeout"),
        ("kvstore+file:app.db", {"key_prefix": "\0"}, "key_prefix"),
    ],
)
def test_invalid_configuration_is_rejected_with_its_cause(uri: str, options: dict[str, Any], cause: str) -> None:
    with pytest.raises(ConfigurationError, match=cause):
        storage_from_string(uri, **options)


def test_uri_without_an_address_follows_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{tmp_path / 'real.db'}")
    with closing(storage_from_string("kvstore://")) as storage:
        for name in ("first.db", "second.db"):
            monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{tmp_path / name}")
            assert [storage.incr("user", 3600) for _ in range(2)] == [1, 2]

    assert not (tmp_path / "real.db").exists()


@pytest.mark.parametrize(("wrap", "error"), [(False, kvstore.KvstoreError), (True, StorageError)])
async def test_errors_are_wrapped_on_request(tmp_path: Path, wrap: bool, error: type[Exception]) -> None:
    (path := tmp_path / "app.db").write_text("This is not a database.")
    storage = storage_from_string(f"kvstore+file:{path}", wrap_exceptions=wrap)
    async_storage = storage_from_string(f"async+kvstore+file:{path}", wrap_exceptions=wrap)

    assert not storage.check()
    assert not await async_storage.check()
    for method in ("incr", "acquire_entry", "acquire_sliding_window_entry"):
        with pytest.raises(error):
            getattr(storage, method)("user", 5, 60)
        with pytest.raises(error):
            await getattr(async_storage, method)("user", 5, 60)
    storage.close()
    await async_storage.close()


@pytest.mark.parametrize(("cost", "error"), [(-1, ValueError), (1.5, TypeError)])
def test_invalid_cost_is_not_counted(tmp_path: Path, cost: Any, error: type[Exception]) -> None:
    with closing(storage_from_string(f"kvstore+file:{tmp_path / 'app.db'}")) as storage:
        with pytest.raises(error):
            storage.acquire_entry("user", 5, 60, cost)
        assert storage.reset() == 0


def test_moving_window_with_many_hits_stays_small_and_frees_none_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_windows, "HIT_TIMES_MAX", 10)
    window = rate_windows.MovingWindow()

    assert sum(window.acquire(at / 8, 400, 60, 1) for at in range(480)) == 400
    assert len(window.hits) <= 21
    window.advance(60 + 199 / 8, 60)
    assert 200 <= sum(window.hits.values()) <= 200 + 6 * 8


def test_import_without_limits_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "limits", None)

    with pytest.raises(ImportError, match=r'pip install "\.\[limits\]"'):
        runpy.run_path(adapter.__file__)
