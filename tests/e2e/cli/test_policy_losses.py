"""No command loses history, a setting or a policy's R + W > N unless it is told to."""

from pathlib import Path

import pytest

import kvstore
from kvstore import Policy, Put
from kvstore.tools.backup.file import Backup
from tests.e2e.cli.test_copy import contents, following, write
from tests.e2e.cli.test_interrupted_restore import call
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


def file_with(path: Path, policies: dict[str, dict[str, int]]) -> str:
    """Create a file with these policies, and write five versions of one key."""
    with kvstore.connect(address := f"file:{path}") as db:
        for prefix, settings in policies.items():
            db.set_policy(prefix, **settings)
        for number in range(5):
            db.put("a/b/key", str(number))
    return address


def versions(address: str) -> int:
    with kvstore.connect(address) as db:
        return len(list(db.history("a/b/key")))


@pytest.mark.parametrize("source", [{"a/": {"keys_max": 9}}, {"a/b/": {"keep_versions": 2}}], ids=str)
def test_copy_shortens_the_history_of_the_target_only_on_request(tmp_path: Path, source) -> None:
    cli = Cli([], {"XDG_STATE_HOME": str(tmp_path)})
    old, new = file_with(tmp_path / "old", source), file_with(tmp_path / "new", {"a/": {"keep_versions": 9}})
    write(old, Put("other", "1"))
    refused = cli("copy", old, new, "--policies")
    assert (refused.code, versions(new), "other" in contents(new)) == (4, 5, False), refused.err
    assert cli("copy", old, new, "--policies", "--accept-loss").code == 0


@pytest.mark.parametrize(
    ("source", "target"),
    [({"a/": 9}, {"a/": 2, "a/b/": 9}), ({"a/": 2, "a/b/": 9}, {"a/": 9}), ({}, {"a/": 2, "a/b/": 9})],
    ids=str,
)
def test_copy_discards_no_history_between_two_changes(tmp_path: Path, source, target) -> None:
    old, new = (
        file_with(tmp_path / name, {prefix: {"keep_versions": count} for prefix, count in limits.items()})
        for name, limits in (("old", source), ("new", target))
    )
    assert Cli([], {"XDG_STATE_HOME": str(tmp_path)})("copy", old, new, "--policies", "--delete").code == 0
    assert versions(new) == 5


@pytest.mark.extended
def test_follower_passes_on_a_lower_limit_but_keeps_the_history_of_the_targets_own_policy(tmp_path: Path) -> None:
    cli = Cli([], {"XDG_STATE_HOME": str(tmp_path)})
    old = file_with(tmp_path / "old", {"c/": {"keep_versions": 9}})
    new = file_with(tmp_path / "new", {"a/": {"keep_versions": 9}})
    with following(cli, old, new, "--policies") as copy, kvstore.connect(old) as source, kvstore.connect(new) as target:
        source.set_policy("c/", keep_versions=2)
        wait_until(lambda: Policy("c/", 2) in target.policies(), "the lower limit")
        source.set_policy("a/b/", keep_versions=2)
        assert any(b"cannot copy the policies yet" in line for line in copy.stderr)
        source.put("later", "1")
        wait_until(lambda: target.get("later"), "the next key")
    assert versions(new) == 5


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


def test_unfinished_restore_of_policies_is_resumed_without_a_question(tmp_path: Path) -> None:
    file, backup = file_with(tmp_path / "db", {"a/": {"keep_versions": 5}}), tmp_path / "a.kvbackup"
    with ClusterHarness(tmp_path / "node", 1, replicas=1) as cluster:
        cli = Cli(cluster.endpoints)
        assert cli("copy", file, str(backup)).code == 0
        assert call(cluster, "n1", "POST", "/v1/restore", backup=Backup(backup).header.name).status == 200
        assert cli("restore", str(backup)).code == 0
        assert versions(cluster.endpoints[0]) == 5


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
        refused = Cli([], {"XDG_STATE_HOME": str(tmp_path)})("copy", backup, new.endpoints[0], "--policies", "--delete")
        assert (refused.code, "with N = 2 but not with N = 3" in refused.err) == (4, True), refused.err
        assert Cli(new.endpoints)("restore", backup, "--accept-loss").code == 0
