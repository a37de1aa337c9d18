"""Atomic operations, transactions, prefix operations and idempotency keys behave the same on every store."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import kvstore
from kvstore import Append, Client, Compare, Delete, Fence, Get, GetSet, Incr, Put, Touch
from kvstore.api.limits import VALUE_BYTES_MAX
from tests.support.client_helpers import get_existing
from tests.support.cluster_harness import wait_until


def test_incr_is_atomic_and_checks_its_bounds(db: Client, key: str) -> None:
    large = 10**30 + 1
    assert [db.incr(key), db.incr(key, -1, min=0), db.incr(key, large)] == [1, 0, large]
    with pytest.raises(kvstore.OutOfRange) as caught:
        db.incr(key, max=0)
    assert caught.value.value == large
    assert db.txn([Incr(key, -large)]) == [0]
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(db.incr, [key] * 12)) == [*range(1, 13)]
    db.put(key, "many")
    with pytest.raises(kvstore.NotANumber):
        db.incr(key)


def test_append_getset_and_exists(db: Client, key: str) -> None:
    assert not db.exists(key)
    assert db.getset(key, "", content_type="text/plain") is None
    assert db.exists(key)
    written = db.append(key, b"\xff")
    with pytest.raises(kvstore.TooLarge):
        db.append(key, bytes(VALUE_BYTES_MAX))
    old = db.getset(key, "new", if_match=written)
    assert old is not None
    assert (old.value, old.version, old.content_type) == (b"\xff", written.version, "text/plain")
    with pytest.raises(kvstore.VersionMismatch):
        db.append(key, "late", if_match=None)


@pytest.mark.quick_on("etcd")
def test_ttl_is_set_kept_and_removed(db: Client, key: str, short_ttl: float) -> None:
    assert db.touch(key, 10) is False
    db.incr(key, ttl=1_000)
    db.incr(key, ttl=5_000)
    db.put(key, "7", keep_ttl=True)
    assert 500 < db.txn([Get(key)])[0].expires_in <= 1_000
    assert db.touch(key, None) is True
    assert get_existing(db, key).expires_in is None
    db.touch(key, short_ttl)
    wait_until(lambda: db.txn([Get(key)]) == [None], "the value to expire")
    assert db.incr(key) == 1


@pytest.mark.quick_on("etcd")
def test_get_honors_at_least_and_newer_than(db: Client, key: str) -> None:
    first = db.put(key, "1")
    second = db.put(key, "2", consistency="weak")
    assert get_existing(db, key, at_least=second, newer_than=first.version, consistency="weak").text == "2"
    assert db.get(key, newer_than=second) is None


@pytest.mark.quick_on("nodes")
def test_count_and_delete_prefix_report_progress_and_the_delete_is_replayed(
    db: Client, idempotency_key: str, key: str
) -> None:
    db.batch([Put(f"{key}a/{number}", "") for number in range(1_000)])
    db.batch([Put(f"{key}a/last", ""), Put(f"{key}b", "")])
    progress: list[int] = []
    assert db.count(key, progress=progress.append) == 1_002
    assert progress[-1] == 1_002
    progress.clear()
    assert db.delete_prefix(f"{key}a/", progress=progress.append, idempotency_key=idempotency_key) == 1_001
    assert progress == [1_000, 1_001]
    db.put(f"{key}a/new", "")
    assert db.delete_prefix(f"{key}a/", idempotency_key=idempotency_key) == 1_001
    assert db.count(key) == 2


@pytest.mark.quick_on("etcd")
def test_each_operation_of_a_transaction_sees_the_earlier_ones(db: Client, key: str) -> None:
    other = db.put(key + "other", "x")
    compare = [Compare(key, exists=False), Compare(key, None), Compare(other.key, other), Compare(other.key, value="x")]
    missing, _, _, total, touched, old, deleted = db.txn(
        [Get(key), Put(key, "1"), Append(key, "0"), Incr(key, 5), Touch(key, None), GetSet(key, ""), Delete(other.key)],
        compare,
    )
    assert (missing, total, touched, old.text, deleted.key) == (None, 15, True, "15", other.key)
    assert [entry.key for entry in db.list(key)] == [key]
    assert db.txn([], [Compare(key, exists=True), Compare(key, value="")]) == []


@pytest.mark.parametrize(
    ("operations", "compare", "error_class"),
    [
        ([], [Compare("absent", exists=True)], kvstore.VersionMismatch),
        ([], [Compare("absent", value="")], kvstore.ValueMismatch),
        ([Incr("absent", -1, min=0)], [], kvstore.OutOfRange),
        ([Touch("absent", 1)], [], kvstore.NotFound),
    ],
)
def test_failed_transaction_changes_nothing(
    db: Client, key: str, operations: Any, compare: Any, error_class: Any
) -> None:
    with pytest.raises(error_class) as caught:
        db.txn([Put(key, "x"), *operations], compare)
    assert caught.value.key == "absent"
    assert not db.exists(key)


@pytest.mark.quick_on("etcd")
def test_fenced_read_in_a_transaction_rejects_writes_of_earlier_holders(db: Client, key: str) -> None:
    with db.lock(key) as lock:
        earlier = lock.fenced
    with db.lock(key) as lock:
        assert db.txn([Get(key, lock)]) == [None]
    with pytest.raises(kvstore.Fenced):
        db.incr(key, fence=earlier)


WRITES: dict[str, Callable[..., object]] = {
    "put": lambda db, key, **options: db.put(key, "2", ttl=600, **options).version,
    "delete": lambda db, key, **options: db.delete(key, **options).version,
    "incr": lambda db, key, **options: db.incr(key, 10**30, **options),
    "getset": lambda db, key, **options: db.getset(key, "2", **options).value,
    "compare_and_set": lambda db, key, **options: db.compare_and_set(key, "1", "2", **options).version,
    "txn": lambda db, key, **options: db.txn([Incr(key), Touch(key, 600), Get(key + "none")], **options),
    "batch": lambda db, key, **options: [*map(type, db.batch([Put(key, "2"), Put(key, "3", create=True)], **options))],
}


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("name", WRITES)
def test_retry_with_the_same_idempotency_key_is_replayed(db: Client, idempotency_key: str, key: str, name: str) -> None:
    db.put(key, "1")
    first = WRITES[name](db, key, idempotency_key=idempotency_key)
    latest = db.put(key, "1")
    assert WRITES[name](db, key, idempotency_key=idempotency_key) == first
    assert get_existing(db, key).version == latest.version
    with pytest.raises(kvstore.BadRequest) as caught:
        WRITES[name](db, key + "other", idempotency_key=idempotency_key)
    assert caught.value.code == "idempotency-key-reused"


@pytest.mark.quick_on("etcd")
def test_failed_condition_is_replayed(db: Client, idempotency_key: str, key: str) -> None:
    for _ in range(2):
        with pytest.raises(kvstore.OutOfRange) as caught:
            db.incr(key, -1, min=0, idempotency_key=idempotency_key)
        assert caught.value.value == 0
        db.put(key, "5")


@pytest.mark.quick_on("etcd")
def test_session_resumes_from_its_header(db: Client, key: str) -> None:
    session = db.session(consistency="weak")
    assert session.txn([Incr(key)]) == [1]
    assert session.incr(key) == 2
    session.put(key, "mine")
    later = db.session(session.header, consistency="eventual")
    assert get_existing(later, key).text == "mine"
    later.delete(key)
    assert not later.exists(key)


INVALID_CALLS: list[tuple[Callable[[Any], object], type[Exception]]] = [
    (lambda db: db.incr("k", 1.5), TypeError),
    (lambda db: db.incr("k", min=2, max=1), kvstore.BadRequest),
    (lambda db: db.incr("k", idempotency_key=""), kvstore.BadRequest),
    (lambda db: db.incr("k", fence=Fence("never", 5)), kvstore.BadFence),
    (lambda db: db.touch("k", 0), kvstore.BadRequest),
    (lambda db: db.exists(""), kvstore.BadRequest),
    (lambda db: db.get("k", at_least="yesterday"), kvstore.BadRequest),
    (lambda db: db.put("k", "v", keep_ttl=True, consistency="weak"), kvstore.NeedsStrong),
    (lambda db: db.delete_prefix(""), kvstore.BadRequest),
    (lambda db: db.batch([Touch("k", 5)]), TypeError),
    (lambda db: db.txn([]), kvstore.BadRequest),
    (lambda db: db.txn([Compare("k", exists=True)]), TypeError),
    (lambda db: db.txn([Incr("k")], [Compare("k")]), kvstore.BadRequest),
    (lambda db: db.txn([Incr(f"k{number}") for number in range(101)]), kvstore.TooLarge),
    (lambda db: db.session("a cookie"), kvstore.BadRequest),
]


def test_invalid_operations_are_rejected(db: Client) -> None:
    for call, error_class in INVALID_CALLS:
        with pytest.raises(error_class):
            call(db)
    assert db.count("k") == 0
