"""On etcd, a value ends at its expiry time even if its lease lasts longer, as it does after each leader election."""

import time
from pathlib import Path

import pytest

import kvstore
from kvstore import Client, Compare, Get, Put
from tests.support.cli_runner import Cli
from tests.support.client_helpers import get_existing, next_events
from tests.support.cluster_harness import wait_until
from tests.support.etcd import EtcdCluster, put_with_long_lease, to_base64


def is_stored(etcd: EtcdCluster, key: str) -> bool:
    return "kvs" in etcd.call("kv/range", key=to_base64(key))


@pytest.mark.extended
def test_value_expires_although_its_lease_is_renewed(etcd: EtcdCluster, db: Client) -> None:
    db.put("k", "secret", ttl=2)
    leases = etcd.call("lease/leases")["leases"]

    def is_gone() -> bool:
        for lease in leases:
            etcd.call("lease/keepalive", **lease)
        return db.get("k") is None

    wait_until(is_gone, "the value to expire")


def test_no_read_returns_an_expired_value(etcd: EtcdCluster, db: Client, tmp_path: Path) -> None:
    expired = [f"k{number:02}" for number in range(60)]
    put_with_long_lease(etcd, *expired)
    put_with_long_lease(etcd, "valid", expires_in=600)
    assert [entry.key for entry in db.list(limit=1)] == [entry.key for entry in db.list(values=True)] == ["valid"]
    assert (db.count(), db.get("k00", consistency="weak")) == (1, None)
    target = f"file:{tmp_path}/copy.db"
    assert Cli([], {"XDG_STATE_HOME": str(tmp_path)})("copy", etcd.address, target).code == 0
    with kvstore.connect(target) as copied:
        assert [entry.key for entry in copied.list()] == ["valid"]
    assert db.delete_prefix("k") == 0
    assert is_stored(etcd, "k00")
    assert (db.get("k00"), db.exists("k01"), db.txn([Get("k02")])) == (None, False, [None])
    put_with_long_lease(etcd, *(more := [f"m{number}" for number in range(60)]))
    assert db.batch([Get(key) for key in expired + more]) == [None] * 120
    assert not any(is_stored(etcd, key) for key in ("k00", "__kvstore/note/k00", "k59", "m59"))


def test_conditions_and_atomic_operations_treat_an_expired_value_as_absent(etcd: EtcdCluster, db: Client) -> None:
    version = put_with_long_lease(
        etcd, "match", "compare", "touch", "create", "batch1", "batch2", "incr", "append", "keep"
    )
    with pytest.raises(kvstore.ConditionFailed):
        db.put("match", "", if_match=version)
    with pytest.raises(kvstore.ConditionFailed):
        db.txn([Put("other", "")], [Compare("compare", value="7")])
    assert not db.touch("touch", 600)
    db.put("create", "1", create=True)
    db.batch([Put("batch1", "1", create=True), Put("batch2", "1", create=True)])
    db.incr("incr")
    db.append("append", "1")
    db.put("keep", "1", keep_ttl=True)
    found = {entry.key: (entry.value, entry.expires_in) for entry in db.list(values=True)}
    assert found == dict.fromkeys(["create", "batch1", "batch2", "incr", "append", "keep"], (b"1", None))


@pytest.mark.extended
def test_expired_value_is_hidden_from_a_user_who_may_not_delete_it(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1, ["--bcrypt-cost=4"]) as etcd:
        version = put_with_long_lease(etcd, "app/k")
        reader = etcd.add_user("reader", {"app/": "READ", "__kvstore/": "READ"})
        etcd.enable_auth()
        with kvstore.connect(reader, timeout=30) as db, db.watch("app/") as watch:
            assert (db.get("app/k"), db.count("app/")) == (None, 0)
            assert [(event.kind, event.version) for event in next_events(watch)] == [("expire", version)]


@pytest.mark.extended
def test_watch_reports_each_expiry_once_although_nobody_reads_the_key(
    etcd: EtcdCluster, db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.backends.engines.expiry.TRACKED_MAX", 2)
    monkeypatch.setattr("kvstore.backends.engines.expiry.GRACE_MS", 0)
    monkeypatch.setattr("kvstore.backends.engines.expiry.POLL_S", 0)
    monkeypatch.setattr("kvstore.backends.engines.etcd.WATCH_IDLE_S", 0.5)
    versions = {key: put_with_long_lease(etcd, key, expires_in=0.5) for key in "abcde"}
    put_with_long_lease(etcd, "replaced", expires_in=0.5)
    db.put("replaced", "no ttl")
    with db.watch() as watch:
        versions["live"] = put_with_long_lease(etcd, "live", expires_in=0.5)
        expired: list[tuple[str, str]] = []
        while len(expired) < len(versions):
            expired += [(event.key, event.version) for event in next_events(watch) if event.kind == "expire"]
        assert sorted(expired) == sorted(versions.items())
        assert db.get("a") is None  # This deletes the key in etcd.
        db.put("end", "")
        assert [event.key for event in next_events(watch)] == ["end"]


def test_resumed_watch_does_not_replay_expired_values(etcd: EtcdCluster, db: Client) -> None:
    with db.watch() as watch:
        db.put("start", "")
        (start,) = next_events(watch)
    stored = put_with_long_lease(etcd, "stored")
    deleted = put_with_long_lease(etcd, "deleted")
    assert db.get("deleted") is None
    valid = db.put("valid", "1", ttl=600).version
    with db.watch(after=start.id, values=True) as watch:
        events = [(event.key, event.kind, event.version, event.value) for event in next_events(watch, 3)]
    assert events == [
        ("stored", "expire", stored, None),
        ("deleted", "expire", deleted, None),
        ("valid", "put", valid, b"1"),
    ]


@pytest.mark.parametrize("skew_s", [-3_600, 3_600])
def test_client_with_a_skewed_clock_uses_the_clock_of_etcd(
    etcd: EtcdCluster, db: Client, monkeypatch: pytest.MonkeyPatch, skew_s: int
) -> None:
    db.put("before", "", ttl=600)
    with monkeypatch.context() as patch:
        for module in ("calls", "etcd", "server_clock"):
            patch.setattr(f"kvstore.backends.engines.{module}.wall_ms", lambda: int((time.time() + skew_s) * 1000))
        db.put("during", "", ttl=600)
        assert get_existing(db, "before").expires_in == pytest.approx(600, abs=120)
    assert get_existing(db, "during").expires_in == pytest.approx(600, abs=120)
