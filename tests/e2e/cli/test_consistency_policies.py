"""The consistency settings of a policy in `kvstore policy`, and in copies and backups."""

from itertools import pairwise
from pathlib import Path

import pytest

import kvstore
from kvstore import Policy
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster

SETTINGS = {"consistency": "weak", "r": 2, "w": 2, "writes_need": "quorum"}


def test_policy_commands_set_show_and_remove_the_settings(cli: Cli, tmp_path: Path) -> None:
    def policy(*arguments: str, **variables: str):
        return cli("policy", *arguments, "--file", str(tmp_path / "db"), "-o", "json", **variables)

    updated = policy("update", "a/", "--consistency", "weak", "-r", "2", "-w", "2", "--writes-need", "quorum").json()
    assert updated.items() >= SETTINGS.items()
    assert policy("list").json()["policies"] == [updated]
    policy("update", "a/", "--unset", "r", "-w", "all", KVSTORE_CONSISTENCY="eventual")
    assert policy("show", "a/").json() == updated | {"r": None, "w": "all"}
    refused = policy("set", "a/", "--keep-versions", "2")
    assert (refused.code, "consistency=weak, w=all, writes_need=quorum" in refused.err) == (4, True)
    assert "consistency" not in policy("set", "a/", "--keep-versions", "2", "--accept-loss").json()
    assert "Not found" in policy("show", "a").err


@pytest.mark.extended
@pytest.mark.cluster
def test_copies_and_backups_carry_the_settings_through_every_store(cli: Cli, tmp_path: Path) -> None:
    file = f"file:{tmp_path / 'first.db'}"
    with kvstore.connect(file) as db:
        db.set_policy("cart/", **SETTINGS)
        db.set_policy("stock/", consistency="eventual", writes_need="all")
        db.put_many({"cart/1": "a", "stock/1": "b", "stock/2": "c"})
        expected = db.policies()
    assert expected[0] == Policy("cart/", **SETTINGS)
    (tmp_path / "etcd").mkdir()
    with EtcdCluster(tmp_path / "etcd") as etcd, ClusterHarness(tmp_path, 3) as cluster:
        nodes = ",".join(cluster.endpoints)
        with kvstore.connect(nodes, timeout=30) as db:
            db.set_policy("stock/", writes_need="all")
        backups = [f"backup:{tmp_path / name}" for name in ("etcd.kvb", "nodes.kvb")]
        stores = [file, etcd.address, backups[0], nodes, backups[1], f"file:{tmp_path / 'last.db'}"]
        for source, target in pairwise(stores):
            result = cli("copy", source, target, "--policies")
            assert result.code == 0, result.err
            if target not in backups:
                with kvstore.connect(target, timeout=30, consistency="strong") as db:
                    assert (db.policies(), db.count("")) == (expected, 3)


@pytest.mark.extended
@pytest.mark.cluster
def test_commands_take_the_defaults_of_a_restored_policy(cli: Cli, tmp_path: Path) -> None:
    file, backup = f"file:{tmp_path / 'db'}", tmp_path / "backup.kvb"
    with kvstore.connect(file) as db:
        db.set_policy("", consistency="weak")
        db.set_policy("stock/", writes_need="all")
        db.put("stock/1", "5")
    assert cli("copy", file, f"backup:{backup}").code == 0
    with ClusterHarness(tmp_path, 3) as cluster:
        nodes = ",".join(cluster.endpoints)

        def receipt(*arguments: str) -> str:
            result = cli(*arguments, "--receipt", "--endpoints", nodes)
            assert result.code == 0, result.err
            return result.err

        restored = cli("restore", str(backup), "--endpoints", nodes)
        assert restored.code == 0, restored.err
        for arguments in (("put", "cart", "1"), ("get", "cart"), ("delete", "cart")):
            assert "consistency=weak" in receipt(*arguments)
        assert "consistency=strong" in receipt("put", "stock/1", "4", "--if-match", "*")
        assert "needed=3" in receipt("put", "stock/1", "3")
        assert "writes_need=all" in cli("put", "stock/1", "2", "-w", "2", "--endpoints", nodes).err
        with kvstore.connect(nodes, timeout=30) as db:
            assert db.update("stock/1", lambda found: "9").receipt.level == "strong"
