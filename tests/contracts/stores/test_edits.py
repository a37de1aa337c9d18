"""Edits, transactions, idempotency keys and sessions, by client and command: every store gives the same."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Append, Client, Compare, Delete, Fence, Get, GetSet, Incr, Put, Touch
from kvstore.api.limits import VALUE_BYTES_MAX
from kvstore.client.stores import backend_kind, parse_file_address
from tests.support.cli_runner import Cli, CommandResult
from tests.support.client_helpers import get_existing
from tests.support.cluster_harness import kvstore_command, wait_until

Run = Callable[..., CommandResult]
WITHOUT_NODES = Cli(["no://address"])


@pytest.fixture
def cli(address: str) -> Run:
    return (
        partial(WITHOUT_NODES, "--file", parse_file_address(address))
        if backend_kind(address) == "file"
        else Cli([address])
    )


@pytest.fixture
def once() -> str:
    """An idempotency key."""
    return secrets.token_hex()


def test_counters(db: Client, key: str) -> None:
    large = 10**30 + 1
    assert [db.incr(key), db.incr(key, -1, min=0), db.incr(key, large)] == [1, 0, large]
    with pytest.raises(kvstore.OutOfRange) as refusal:
        db.incr(key, max=0)
    assert refusal.value.value == large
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


def test_times_to_live(db: Client, key: str, brief: float) -> None:
    assert db.touch(key, 10) is False
    db.incr(key, ttl=1_000)
    db.incr(key, ttl=5_000)
    db.put(key, "7", keep_ttl=True)
    assert 500 < db.txn([Get(key)])[0].expires_in <= 1_000
    assert db.touch(key, None) is True
    assert get_existing(db, key).expires_in is None
    db.touch(key, brief)
    wait_until(lambda: db.txn([Get(key)]) == [None], "the value to expire")
    assert db.incr(key) == 1


def test_reads_by_version(db: Client, key: str) -> None:
    first = db.put(key, "1")
    second = db.put(key, "2", consistency="weak")
    assert get_existing(db, key, at_least=second, newer_than=first.version, consistency="weak").text == "2"
    assert db.get(key, newer_than=second) is None


def test_prefixes(db: Client, once: str, key: str) -> None:
    db.batch([Put(f"{key}a/{number}", "") for number in range(1_000)])
    db.batch([Put(f"{key}a/last", ""), Put(f"{key}b", "")])
    told: list[int] = []
    assert db.count(key, progress=told.append) == 1_002
    assert db.delete_prefix(f"{key}a/", progress=told.append, idempotency_key=once) == 1_001
    assert (told[0], told[-1], told.count(1_000)) == (1_000, 1_001, 2)
    db.put(f"{key}a/new", "")
    assert db.delete_prefix(f"{key}a/", idempotency_key=once) == 1_001
    assert db.count(key) == 2


def test_each_step_of_a_transaction_sees_those_before_it(db: Client, key: str) -> None:
    other = db.put(key + "other", "x")
    compare = [Compare(key, exists=False), Compare(key, None), Compare(other.key, other), Compare(other.key, value="x")]
    nothing, _, _, total, touched, old, deleted = db.txn(
        [Get(key), Put(key, "1"), Append(key, "0"), Incr(key, 5), Touch(key, None), GetSet(key, ""), Delete(other.key)],
        compare,
    )
    assert (nothing, total, touched, old.text, deleted.key) == (None, 15, True, "15", other.key)
    assert [entry.key for entry in db.list(key)] == [key]
    assert db.txn([], [Compare(key, exists=True), Compare(key, value="")]) == []


@pytest.mark.parametrize(
    ("steps", "compare", "kind"),
    [
        ([], [Compare("absent", exists=True)], kvstore.VersionMismatch),
        ([], [Compare("absent", value="")], kvstore.ValueMismatch),
        ([Incr("absent", -1, min=0)], [], kvstore.OutOfRange),
        ([Touch("absent", 1)], [], kvstore.NotFound),
    ],
)
def test_a_transaction_that_fails_changes_nothing(db: Client, key: str, steps: Any, compare: Any, kind: Any) -> None:
    with pytest.raises(kind) as refusal:
        db.txn([Put(key, "x"), *steps], compare)
    assert refusal.value.key == "absent"
    assert not db.exists(key)


def test_a_read_in_a_transaction_shuts_earlier_holders_out(db: Client, key: str) -> None:
    with db.lock(key) as lock:
        earlier = lock.fenced
    with db.lock(key) as lock:
        assert db.txn([Get(key, lock)]) == [None]
    with pytest.raises(kvstore.Fenced):
        db.incr(key, fence=earlier)


WRITES: dict[str, Callable[..., object]] = {
    "put": lambda db, key, **once: db.put(key, "2", ttl=600, **once).version,
    "delete": lambda db, key, **once: db.delete(key, **once).version,
    "incr": lambda db, key, **once: db.incr(key, 10**30, **once),
    "getset": lambda db, key, **once: db.getset(key, "2", **once).value,
    "compare_and_set": lambda db, key, **once: db.compare_and_set(key, "1", "2", **once).version,
    "txn": lambda db, key, **once: db.txn([Incr(key), Touch(key, 600), Get(key + "none")], **once),
    "batch": lambda db, key, **once: [*map(type, db.batch([Put(key, "2"), Put(key, "3", create=True)], **once))],
}


@pytest.mark.parametrize("name", WRITES)
def test_the_same_call_again_changes_nothing_more(db: Client, once: str, key: str, name: str) -> None:
    db.put(key, "1")
    first = WRITES[name](db, key, idempotency_key=once)
    since = db.put(key, "1")
    assert WRITES[name](db, key, idempotency_key=once) == first
    assert get_existing(db, key).version == since.version
    with pytest.raises(kvstore.BadRequest) as refusal:
        WRITES[name](db, key + "other", idempotency_key=once)
    assert refusal.value.code == "idempotency-key-reused"


def test_a_failed_condition_is_told_again(db: Client, once: str, key: str) -> None:
    for _ in range(2):
        with pytest.raises(kvstore.OutOfRange) as refusal:
            db.incr(key, -1, min=0, idempotency_key=once)
        assert refusal.value.value == 0
        db.put(key, "5")


def test_a_session_goes_on_by_its_header(db: Client, key: str) -> None:
    session = db.session(consistency="weak")
    assert session.txn([Incr(key)]) == [1]
    assert session.incr(key) == 2
    session.put(key, "mine")
    later = db.session(session.header, consistency="eventual")
    assert get_existing(later, key).text == "mine"
    later.delete(key)
    assert not later.exists(key)


NONSENSE: list[tuple[Callable[[Any], object], type[Exception]]] = [
    (lambda db: db.incr("k", 1.5), TypeError),
    (lambda db: db.incr("k", min=2, max=1), kvstore.BadRequest),
    (lambda db: db.incr("k", idempotency_key=""), kvstore.BadRequest),
    (lambda db: db.incr("k", fence=Fence("never", 5)), kvstore.BadFence),
    (lambda db: db.touch("k", 0), kvstore.BadRequest),
    (lambda db: db.exists(""), kvstore.BadRequest),
    (lambda db: db.get("k", at_least="yesterday"), kvstore.BadRequest),
    (lambda db: db.put("k", "v", keep_ttl=True, consistency="weak"), kvstore.NeedsStrong),
    (lambda db: db.delete_prefix(""), kvstore.BadRequest),
    (lambda db: db.batch([Incr("k")]), TypeError),
    (lambda db: db.txn([]), kvstore.BadRequest),
    (lambda db: db.txn([Compare("k", exists=True)]), TypeError),
    (lambda db: db.txn([Incr("k")], [Compare("k")]), kvstore.BadRequest),
    (lambda db: db.txn([Incr(f"k{number}") for number in range(101)]), kvstore.TooLarge),
    (lambda db: db.session("a cookie"), kvstore.BadRequest),
]


def test_what_means_nothing_is_refused(db: Client) -> None:
    for call, kind in NONSENSE:
        with pytest.raises(kind):
            call(db)
    assert db.count("k") == 0


# -- the command line --------------------------------------------------------------------------------------------------


def test_commands_for_one_key(cli: Run, once: str, key: str) -> None:
    assert (cli("exists", key).code, cli("touch", key, "--ttl", "never").code, cli("get", key).code) == (3, 3, 3)
    assert [cli("incr", key, "--by", "-5", "--idempotency-key", once).out for _ in range(2)] == [b"-5\n"] * 2
    assert cli("incr", key, "--min", "0").code == 4
    older = cli("append", key, "-", stdin=b"\xff").json()["version"]
    assert cli("getset", key, "new").out == b"-5\xff"
    assert cli("touch", key, "--ttl", "1h").code == 0
    newer = cli("put", key, "kept", "--keep-ttl").json()["version"]
    found = cli("get", key, "--at-least", newer, "--newer-than", older, "-o", "json").json()
    assert (found["value"], found["expires_in"] > 3_000) == ("kept", True)
    assert cli("get", key, "--newer-than", newer).code == 4


def test_commands_for_a_prefix(cli: Run, db: Client, key: str) -> None:
    db.batch([Put(key + name, "") for name in ("a1", "a2", "b")])
    assert (cli("delete", "--prefix", "").code, cli("delete", KVSTORE_PREFIX=key).code) == (2, 2)
    assert cli("count", key).out == b"3\n"
    assert cli("delete", "--prefix", key + "a").json()["deleted"] == 2
    assert [row["key"] for row in cli("list", key).json()["keys"]] == [key + "b"]


def test_a_transaction_as_people_save_it(cli: Run, key: str, tmp_path: Path) -> None:
    steps = [{"op": "put", "key": key, "value_base64": "NDE=", "ttl": "1h"}, {"op": "incr", "key": key}]
    text = json.dumps({"compare": [{"key": key, "version": None}], "operations": steps}, indent=2, ensure_ascii=False)
    (tmp_path / "order.json").write_text(text, "utf-16", newline="\r\n")
    assert cli("txn", str(tmp_path / "order.json")).json()["results"][1] == {"key": key, "value": 42}
    again = cli("txn", stdin=text.encode("utf-8-sig"))
    assert (again.code, key in again.err) == (4, True)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ('[{"op": "get", "key": "k"},\n]', "line"),
        ('{"compare": [], "compare": []}', "twice"),
        ('{"compares": []}', "compares"),
        ('[{"op": "delete", "key": "k", "ifmatch": "*"}]', "operations[0]: 'ifmatch'"),
        ('[{"op": "put", "key": "k", "value": "v", "create": "no"}]', "create"),
    ],
)
def test_what_is_no_transaction_is_told(text: str, told: str) -> None:
    ended = WITHOUT_NODES("txn", stdin=text.encode())
    assert (ended.code, told in ended.err) == (2, True)


def test_a_file_that_is_a_store_is_not_mistaken(tmp_path: Path) -> None:
    file = str(tmp_path / "app.db")
    assert WITHOUT_NODES("lock", "run", "--file", file, "l", "--", *kvstore_command("incr", "k")).out == b"1\n"
    assert "Refusing to overwrite" in WITHOUT_NODES("get", "k", "--file", file).err
    assert "does not work on an embedded store" in WITHOUT_NODES("--file", file, "status").err
