"""What a mirror costs etcd while other keys change, and when it reconnects."""

import random
import shutil
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import kvstore
from kvstore import Delete, Put
from kvstore.backends.engines.mirrors import marker_lease, revision_feed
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
def relayed_mirror(
    etcd: EtcdCluster, namespace: str = "", atomic: bool = False
) -> Iterator[tuple[Relay, kvstore.Mirror]]:
    with Relay(etcd.address) as relay, kvstore.connect(relay.address, timeout=30) as client:
        yield (
            relay,
            client.namespace(namespace).mirror(atomic=atomic) if namespace else client.mirror("app/", atomic=atomic),
        )


@contextmanager
def disconnected(relay: Relay, mirror: kvstore.Mirror) -> Iterator[None]:
    relay.response_bytes_max = 0
    wait_until(lambda: mirror._state.error, "the mirror to lose its stream")
    yield
    relay.from_clients.clear()
    relay.from_server.clear()
    relay.heal()
    mirror.sync()


def wait_for_expiry_scan(relay: Relay, last_key: str) -> None:
    """A mirror reads all metadata again after its listing, and would retry that for its whole timeout."""
    metadata_key = to_base64(f"__kvstore/note/{last_key}").encode()
    wait_until(lambda: relay.from_server.count(metadata_key) > 1, "the scan of expiry times")


def back_up(etcd: EtcdCluster, directory: Path) -> None:
    etcd.pause(0)
    shutil.copytree(directory / "m0", directory / "backup", ignore=shutil.ignore_patterns("*.tmp"))
    etcd.resume(0)


def leases(etcd: EtcdCluster) -> set[str]:
    """Return the marker leases, which are recognised by their TTL."""
    ids = [lease["ID"] for lease in etcd.call("lease/leases").get("leases", ())]
    return {each for each in ids if etcd.call("lease/timetolive", ID=each).get("grantedTTL") == str(marker_lease.TTL_S)}


@pytest.mark.extended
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


@pytest.mark.extended
def test_mirror_stops_receiving_heavy_writes_to_other_keys(etcd: EtcdCluster, db: kvstore.Client) -> None:
    with relayed_mirror(etcd) as (relay, mirror):
        for number in range(12):
            db.put("app/key", str(number))
            db.put("other", bytes(revision_feed.WINDOW_BYTES // 2))
            mirror.sync()
            assert texts(mirror) == {"app/key": str(number)}
        assert len(relay.from_server) < 4 * revision_feed.WINDOW_BYTES


@pytest.mark.extended
@pytest.mark.parametrize(
    "event", ["compaction", *(pytest.param(each, marks=pytest.mark.extended) for each in ("nothing", "restart"))]
)
@pytest.mark.parametrize("atomic", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_reconnecting_transfers_only_changes(etcd: EtcdCluster, db: kvstore.Client, event: str, atomic: bool) -> None:
    fill(db)
    with relayed_mirror(etcd, atomic=atomic) as (relay, mirror):
        load_bytes = len(relay.from_server)
        wait_for_expiry_scan(relay, KEYS[-1])
        mirror.sync(db.put(KEYS[0], "earlier"))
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
@pytest.mark.parametrize("atomic", [False, True])
def test_hidden_keys_hide_no_deletion(etcd: EtcdCluster, db: kvstore.Client, atomic: bool) -> None:
    db.put("app/", "")
    fill(db, 300)
    etcd.call("kv/put", key=b64encode(KEYS[100].encode() + b"\xff").decode())
    put_with_long_lease(etcd, KEYS[200] + "x")
    with relayed_mirror(etcd, "app/", atomic) as (relay, mirror):
        for offset in (0, 1):
            mirror.sync(db.put(KEYS[50], str(offset)))
            with disconnected(relay, mirror):
                db.txn([Delete(key) for key in KEYS[offset:300:100]])
                compact(etcd, db)
            assert {"app/", *(f"app/{key}" for key in texts(mirror))} == stored(db).keys()


@pytest.mark.extended
def test_growing_mirror_gets_a_lease_and_replaces_it(etcd: EtcdCluster, db: kvstore.Client) -> None:
    others = leases(etcd)
    with relayed_mirror(etcd) as (relay, mirror):
        assert leases(etcd) <= others
        fill(db, 100)
        wait_until(lambda: leases(etcd) - others, "the first lease")
        first = leases(etcd) - others
        fill(db, 600)
        wait_until(lambda: not first & leases(etcd), "the first lease to be revoked")
        with disconnected(relay, mirror):
            db.txn([Delete(KEYS[1]), Put(KEYS[2], "new")])
        assert texts(mirror) == stored(db)
        wait_until(lambda: len(leases(etcd) - others) == 1, "one lease to remain")


SAME_WRITES = [Put(key, "same") for key in KEYS[100:130]]
LOST_AND_LATER_WRITES = {
    "repeated-writes": (
        [Put(KEYS[1], "lost"), Delete(KEYS[300]), *SAME_WRITES],
        [Put(KEYS[1], "new"), Delete(KEYS[301]), *SAME_WRITES],
    ),
    "lower-revision": ([Put(KEYS[1], "lost"), Put("app/lost", ""), Delete(KEYS[2])], []),
}


@pytest.mark.extended
@pytest.mark.parametrize("writes", ["repeated-writes", pytest.param("lower-revision", marks=pytest.mark.extended)])
@pytest.mark.parametrize("backup_has_leases", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_sync_is_exact_after_a_restore(tmp_path: Path, writes: str, backup_has_leases: bool) -> None:
    lost, later = LOST_AND_LATER_WRITES[writes]
    with EtcdCluster(tmp_path, 1) as etcd, kvstore.connect(etcd.address, timeout=30) as db, ExitStack() as stack:
        fill(db, 500)
        if not backup_has_leases:
            back_up(etcd, tmp_path)
        mirrors = [stack.enter_context(relayed_mirror(etcd, atomic=atomic)) for atomic in (False, True)]
        if backup_has_leases:
            back_up(etcd, tmp_path)
        for write in lost:
            db.txn([write])
        with ExitStack() as outage:
            for relay, mirror in mirrors:
                mirror.sync()
                outage.enter_context(disconnected(relay, mirror))
            etcd.kill(0)
            shutil.rmtree(tmp_path / "m0")
            (tmp_path / "backup").rename(tmp_path / "m0")
            etcd.start(0)
            for write in later:
                db.txn([write])
            compact(etcd, db)
            assert len(leases(etcd)) == (2 if backup_has_leases else 0)
        for _, mirror in mirrors:
            assert texts(mirror) == stored(db)
