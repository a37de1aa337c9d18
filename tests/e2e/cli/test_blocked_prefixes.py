"""The tools know that a prefix needs all replicas, and work on the other keys while a member is down."""

from pathlib import Path

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.consul_gateway import GatewayProcess


@pytest.mark.extended
def test_tools_with_prefixes_that_need_all_replicas(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3) as cluster, kvstore.connect(cluster.endpoints[:2], timeout=30) as db:
        cli = Cli(cluster.endpoints[:2])
        db.set_policy("shop/", r="all")
        db.set_policy("ledger/", writes_need="all")
        db.put_many(dict.fromkeys(("hr/ada", "ledger/1", "shop/cart"), "1"))
        check = ("health", "--cluster", "--without", "n3")
        wait_until(lambda: cli(*check, "--ignore-policies").code == 0, "permission to stop n3")
        refused = cli(*check)
        assert (refused.code, "'ledger/'" in refused.err, "--ignore-policies" in refused.err) == (5, True, True)
        assert cli(*check, "--without", "n2", "--ignore-policies").code == 5

        cluster.kill("n3")
        wait_until(lambda: cli("health", "--cluster").code == 5, "the check to fail")
        problems = cli("status", "-o", "json").json()["problems"]
        assert [each["prefix"] for each in problems if each["kind"] == "prefix-blocked"] == ["ledger/", "shop/"]

        for arguments in (("export", str(tmp_path / "keys")), ("import", str(tmp_path / "keys"))):
            assert cli(*arguments).code == 0
        assert cli("copy", ",".join(cluster.endpoints[:2]), f"file:{tmp_path / 'copy.db'}").code == 0
        assert cli("backup", str(tmp_path / "backup.kvb")).code == 0
        assert b"shop/cart" in cli("export", "-", "--consistency", "weak").out
        for atomic in (False, True):
            with db.mirror("", atomic=atomic) as mirror:
                assert len(mirror) == 3
        with GatewayProcess(cluster.endpoints[:2]) as gateway:
            assert gateway.get("kv/?keys").json() == ["hr/ada", "ledger/1", "shop/cart"]

        calls = {
            "shop/": (db.get, db.exists, db.count, lambda key, **options: [*db.list(key, **options)]),
            "ledger/": (db.delete, db.incr, db.delete_prefix, lambda key, **options: db.put(key, "2", **options)),
        }
        for prefix, methods in calls.items():
            for method in methods:
                with pytest.raises(kvstore.KvstoreError, match=f"policy of the prefix '{prefix}'"):
                    method(f"{prefix}1", timeout=1)
        for arguments in (("list",), ("count",), ("get", "shop/cart"), ("put", "ledger/1", "2")):
            assert "policy of the prefix" in cli(*arguments, "--timeout", "1s").err


@pytest.mark.extended
def test_client_names_the_policy_although_it_also_tries_the_member_that_hangs(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as db:
        db.set_policy("shop/", r="all", w="all")
        db.put("shop/cart", "1")
        cluster.pause("n3")
        try:
            for method in (db.delete, db.get, db.count):
                with pytest.raises(kvstore.KvstoreError, match="policy of the prefix 'shop/'"):
                    method("shop/cart", timeout=8)
        finally:
            cluster.resume("n3")
