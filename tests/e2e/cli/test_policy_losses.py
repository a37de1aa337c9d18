"""No command loses history, a setting or a policy's R + W > N unless it is told to."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from kvstore import Policy
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until

CART = ("cart/", "--consistency=weak", "-r", "2", "-w", "2")


def test_nested_policy_is_removed_only_if_the_loss_of_its_history_is_accepted(cli: Cli) -> None:
    with kvstore.connect(cli.endpoints, timeout=60) as client:
        client.set_policy("nested/", keep_versions=2)
        client.set_policy("nested/prod/", keep_versions=5)
        for number in range(5):
            client.put("nested/prod/db", str(number))
        for change in (("remove", "nested/prod/"), ("update", "nested/prod/", "--unset=keep-versions")):
            refused = cli("policy", *change)
            assert (refused.code, "permanently discards" in refused.err) == (4, True)
        assert len(list(client.history("nested/prod/db"))) == 5
        assert cli("policy", "remove", "nested/prod/", "--accept-loss").code == 0
        assert len(list(client.history("nested/prod/db"))) == 2
        assert client.remove_policy("nested/")


def test_restore_replaces_the_policies_of_the_cluster_only_on_request(tmp_path: Path) -> None:
    file, backup = f"file:{tmp_path}/db", f"{tmp_path}/a.kvbackup"
    with kvstore.connect(file) as db:
        db.set_policy("config/", keep_versions=5)
        db.put("config/a", "1")
    with ClusterHarness(tmp_path / "node", 1, replicas=1) as cluster:
        cli = Cli(cluster.endpoints)
        assert cli("copy", file, backup).code == 0
        assert cli("policy", "set", "shop/", "--keys-max=10").code == 0
        refused = cli("restore", backup)
        assert (refused.code, "'shop/': This ends the setting keys_max=10" in refused.err) == (4, True), refused.err
        with kvstore.connect(cluster.endpoints, timeout=60) as client:
            assert (client.count(""), len(client.policies())) == (0, 1)
            assert cli("restore", backup, "--accept-loss").code == 0
            assert client.policies() == [Policy("config/", 5)]


@pytest.mark.extended
@pytest.mark.cluster
def test_join_that_raises_n_waits_for_quorums_that_still_overlap(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3, replicas=5) as cluster:
        cli = Cli(list(cluster.endpoints))
        assert cli("policy", "set", *CART).code == 0
        joining = cluster.add()
        assert "'cart/' (r=2, w=2)" in cli("cluster", "join", joining).err
        refused = cli("cluster", "commit")
        assert (refused.code, "'cart/' (r=2, w=2)" in refused.err) == (4, True)
        assert cli("policy", "update", "cart/", "-r", "quorum", "-w", "quorum").code == 0
        cluster.pause(joining)
        with cli.started("cluster", "commit") as commit:
            try:
                wait_until(lambda: cli("cluster", "progress", "--no-wait", "-o", "json").json()["steps"], "the change")
                during = cli("policy", "set", *CART)
            finally:
                cluster.resume(joining)
            assert commit.wait(240) == 0
        assert (during.code, "is raising N" in during.err) == (4, True), during.err


@pytest.mark.extended
@pytest.mark.cluster
def test_backup_goes_into_a_cluster_with_a_higher_n_only_on_request(tmp_path: Path) -> None:
    backup = f"{tmp_path}/a.kvbackup"
    with ClusterHarness(tmp_path / "old", 2, replicas=2) as old:
        assert Cli(old.endpoints)("policy", "set", "cart/", "-r", "1", "-w", "2").code == 0
        assert Cli(old.endpoints)("backup", backup).code == 0
    with ClusterHarness(tmp_path / "new", 3) as new:
        refused = Cli(new.endpoints)("restore", backup)
        assert (refused.code, "with N = 2 but not with N = 3" in refused.err) == (4, True), refused.err
        assert Cli(new.endpoints)("restore", backup, "--accept-loss").code == 0
