"""`kvstore copy` and `kvstore export` exit with code 0 only if their result is complete and consistent."""

import json
import signal
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from tests.e2e.cli.directories import contents
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster, tenant_permissions

ROOT_TOKEN = "root-token-for-complete-transfers"


def keys_of(file: Path) -> list[str]:
    with kvstore.open(file) as db:
        return [entry.key for entry in db.list()]


def put_raw(etcd: EtcdCluster, key: bytes) -> None:
    etcd.call("kv/put", key=b64encode(key).decode(), value="MQ==")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    directory = tmp_path_factory.mktemp("node")
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(directory / "data", 1, replicas=1, flags=[f"--root-token-file={directory}/root"]) as cluster:
        yield cluster


@pytest.mark.extended
def test_token_for_one_prefix_is_refused_before_anything_changes(node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(node.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN, "XDG_STATE_HOME": str(tmp_path)})
    address, spare, token = node.url("n1", ""), tmp_path / "spare.db", tmp_path / "token"
    for key in ("shop/cart", "billing/invoice"):
        assert cli("put", key, "1").code == 0
    assert cli("token", "create", "shop", "--allow=read:shop/", "--allow=write:shop/", f"--out={token}").code == 0
    assert cli("copy", address, str(spare)).code == 0
    before = keys_of(spare)
    for command in (
        *(("copy", address, str(spare), flag) for flag in ("--delete", "--follow", "--check")),
        *(("copy", str(spare), address, flag) for flag in ("--delete", "--check")),
        ("export", f"{tmp_path}/keys.jsonl"),
        ("export", "-", "--consistency=weak"),
    ):
        refused = cli(*command, f"--token-file={token}")
        assert (refused.code, refused.out) == (7, b""), command
        assert "--prefix with 'shop/'" in refused.err
    assert keys_of(spare) == before
    assert not (tmp_path / "keys.jsonl").exists()
    assert cli("copy", address, str(spare), "--delete", "--prefix=shop/", f"--token-file={token}").code == 0
    assert cli("export", "-", "--prefix=shop/", f"--token-file={token}").json()["key"] == "cart"


@pytest.mark.extended
def test_export_to_a_slow_reader_has_all_or_none_of_a_transaction(node: ClusterHarness) -> None:
    cli = Cli(node.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})
    with kvstore.connect(node.endpoints, token=ROOT_TOKEN, timeout=30) as db:
        db.put_many({"bank/a": "100", "bank/z": "0"} | {f"bank/m{number}": "x" * 500 for number in range(2_000)})
        with cli.started("export", "-", "--prefix=bank/") as export:
            lines = [export.stdout.readline()]
            db.txn([kvstore.Incr("bank/a", -30), kvstore.Incr("bank/z", 30)])
            lines += export.stdout.readlines()
            assert export.wait(60) == 0
    assert [json.loads(line)["value"] for line in (lines[0], lines[-1])] == ["100", "0"]


@pytest.mark.extended
def test_copy_keeps_a_policy_that_its_token_cannot_see_in_the_source(node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(node.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN, "XDG_STATE_HOME": str(tmp_path)})
    with kvstore.connect(node.endpoints, token=ROOT_TOKEN, timeout=30) as db:
        db.set_policy("teams/", keep_versions=5)
    command = ("copy", node.url("n1", ""), f"{tmp_path}/spare.db", "--prefix=teams/a/", "--policies", "--delete")
    assert cli(*command).code == 0
    token = tmp_path / "token"
    assert cli("token", "create", "a", "--allow=read:teams/a/", "--allow=admin:teams/a/", f"--out={token}").code == 0
    assert cli(*command, f"--token-file={token}").code == 7
    with kvstore.open(tmp_path / "spare.db") as db:
        assert [policy.prefix for policy in db.policies()] == ["teams/a/"]


@pytest.mark.extended
def test_copy_into_a_backup_fails_without_the_access_tokens(node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(node.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN, "XDG_STATE_HOME": str(tmp_path)})
    token, backup = tmp_path / "token", f"{tmp_path}/all.kvb"
    assert cli("token", "create", "reader", "--allow=read", f"--out={token}").code == 0
    failed = cli("copy", node.url("n1", ""), backup, f"--token-file={token}")
    assert (failed.code, "Incomplete backup: it lacks tokens" in failed.err) == (9, True), failed
    assert cli("copy", backup, f"{tmp_path}/look.db").code == 0


@pytest.mark.extended
def test_backup_of_one_prefix_deletes_no_other_keys(tmp_path: Path) -> None:
    store, backup = tmp_path / "app.db", f"{tmp_path}/shop.kvb"
    cli = Cli([f"file:{store}"], {"XDG_STATE_HOME": str(tmp_path)})
    with kvstore.open(store) as db:
        db.put_many({"billing/invoice": "1", "shop/cart": "1"})
        assert cli("copy", str(store), backup, "--prefix=shop/").code == 0
        db.put("shop/new", "1")
    assert cli("copy", backup, str(store), "--delete").code == 2
    assert cli("copy", backup, str(store), "--delete", "--prefix=shop/n").code == 0
    assert keys_of(store) == ["billing/invoice", "shop/cart"]


def test_export_refuses_the_file_of_a_deleted_key_and_a_missing_store(tmp_path: Path) -> None:
    cli, out = Cli([f"file:{tmp_path}/app.db"]), tmp_path / "out"
    assert cli("export", str(out)).code == 2
    (out / ".git").mkdir(parents=True)
    (out / ".git/HEAD").write_text("main")
    with kvstore.open(tmp_path / "app.db") as db:
        db.put_many({"ada": "1", "bob": "1"})
        assert cli("export", str(out)).code == 0
        db.txn([kvstore.Put("ada", "2"), kvstore.Delete("bob")])
    before = contents(out)
    refused = cli("export", str(out))
    assert (refused.code, contents(out)) == (1, before)
    assert "would store 'bob'" in refused.err


@pytest.mark.extended
def test_invalid_keys_of_etcd_fail_a_copy_and_an_export(tmp_path: Path) -> None:
    target = tmp_path / "new.db"
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:
        cli = Cli([etcd.address], {"XDG_STATE_HOME": str(tmp_path)})
        put_raw(etcd, b"users/ada")
        for key in (b"users/\0\7", b"\0first", b"\xfflast"):
            put_raw(etcd, key)
            for arguments in ([str(target)], [str(target), "--check"], [f"{tmp_path}/a.kvb"]):
                failed = cli("copy", etcd.address, *arguments)
                assert (failed.code, repr(key)[1:] in failed.err) == (9, True), failed
            for arguments in (["-"], [f"{tmp_path}/out", "--consistency=weak"]):
                failed = cli("export", *arguments)
                assert (failed.code, failed.out, repr(key)[1:] in failed.err) == (1, b"", True), failed
            etcd.call("kv/deleterange", key=b64encode(key).decode())
        assert keys_of(target) == ["users/ada"]

        for is_deleted, code in ((True, 0), (False, 9)):
            with cli.started("copy", etcd.address, str(target), "--follow") as follow:
                assert any(b"caught up" in line for line in follow.stderr)
                put_raw(etcd, b"users/\xfe")
                if is_deleted:
                    etcd.call("kv/deleterange", key=b64encode(b"users/\xfe").decode())
                follow.send_signal(signal.SIGTERM)
                assert follow.wait(60) == code


@pytest.mark.extended
def test_etcd_user_for_one_prefix_cannot_copy_or_export_all_keys(tmp_path: Path) -> None:
    with kvstore.open(spare := tmp_path / "spare.db") as db:
        db.put("billing/invoice", "1")
    with EtcdCluster(tmp_path / "etcd", 1, ["--bcrypt-cost=4"]) as etcd:
        for key in (b"billing/invoice", b"shop/cart"):
            put_raw(etcd, key)
        etcd.add_user("shop", tenant_permissions("shop", "shop/"))
        etcd.enable_auth()
        address = etcd.address.replace("://", "://shop:secret@")
        cli = Cli([address], {"XDG_STATE_HOME": str(tmp_path)})
        for command in (("copy", address, str(spare), "--delete"), ("export", "-")):
            assert cli(*command).code == 7
    assert keys_of(spare) == ["billing/invoice"]
