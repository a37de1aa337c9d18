"""Programs that were written for a release run unchanged, on a cluster and on a file.

Do not adapt these tests to a change of the client. Add a test for each new release instead.
"""

import datetime
import queue
from functools import partial

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness


@pytest.fixture(scope="module", params=[pytest.param("cluster", marks=pytest.mark.cluster), "file"])
def connect(request, tmp_path_factory):
    """Yield a function that opens a client, which is asynchronous inside an event loop."""
    directory = tmp_path_factory.mktemp("programs")
    if request.param == "file":
        yield partial(kvstore.open, str(directory / "program.db"), timeout=30)
    else:
        with ClusterHarness(directory) as cluster:
            yield partial(kvstore.connect, cluster.endpoints, timeout=30)


@pytest.fixture
def db(connect):
    with connect() as client:
        yield client


def error_of(kind, function, *arguments, **keywords):
    with pytest.raises(kind) as raised:
        function(*arguments, **keywords)
    return raised.value


def test_values(db):
    written = db.put("p/value", "hello", ttl=3600, content_type="text/plain")
    found = db.get("p/value")
    assert (found.key, found.value, found.text, found.version, found.content_type) == (
        "p/value",
        b"hello",
        "hello",
        written.version,
        "text/plain",
    )
    assert 0 < found.expires_in <= 3600
    assert written.acks >= 1
    assert written.level == found.receipt.level == "strong"
    db.put("p/value", bytearray(b"\xff"), consistency="weak", w="all")
    assert db.get("p/value", consistency="weak", r="all").value == b"\xff"
    db.delete("p/value")
    assert db.get("p/value") is None


def test_conditional_writes(db):
    first = db.put("p/config", "a", create=True)
    error = error_of(kvstore.Exists, db.put, "p/config", "b", create=True)
    assert (error.version, error.code, error.outcome, error.fields["version"]) == (
        first.version,
        "exists",
        "not-applied",
        first.version,
    )
    assert error.detail
    assert error.status in (None, 412)
    assert hasattr(error, "receipt")
    second = db.put("p/config", "b", if_match=first)
    assert error_of(kvstore.VersionMismatch, db.put, "p/config", "c", if_match=first.version).version == second.version
    db.compare_and_set("p/config", "b", "c")
    db.compare_and_set("p/config", db.get("p/config"), None)
    db.compare_and_set("p/config", None, "d")
    error_of(kvstore.Exists, db.compare_and_set, "p/config", None, "e")
    assert error_of(kvstore.TooLarge, db.put, "p/large", bytes((1 << 20) + 1)).limit == 1 << 20


def test_batches_and_listings(db):
    results = db.batch(
        [
            kvstore.Put("p/f/a", "red"),
            kvstore.Put("p/f/a", "x", create=True),
            kvstore.Get("p/f/a"),
            kvstore.Get("p/f/b"),
            kvstore.Delete("p/f/c"),
        ]
    )
    assert [type(each) for each in results] == [
        kvstore.Written,
        kvstore.Exists,
        kvstore.Value,
        type(None),
        kvstore.Written,
    ]
    assert [(each.key, each.size, each.text) for each in db.list("p/f/", values=True)] == [("p/f/a", 3, "red")]


def test_locks(db):
    with db.lock("p/job", ttl=600, owner="one") as lock:
        assert (lock.name, lock.owner, lock.is_held) == ("p/job", "one", True)
        assert error_of(kvstore.LockHeld, db.lock("p/job", wait=0).acquire).holder == "one"
        assert db.lock_info("p/job").fence == lock.fence
        assert [each.name for each in db.locks("p/")] == ["p/job"]
        lock.renew()
        earlier = kvstore.Fence("p/job", lock.fence)
    with db.lock("p/job", ttl=600) as lock:
        assert db.get("p/report", fence=lock) is None
        assert error_of(kvstore.Fenced, db.put, "p/report", "late", fence=earlier).fence == lock.fence
    assert db.lock_info("p/job") is None


def test_votes_and_elections(db):
    assert db.vote("p/vote", "one", {"plan": "b"}).winner == db.vote("p/vote", "two").winner == "one"
    assert db.vote_result("p/vote").value == {"plan": "b"}
    assert db.vote_result("p/open") is None
    election = db.election("p/lead", candidate="one", ttl=600)
    with election:
        db.put("p/order", "go", fence=election)
        assert (election.name, election.candidate, election.leader().leader, election.leader().term) == (
            "p/lead",
            "one",
            "one",
            election.term,
        )
    assert election.leader() is None


async def test_async_values_locks_and_elections(connect):
    async with connect() as db:
        await db.put("p/await", "hello")
        assert (await db.get("p/await")).text == "hello"
        assert [each.key async for each in db.list("p/await")] == ["p/await"]
        async with db.lock("p/await", ttl=600, owner="one") as lock:
            await db.put("p/await", "held", fence=lock)
            assert (lock.name, lock.owner) == ("p/await", "one")
        async with db.election("p/await", candidate="two", ttl=600) as election:
            assert (await election.leader()).leader == election.candidate == "two"


def test_read_modify_write(db):
    db.put("p/hits", "1", if_match=db.get("p/hits"))
    error_of(kvstore.VersionMismatch, db.put, "p/hits", "1", if_match=None)
    db.update("p/hits", lambda found: str(int(found.text) + 1))
    assert db.get("p/hits").text == "2"


def test_atomic_operations(db):
    assert db.incr("p/stock", 5, max=100) == 5
    assert error_of(kvstore.OutOfRange, db.incr, "p/stock", 96, max=100).value == 5
    db.append("p/log", "started", ttl=600)
    error_of(kvstore.NotANumber, db.incr, "p/log")
    assert db.touch("p/log", 3600)
    assert not db.touch("p/none", None)
    assert db.getset("p/log", "", keep_ttl=True).text == "started"
    assert db.get("p/log", newer_than=db.put("p/log", "again", keep_ttl=True)) is None
    assert db.exists("p/log")
    assert [db.incr("p/paid", 20, idempotency_key="invoice 7") for _ in range(2)] == [20, 20]
    assert db.count("p/lo") == db.delete_prefix("p/lo") == 1


def test_transactions(db):
    operations = [kvstore.Incr("p/left", -1), kvstore.Put("p/order/1", "Ada"), kvstore.Get("p/order/1")]
    compare = [kvstore.Compare("p/order/1", exists=False)]
    left, written, found = db.txn(operations, compare)
    assert (left, written.key, found.text) == (-1, "p/order/1", "Ada")
    assert error_of(kvstore.ConditionFailed, db.txn, operations, compare).key == "p/order/1"


def test_sessions(db):
    first = db.session(consistency="weak")
    written = first.put("p/cart", "a pear")
    assert (
        db.session(first.header, consistency="weak").get("p/cart").text
        == db.get("p/cart", at_least=written, consistency="weak").text
        == "a pear"
    )


def test_watches(db):
    db.put("p/w/a", "1")
    with db.watch("p/w/", values=True, initial=True) as events:
        initial = events.next(60)
        db.delete("p/w/a")
        deleted = events.next(60)
        assert (initial.kind, initial.key, initial.text, deleted.kind) == ("put", "p/w/a", "1", "delete")
        assert events.resets >= 0


async def test_async_watches(connect):
    async with connect() as db, db.watch("p/v/") as events:
        written = await db.put("p/v/a", "1")
        assert (await events.next(60)).version == written.version
        assert events.resets >= 0


def test_json_and_many_keys(db):
    db.put_json("p/j/a", {"size": [1, None]}, ttl="1h")
    assert db.get_json("p/j/a") == db.get("p/j/a").json() == {"size": [1, None]}
    assert db.get("p/j/a").content_type == "application/json"
    db.put_many({"p/j/b": "2", "p/j/c": b"3"}, ttl=datetime.timedelta(hours=1))
    assert {key: found.text for key, found in db.get_many(["p/j/b", "p/j/c", "p/j/none"]).items()} == {
        "p/j/b": "2",
        "p/j/c": "3",
    }
    assert db.get_and_touch("p/j/b", "2h").text == "2"
    db.update("p/j/b", lambda found: "4", keep_ttl=True)
    assert db.get("p/j/b").expires_in > 3600


def test_ranges(db):
    db.put_many(dict.fromkeys(("p/r/a", "p/r/b/1", "p/r/b/2", "p/r/c"), "1"))
    assert [each.key for each in db.list("p/r/", start="p/r/b", end="p/r/c", reverse=True)] == ["p/r/b/2", "p/r/b/1"]
    assert [(each.key, each.is_prefix) for each in db.list("p/r/", delimiter="/")] == [
        ("p/r/a", False),
        ("p/r/b/", True),
        ("p/r/c", False),
    ]


def test_registered_keys(db):
    with (
        db.register("p/service/1", "[1]", ttl="10m") as registration,
        db.watch(key="p/service/1", values=True, initial=True, max_outage="10m") as events,
    ):
        assert registration.is_registered
        assert [each.json() for each in events.initial_events()] == [[1]]
        assert events.has_initial_state
        assert hasattr(events, "is_connected")
        assert hasattr(events, "disconnected_for")
    assert not db.exists("p/service/1")


def test_policies_and_history(db):
    policy = db.set_policy("p/h/", keep_versions=5, keep_for=datetime.timedelta(days=30), value_bytes_max=16)
    assert (policy.prefix, policy.keep_versions, policy.keep_for, policy.value_bytes_max) == ("p/h/", 5, 2_592_000, 16)
    assert policy in db.policies()
    good, bad = db.put("p/h/pool", "20"), db.put("p/h/pool", "2")
    assert [(each.version, each.text, each.deleted, each.token) for each in db.history("p/h/pool")] == [
        (bad.version, "2", False, None),
        (good.version, "20", False, None),
    ]
    db.rollback("p/h/pool", good.version, if_match=bad.version)
    assert db.get("p/h/pool").text == "20"
    assert error_of(kvstore.TooLarge, db.put, "p/h/pool", bytes(17)).limit == 16
    an_hour_ago = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1)
    assert [(each.key, each.action) for each in db.plan_rollback("p/h/", an_hour_ago)] == [("p/h/pool", "delete")]
    assert db.remove_policy("p/h/")
    assert db.erase_history("p/h/pool") == 3


def test_snapshot_listings(db):
    db.put_many({"p/s/a": "1", "p/s/b": "2"})
    assert [each.text for each in db.list("p/s/", values=True, snapshot=True)] == ["1", "2"]
    assert db.count("p/s/", snapshot=True) == 2
    with db.watch("p/s/", initial=True, snapshot=True) as events:
        assert [each.key for each in events.initial_events()] == ["p/s/a", "p/s/b"]


def test_weak_increments_and_appends(db):
    assert db.incr("p/views", 2, ttl="1h30m", consistency="weak") == 2
    assert db.append("p/trail", "a", consistency="eventual").key == "p/trail"
    total, written = db.batch([kvstore.Incr("p/sold", 3), kvstore.Append("p/sales", "a")])
    assert (total, written.key) == (3, "p/sales")


def test_history_of_a_prefix(db):
    db.set_policy("p/g/", keep_versions=5)
    written = db.put("p/g/a", "20")
    db.delete("p/g/a")
    deleted, first = db.prefix_history("p/g/", datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1))
    assert (deleted.deleted, first.key, first.version, first.size) == (True, "p/g/a", written.version, 2)
    assert first.token is None
    assert first.time <= deleted.time
    assert db.remove_policy("p/g/")
    assert db.erase_prefix_history("p/g/") == 2


def test_quotas(db):
    db.set_policy("p/q/", keys_max=5)
    policy = db.update_policy("p/q/", bytes_max=100)
    assert (policy.keys_max, policy.bytes_max) == (5, 100)
    error = error_of(kvstore.QuotaExceeded, db.put, "p/q/a", bytes(200))
    assert (error.prefix, error.unit, error.limit) == ("p/q/", "bytes", 100)
    assert db.remove_policy("p/q/")


def test_namespaces_and_mirrors(db):
    db.namespace("p/m/").put("pool", "20")
    with db.mirror("p/m/") as mirror:
        assert [each.text for each in mirror.values()] == ["20"]


def test_atomic_mirrors_with_snapshots_and_settings(db, tmp_path):
    db.put("p/a/host", "one")
    changes, cache_file = queue.Queue(), tmp_path / "cache"
    options = {"atomic": True, "initial": True, "cache_file": cache_file}
    with db.mirror("p/a/", on_change=lambda *change: changes.put(change), **options) as mirror:
        key, old, new = changes.get(timeout=60)
        before = mirror.snapshot()
        db.txn([kvstore.Put("p/a/host", "two"), kvstore.Put("p/a/port", "2")])
        mirror.sync()
        after = mirror.snapshot()
        db.put("p/a/port", "none")
        mirror.sync()
        assert (mirror.setting("p/a/port", 1), mirror.setting("p/a/retries", 3)) == (2, 3)
    assert (key, old, new.text) == ("p/a/host", None, "one")
    assert isinstance(after, kvstore.MirrorSnapshot)
    assert (list(before), after["p/a/host"].text, after.get_json("p/a/port", int)) == (["p/a/host"], "two", 2)
    assert cache_file.exists()


def test_json_default_as_the_second_argument(db):
    assert db.get_json("p/j/none", False) is False


def test_bounded_reads(db):
    db.put("p/b/a", "1")
    found = db.get("p/b/a", max_staleness="1h")
    assert found.text == "1"
    assert (found.receipt.age or 0) <= 3600
    assert db.get_json("p/b/a", max_staleness=3600) == 1
    assert db.exists("p/b/a", max_staleness=3600)
    assert list(db.get_many(["p/b/a", "p/b/none"], max_staleness=3600)) == ["p/b/a"]


def test_listings_and_batches_in_a_session(db):
    first = db.session(consistency="weak")
    first.put_many({"p/c/tea": "2", "p/c/jam": "1"})
    later = db.session(first.header, consistency="weak")
    assert [(each.key, each.text) for each in later.list("p/c/", values=True)] == [("p/c/jam", "1"), ("p/c/tea", "2")]
    assert later.count("p/c/") == 2
    assert later.get_many(["p/c/tea"])["p/c/tea"].text == later.batch([kvstore.Get("p/c/tea")])[0].text == "2"


def test_consistency_of_a_prefix(db):
    db.set_policy("p/k/", consistency="weak", r=1, w="quorum")
    policy = db.update_policy("p/k/", writes_need="quorum")
    assert (policy.consistency, policy.r, policy.w, policy.writes_need) == ("weak", 1, "quorum", "quorum")
    assert db.put("p/k/a", "1").key == "p/k/a"
    assert db.remove_policy("p/k/")
