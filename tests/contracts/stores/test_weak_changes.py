"""Weak increments and appends follow the same rules on every store."""

from contextlib import closing

import pytest
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter

import kvstore
import kvstore.integrations.limits
from kvstore import Append, Client, Fence, Get, Incr
from kvstore.cluster.model.sessions import KEYS_MAX
from tests.support.cli_runner import Cli
from tests.support.client_helpers import get_existing
from tests.support.cluster_harness import wait_until


def reported(level: str, address: str) -> str:
    return "strong" if address.startswith("etcd") else level  # Every write to etcd needs a quorum.


def test_only_a_call_that_names_the_level_is_weak(address: str, key: str, idempotency_key: str) -> None:
    with kvstore.connect(address, consistency="weak", timeout=30) as db:
        for caller in (db, db.session()):
            assert caller.append(key, "a").level == "strong"
            assert caller.append(key, "b", consistency="eventual").level == reported("eventual", address)
        assert db.batch([Append(key, "c")])[0].level == "strong"
        assert db.append(key, "c", consistency="weak", idempotency_key=idempotency_key).level == "strong"


@pytest.mark.quick_on("nodes")
def test_weak_reads_of_a_client_include_its_changes_in_order(db: Client, key: str) -> None:
    for _ in range(20):  # A client loads its routing table after ten requests.
        db.get(key)
    for name in (f"{key}{number}" for number in range(8)):
        assert [db.incr(name, 2, consistency="weak") for _ in range(2)] == [2, 4]
        for digit in "123":
            db.append(name, digit, consistency="weak")
        assert get_existing(db, name, consistency="weak").value == b"4123"
    wait_until(lambda: [entry.value for entry in db.list(key, values=True)] == [b"4123"] * 8, "the delivery")


@pytest.mark.parametrize("level", ["strong", "weak"])
def test_batch_increments_and_appends_in_order(db: Client, key: str, level: kvstore.Consistency) -> None:
    operations = [Incr(key, 4), Append(key, "x"), Incr(key), Get(key)]
    total, written, failed, found = db.batch(operations, consistency=level)
    assert (total, written.key, type(failed), found.value) == (4, key, kvstore.NotANumber, b"4x")


def test_repeated_batch_counts_once(db: Client, key: str, idempotency_key: str) -> None:
    assert [db.batch([Incr(key), Incr(key)], idempotency_key=idempotency_key) for _ in range(2)] == [[1, 2]] * 2
    with pytest.raises(kvstore.BadRequest):
        db.batch([Incr(key), Incr(key, 2)], idempotency_key=idempotency_key)


def test_session_reads_on_after_an_estimate(db: Client, key: str) -> None:
    session = db.session(consistency="weak")
    assert session.incr(key, consistency="weak") == 1
    session.get(key)
    wait_until(lambda: db.get(key) is not None, "the delivery")
    assert get_existing(session, key, consistency="strong").value == b"1"


@pytest.mark.quick_on("nodes")
def test_session_stays_in_order_when_it_is_full(db: Client, key: str) -> None:
    session = db.session(consistency="weak")
    for number in range(KEYS_MAX - 1):
        session.get(f"{key}/{number}")
    for name in (f"{key}a", f"{key}b"):  # Only the first still has an entry, and none has room for a change.
        for _ in range(2):
            session.incr(name, consistency="weak")
        assert get_existing(session, name).value == get_existing(db, name).value == b"2"
        written = db.append(name, "0", consistency="weak")
        assert get_existing(session, name, at_least=written).value == b"20"


def test_weak_change_rejects_what_needs_a_quorum(db: Client, key: str) -> None:
    for options in ({"min": 0}, {"max": 5}, {"if_match": None}, {"fence": Fence("lock", 1)}, {"w": 2}):
        with pytest.raises(kvstore.BadRequest):
            db.incr(key, consistency="weak", **options)
    assert db.get(key, consistency="weak") is None


@pytest.mark.quick_on("file")
def test_only_the_flag_weakens_a_command(address: str, key: str) -> None:
    cli = Cli([address])
    assert cli("append", key, "1", KVSTORE_CONSISTENCY="weak").json()["consistency"] == "strong"
    assert cli("append", key, "1", "--consistency", "weak").json()["consistency"] == reported("weak", address)
    assert cli("incr", f"{key}n", "--consistency", "weak").out == b"1\n"


def test_fixed_window_with_weak_counters(address: str, key: str) -> None:
    with closing(storage_from_string(f"kvstore+{address}", key_prefix=key, counters="weak", timeout=30)) as storage:
        limiter, limit = FixedWindowRateLimiter(storage), parse("2/day")
        assert [limiter.hit(limit) for _ in range(3)] == [True, True, False]
        assert limiter.get_window_stats(limit).remaining == 0
