"""Tests which argument types the client accepts, and its errors for other types.

The tests use a file. The same code checks the arguments for every backend.
"""

import array
import datetime
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import kvstore
from kvstore import Delete, Fence, Get, Put


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[kvstore.Client]:
    with kvstore.open(tmp_path_factory.mktemp("arguments") / "app.db") as client:
        yield client


INVALID_VALUES = [None, 5, True, 1.5, [1, 2], {"a": 1}, datetime.date(2026, 1, 1)]
CALLS_WITH_A_VALUE: list[Callable[[Any, Any], Any]] = [
    lambda db, value: db.put("k", value),
    lambda db, value: db.batch([Put("other", "v"), Put("k", value)]),
    lambda db, value: db.compare_and_set("k", None, [value]),
    lambda db, value: db.compare_and_set("k", [value], "v"),
]


@pytest.mark.parametrize("value", INVALID_VALUES, ids=lambda value: type(value).__name__)
def test_value_that_is_not_bytes_or_str_is_rejected(db: kvstore.Client, value: object) -> None:
    for call in CALLS_WITH_A_VALUE:
        with pytest.raises(TypeError, match="A value must be bytes or str, not"):
            call(db, value)
    assert list(db.list()) == []


@pytest.mark.parametrize(
    "value",
    ["ab", b"ab", bytearray(b"ab"), memoryview(b"xaybz")[1::2], array.array("B", b"ab")],
    ids=lambda value: type(value).__name__,
)
def test_str_and_bytes_like_values_are_accepted(db: kvstore.Client, value: Any) -> None:
    db.put("like", value)
    db.compare_and_set("like", value, value)
    db.batch([Put("like", value)])
    found = db.get("like")
    assert found is not None
    assert found.value == b"ab"
    db.delete("like", if_match=found)


WRONG_TYPES: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "key is a number": ("Invalid key: it must be a str", lambda db: db.put(7, "v")),
    "key is None": ("Invalid key: it must be a str", lambda db: db.delete(None)),
    "key in a batch": ("Invalid key: it must be a str", lambda db: db.batch([Put("a", "v"), Get(5)])),
    "operation is a tuple": ("a Put, Get, Delete, Incr, Append or Patch", lambda db: db.batch([("put", "k", "v")])),
    "prefix": ("Invalid prefix: it must be a str", lambda db: list(db.list([5]))),
    "after": ("Invalid after: it must be a str", lambda db: list(db.list(after=[5]))),
    "limit": ("limit: it must be a whole number", lambda db: list(db.list(limit="5"))),
    "ttl is bytes": ("ttl: it must be a number of seconds", lambda db: db.put("k", "v", ttl=b"5")),
    "ttl is a bool": ("ttl: it must be a number of seconds", lambda db: db.put("k", "v", ttl=True)),
    "ttl is a date": ("ttl: it must be a number", lambda db: db.put("k", "v", ttl=datetime.date(2030, 1, 1))),
    "ttl in a batch": ("ttl: it must be a number", lambda db: db.batch([Put("k", "v", ttl=[5])])),
    "timeout": ("timeout: it must be a number of seconds", lambda db: db.get("k", timeout=[1])),
    "content type": ("Invalid content_type: it must be a str", lambda db: db.put("k", "v", content_type=5)),
    "consistency": ("Invalid consistency: it must be a str", lambda db: db.put("k", "v", consistency=1)),
    "replicas": ("w: it must be a whole number", lambda db: db.put("k", "v", w=True)),
    "fence's number": ("fence: it must be a held lock", lambda db: db.put("k", "v", fence=17)),
    "fence's lock": ("Invalid lock of a fence: it must be a str", lambda db: db.get("k", fence=Fence(5, 17))),  # type: ignore[arg-type]
    "if_match": ("if_match: it must be a version or the result of get", lambda db: db.put("k", "v", if_match=5)),
    "if_match in a batch": (
        "if_match: it must be a version or the result of get",
        lambda db: db.batch([Delete("k", if_match=b"old")]),
    ),  # type: ignore[arg-type]
    "lock's name": ("Invalid lock's name: it must be a str", lambda db: db.lock(5)),
    "lock's owner": ("Invalid owner: it must be a str", lambda db: db.lock("l", owner=5)),
    "lock's ttl": ("ttl: it must be a number", lambda db: db.lock("l", ttl=None)),
    "lock's wait": ("wait: it must be a number", lambda db: db.lock("l", wait=b"1m")),
    "lock's permits": ("permits: it must be a whole number", lambda db: db.lock("l", permits=1.5)),
    "locks": ("Invalid prefix: it must be a str", lambda db: db.locks([5])),
    "lock_info": ("Invalid lock's name: it must be a str", lambda db: db.lock_info(None)),
    "candidate": ("Invalid candidate: it must be a str", lambda db: db.vote("v", 5)),
    "vote value is not JSON": ("serializable as JSON", lambda db: db.vote("v", "me", {"a": object()})),
    "vote's name": ("Invalid vote's name: it must be a str", lambda db: db.vote_result(5)),
    "timeout of a client": ("timeout: it must be a number", lambda _: kvstore.connect("h:1", timeout=b"5")),  # type: ignore[arg-type]
    "timeout of a file": ("timeout: it must be a number", lambda _: kvstore.open("app.db", timeout=None)),  # type: ignore[arg-type]
    "consistency of a client": (
        "Invalid consistency: it must be a str",
        lambda _: kvstore.connect("h:1", consistency=2),
    ),  # type: ignore[arg-type]
    "election's candidate": ("Invalid candidate: it must be a str", lambda db: db.election("e", candidate=5)),
}


@pytest.mark.parametrize("case", WRONG_TYPES)
def test_type_error_names_the_argument_and_the_expected_type(db: kvstore.Client, case: str) -> None:
    message, call = WRONG_TYPES[case]
    with pytest.raises(TypeError, match=message):
        call(db)
    assert list(db.list()) == []
    assert db.vote_result("v") is None


def test_key_may_be_utf8_bytes(db: kvstore.Client) -> None:
    key: Any = "né".encode()
    db.put(key, "v")
    assert [entry.key for entry in db.list(key)] == ["né"]
    db.delete(key)
    with pytest.raises(kvstore.BadRequest, match="not valid UTF-8"):
        db.get(key[:2])


def test_vote_value_is_returned_in_its_json_form(db: kvstore.Client) -> None:
    moment = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
    assert db.vote("json", "me", {"at": moment, "n": (1, None)}).value == {
        "at": "2026-01-02T00:00:00+00:00",
        "n": [1, None],
    }
    with pytest.raises(ValueError, match="JSON compliant"):
        db.vote("nan", "me", [float("nan")])


def test_numeric_types_of_other_libraries_are_accepted(db: kvstore.Client) -> None:
    class Scalar:
        """A number that is neither an int nor a float, like the scalar types of NumPy."""

        def __index__(self) -> int:
            return 1

        def __float__(self) -> float:
            return 30.0

    scalar: Any = Scalar()
    db.put("n", "v", ttl=scalar, w=scalar, timeout=scalar)
    assert [entry.key for entry in db.list(limit=scalar)] == ["n"]
    db.delete("n")


def test_if_match_accepts_the_result_of_a_read_including_none(db: kvstore.Client) -> None:
    missing = db.get("still")
    first = db.put("still", "1", if_match=missing)
    for stale in (
        lambda: db.put("still", "x", if_match=missing),
        lambda: db.delete("still", if_match=missing),
    ):
        with pytest.raises(kvstore.VersionMismatch) as changed:
            stale()
        assert changed.value.version == first.version
    found = db.get("still")
    db.put("still", "2", if_match=found)
    results = db.batch(
        [
            Put("still", "x", if_match=found),
            Put("still", "x", if_match=missing),
            Delete("still", if_match=missing),
            Get("still"),
        ]
    )
    assert [type(result) for result in results] == [*[kvstore.VersionMismatch] * 3, kvstore.Value]
    (entry,) = db.list("still")
    results = db.batch(
        [Delete("still", if_match=entry), Delete("still", if_match=None), Put("still", "3", if_match=None)]
    )
    assert [type(result) for result in results] == [kvstore.Written] * 3
    db.delete("still", if_match=db.get("still"))
    db.delete("still", if_match=db.get("still"))
    with pytest.raises(kvstore.BadRequest, match="if_match and create cannot be combined"):
        db.put("still", "4", if_match=found, create=True)


def test_invalid_operation_in_a_batch_fails_without_the_others(db: kvstore.Client) -> None:
    bad = [
        Put("\ud800", "v"),
        Put("a", "v", content_type="a\r\nb"),
        Put("b", "v", ttl=float("nan")),
        Delete("c", '"\n'),
    ]
    *rejected, written = db.batch([*bad, Put("good", "v")])
    assert [type(result) for result in rejected] == [kvstore.BadRequest] * 4
    assert isinstance(written, kvstore.Written)
    assert [entry.key for entry in db.list()] == ["good"]
    db.delete("good")
