"""Users of one etcd learn nothing about each other from kvstore's own records."""

import json
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import kvstore
from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Cell
from kvstore.backends.engines.sweeper import SweepProgress
from kvstore.backends.engines.tenancy import Tenant
from tests.support.cli_runner import Cli
from tests.support.client_helpers import get_existing
from tests.support.etcd import EtcdCluster, tenant_permissions, to_base64

OLD_LOCKS = ("billing/old", "shop/old")
USER_RECORDS = json.loads(Path(__file__).with_name("etcd_layout_user.json").read_text())
"""The records of the user `pinned` as release 0.7.0 writes them."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(Path(tmp_path_factory.mktemp("etcd")), 1, ["--bcrypt-cost=4"]) as etcd:
        with kvstore.connect(etcd.address, timeout=30) as db:  # Without a user, it writes as earlier releases do.
            db.incr("upgraded/n", idempotency_key="before")
        for name in OLD_LOCKS:
            etcd.call("kv/put", key=to_base64(f"__kvstore/lock/{name}#"), value=to_base64("[1000,1,[],[1000]]"))
        for key, value in USER_RECORDS.items():
            etcd.call("kv/put", key=to_base64(key), value=to_base64(value))
        for user in ("shop", "billing", "pinned"):
            etcd.add_user(user, tenant_permissions(user, f"{user}/"))
        etcd.add_user("upgraded", tenant_permissions("upgraded", "upgraded/") | {"__kvstore/once/": "READWRITE"})
        etcd.add_user("wide", {"upgraded/": "READWRITE", "__kvstore/": "READWRITE"})
        etcd.enable_auth()
        yield etcd


def connect(etcd: EtcdCluster, user: str) -> kvstore.Client:
    return kvstore.connect(etcd.address.replace("://", f"://{user}:secret@"), timeout=30)


def stored(etcd: EtcdCluster) -> dict[str, bytes]:
    """Read all keys as root."""

    def call(path: str, body: object, **headers: str):
        request = Request(f"http://{etcd.hosts[0]}/v3/{path}", json.dumps(body).encode(), headers)
        with build_opener(ProxyHandler({})).open(request, timeout=30) as response:
            return json.load(response)

    token = call("auth/authenticate", {"name": "root", "password": "secret"})["token"]
    found = call("kv/range", {"key": to_base64("\0"), "range_end": to_base64("\0")}, Authorization=token)
    return {b64decode(kv["key"]).decode(): b64decode(kv.get("value", "")) for kv in found["kvs"]}


def test_tenant_uses_every_feature_and_leaves_nothing_that_another_may_read(shared: EtcdCluster) -> None:
    with connect(shared, "billing") as db, db.watch("billing/") as watch, db.mirror("billing/") as mirror:
        db.incr("billing/revenue", 471_100_471)
        assert db.incr("billing/revenue", idempotency_key="a") == db.incr("billing/revenue", idempotency_key="a")
        db.batch([kvstore.Put("billing/tmp/a", "471100471", ttl=600)], idempotency_key="batch")
        assert db.delete_prefix("billing/tmp/", idempotency_key="prefix") == 1
        db.vote("billing/vote", "billing-host")
        assert watch.next(30).key == "billing/revenue"
        mirror.sync()
        assert [*mirror] == [entry.key for entry in db.list("billing/")]
        with db.lock("billing/job", owner="billing-host") as lock:
            db.put("billing/report", "471100471", ttl=600, fence=lock)
            assert [each.name for each in db.locks("billing/")] == ["billing/job"]
            records = stored(shared)
    open_to_shop = tuple(tenant_permissions("shop", "shop/"))
    seen = repr({key: value for key, value in records.items() if key.startswith(open_to_shop)})
    assert "billing" not in seen
    assert "471100471" not in seen
    assert [name for name in OLD_LOCKS if f"__kvstore/lock/{name}#" in stored(shared)] == ["shop/old"]


def test_user_with_all_records_but_only_some_keys_reads_and_cannot_write(shared: EtcdCluster) -> None:
    before = stored(shared)
    with connect(shared, "wide") as db:
        assert get_existing(db, "upgraded/n").text == "1"
        for write in (
            lambda: db.incr("upgraded/n"),
            lambda: db.put_many({"upgraded/a": "1"}),
            lambda: db.vote("upgraded/vote", "me"),
            db.lock("upgraded/job").acquire,
        ):
            with pytest.raises(kvstore.NotAllowed, match="Permission too wide"):
                write()
    assert stored(shared) == before


def test_retry_finds_the_shared_record_of_an_earlier_release(shared: EtcdCluster) -> None:
    with connect(shared, "upgraded") as db:
        assert (db.incr("upgraded/n", idempotency_key="before"), get_existing(db, "upgraded/n").text) == (1, "1")


def test_pinned_records_of_a_user_are_readable(shared: EtcdCluster) -> None:
    with connect(shared, "pinned") as db:
        assert (db.incr("pinned/n", idempotency_key="once"), get_existing(db, "pinned/n").text) == (1, "1")
    key = Tenant("pinned").own(layout.SWEEP)
    progress = layout.decode(Cell(key, USER_RECORDS[key.decode()].encode(), 1, 0), SweepProgress)
    assert progress == SweepProgress(1799176717612, b"__kvstore/lock/pinned/255#\0", None)


@pytest.mark.extended
def test_commands_work_with_the_permissions_of_a_tenant(shared: EtcdCluster, tmp_path: Path) -> None:
    address = shared.address.replace("://", "://shop:secret@")
    cli = Cli([address], {"XDG_STATE_HOME": str(tmp_path)})
    with kvstore.open(tmp_path / "source.db") as db:
        db.put("shop/a", "1", ttl=600)
    for arguments in (
        ("copy", str(tmp_path / "source.db"), address, "--prefix", "shop/"),
        ("copy", address, str(tmp_path / "target.db"), "--prefix", "shop/"),
        ("usage", "shop/"),
    ):
        result = cli(*arguments)
        assert result.code == 0, result
    with kvstore.open(tmp_path / "target.db") as db:
        assert get_existing(db, "shop/a").text == "1"
