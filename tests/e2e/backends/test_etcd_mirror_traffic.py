"""What a mirror costs etcd while other keys change, and when it reconnects."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import kvstore
from kvstore import Delete, Put
from kvstore.backends.engines import audit, revision_feed
from tests.support.cluster_harness import wait_until
from tests.support.etcd import EtcdCluster, put_with_long_lease, to_base64
from tests.support.mirrors import texts
from tests.support.relay import Relay

KEYS = [f"app/{number:04}" for number in range(3_000)]
PREFIX_READ = f'"range_end":"{to_base64("app0")}"'.encode()


def fill(db: kvstore.Client, keys: int = len(KEYS)) -> None:
    for start in range(0, keys, 100):
        db.batch([Put(key, key * 10, content_type="text/csv") for key in KEYS[start : start + 100]])


def stored(db: kvstore.Client) -> dict[str, str]:
    return {entry.key: entry.text for entry in db.list("app/", values=True)}


def compact(etcd: EtcdCluster, db: kvstore.Client) -> None:
    etcd.call("kv/compaction", revision=int(db.put("other", "").version, 16))


@contextmanager
def relayed_mirror(etcd: EtcdCluster, namespace: str = "") -> Iterator[tuple[Relay, kvstore.Mirror]]:
    with Relay(etcd.address) as relay, kvstore.connect(relay.address, timeout=30) as client:
        yield relay, client.namespace(namespace).mirror() if namespace else client.mirror("app/")


@contextmanager
def disconnected(relay: Relay, mirror: kvstore.Mirror) -> Iterator[None]:
    relay.response_bytes_max = 0
    wait_until(lambda: mirror._follower.error, "the mirror to lose its stream")
    yield
    relay.from_clients.clear()
    relay.from_server.clear()
    relay.heal()
    mirror.sync()


@contextmanager
def mirror_after_restore(
    directory: Path, lost: list, later: list, compacts: bool
) -> Iterator[tuple[kvstore.Client, kvstore.Mirror]]:
    """Let a mirror see the `lost` writes. While it is disconnected, restore etcd and make the `later` writes."""
    with EtcdCluster(directory, 1) as etcd, kvstore.connect(etcd.address, timeout=30) as db:
        fill(db, 500)
        etcd.kill(0)
        shutil.copytree(directory / "m0", directory / "backup")
        etcd.start(0)
        for write in lost:
            db.txn([write])
        with relayed_mirror(etcd) as (relay, mirror):
            with disconnected(relay, mirror):
                etcd.kill(0)
                shutil.rmtree(directory / "m0")
                (directory / "backup").rename(directory / "m0")
                etcd.start(0)
                for write in later:
                    db.txn([write])
                if compacts:
                    compact(etcd, db)
            yield db, mirror


def test_write_does_not_make_etcd_read_the_prefix(etcd: EtcdCluster, db: kvstore.Client) -> None:
    fill(db, 100)
    with relayed_mirror(etcd) as (relay, mirror):
        mirror.sync(db.put("other", ""))
        relay.from_clients.clear()
        for number in range(20):
            if number % 2:
                db.txn([Put(KEYS[0], str(number)), Delete(KEYS[number])])
            etcd.call("kv/put", key=to_base64("other"))
            mirror.sync()
            assert texts(mirror) == stored(db)
        assert PREFIX_READ not in relay.from_clients


def test_mirror_stops_receiving_heavy_writes_to_other_keys(etcd: EtcdCluster, db: kvstore.Client) -> None:
    with relayed_mirror(etcd) as (relay, mirror):
        for number in range(12):
            db.put("app/key", str(number))
            db.put("other", bytes(revision_feed.WINDOW_BYTES // 2))
            mirror.sync()
            assert texts(mirror) == {"app/key": str(number)}
        assert len(relay.from_server) < 4 * revision_feed.WINDOW_BYTES


@pytest.mark.parametrize(
    "event", ["compaction", *(pytest.param(each, marks=pytest.mark.extended) for each in ("nothing", "restart"))]
)
def test_reconnecting_transfers_only_changes(etcd: EtcdCluster, db: kvstore.Client, event: str) -> None:
    fill(db)
    with relayed_mirror(etcd) as (relay, mirror):
        load_bytes = len(relay.from_server)
        with disconnected(relay, mirror):
            db.txn([Put(KEYS[7], "new"), Delete(KEYS[8]), Put(KEYS[8] + "x", "added"), Delete(KEYS[-1])])
            if event == "compaction":
                compact(etcd, db)
            elif event == "restart":
                etcd.restart(0)
        mirror.sync(db.put(KEYS[9], "later"))
        assert len(relay.from_server) + len(relay.from_clients) < load_bytes / 10
        assert texts(mirror) == stored(db)


@pytest.mark.extended
def test_reconnecting_finds_random_changes_in_a_namespace(etcd: EtcdCluster, db: kvstore.Client) -> None:
    choose = random.Random(1)
    fill(db, 1_200)
    etcd.call("kv/put", key=to_base64("app/0500\xff"))
    with relayed_mirror(etcd, "app/") as (relay, mirror):
        for number, changes in enumerate((1, 2, 5, 20, 100, 0)):
            with disconnected(relay, mirror):
                for key in choose.sample(KEYS[:1_300], changes):
                    db.txn([choose.choice([Delete(key), Put(key, str(number)), Put(key, "leased", ttl=600)])])
                put_with_long_lease(etcd, choose.choice(KEYS[:1_200]))
                if number % 2:
                    compact(etcd, db)
            assert {f"app/{key}": text for key, text in texts(mirror).items()} == stored(db)
        with disconnected(relay, mirror):
            put_with_long_lease(etcd, "app/expires", expires_in=4)
        wait_until(lambda: "expires" not in mirror, "the key to expire")


@pytest.mark.extended
def test_key_with_the_name_of_the_namespace_hides_no_deletion(etcd: EtcdCluster, db: kvstore.Client) -> None:
    db.put("app/", "")
    fill(db, 300)
    with relayed_mirror(etcd, "app/") as (relay, mirror):
        with disconnected(relay, mirror):
            db.delete(KEYS[1])
            compact(etcd, db)
        assert len(mirror) == 299


SAME_WRITES = [Put(key, "same") for key in KEYS[100:200]]


@pytest.mark.parametrize(
    ("lost", "later", "compacts"),
    [
        pytest.param([Put(KEYS[1], "lost")], [Put(KEYS[1], "new")], True, id="same-version"),
        pytest.param([Put(KEYS[1], "lost")], [], False, id="lower-revision", marks=pytest.mark.extended),
        pytest.param([Delete(KEYS[1])], [Delete(KEYS[2])], False, id="same-count", marks=pytest.mark.extended),
        pytest.param(
            [Put(KEYS[1], "lost")],
            [Put(KEYS[2], "new"), Put(KEYS[1], "new")],
            True,
            id="overwritten",
            marks=pytest.mark.extended,
        ),
    ],
)
def test_reconnecting_notices_a_restore(tmp_path: Path, lost: list, later: list, compacts: bool) -> None:
    with mirror_after_restore(tmp_path, lost, later, compacts) as (db, mirror):
        assert texts(mirror) == stored(db)


@pytest.mark.extended
def test_audit_notices_a_restore_whose_newest_writes_were_repeated(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(audit, "DELAY_S", (0, 0))
    lost, later = ([Put(KEYS[1], value), *SAME_WRITES] for value in ("lost", "new"))
    with mirror_after_restore(tmp_path, lost, later, compacts=False) as (_, mirror):
        wait_until(lambda: mirror[KEYS[1]].text == "new", "the audit")
