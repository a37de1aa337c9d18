"""A node that has lost data, and has no replica to recover it from, serves nothing until the operator decides."""

import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.storage.sqlite.data_directory import COMMIT_COUNT_NAME, DATABASE_NAME, LOG_INDEX_NAME, LOG_NAME
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.data_files import read_data_files
from tests.support.http_client import JSON, Client
from tests.support.tiers import quick_first
from tests.support.tokens import ROOT_TOKEN

KEYS = [f"key/{number}" for number in range(20)]


def write(cluster: ClusterHarness, value: str) -> None:
    with kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, timeout=30) as db:
        for key in KEYS:
            db.put(key, value)


def values(cluster: ClusterHarness) -> set[str | None]:
    with kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, timeout=30) as db:
        return {entry and entry.text for entry in map(db.get, KEYS)}


def root_cli(cluster: ClusterHarness) -> Cli:
    return Cli(cluster.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})


def with_tokens(directory: Path, nodes: int, replicas: int = 3) -> ClusterHarness:
    (directory / "root").touch(0o600)
    (directory / "root").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(directory / "root"), "--health-access", "open"]
    return ClusterHarness(directory, nodes, replicas=replicas, flags=flags)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ClusterHarness]:
    """Start a single node with the value "old" in its database, and "new" only in its log."""
    with with_tokens(tmp_path, 1) as cluster:
        write(cluster, "old")
        assert cluster.terminate("n1") == 0
        cluster.restart("n1")
        write(cluster, "new")
        yield cluster


def refused_id(node: ClusterHarness) -> str:
    """Start the node, expect it to refuse without changing a file, and return the id of the loss."""
    before, logged = read_data_files(node.data("n1")), len(node.log("n1"))
    node.spawn("n1")
    assert node.exit_code("n1") == 1
    assert read_data_files(node.data("n1")) == before
    refusal = re.search(r"Data lost: .*`kvstore restore FILE`.*`--accept-loss (\w+)`", node.log("n1")[logged:])
    assert refusal, node.logs()
    return refusal[1]


def accept(node: ClusterHarness) -> None:
    node.node_flags["n1"] = ["--accept-loss", refused_id(node)]
    node.restart("n1")
    wait_until(lambda: root_cli(node)("cluster", "progress").code == 0, "the forced recovery to end")


def wait_until_blocked(cluster: ClusterHarness, name: str) -> None:
    wait_until(lambda: "--accept-data-loss" in str(cluster.unready_reason(name)), f"{name} to report its loss")


def remove_log(data: Path) -> None:
    (data / LOG_NAME).unlink()


def remove_log_and_count(data: Path) -> None:
    for name in (LOG_NAME, LOG_INDEX_NAME, COMMIT_COUNT_NAME):
        (data / name).unlink()


def shorten_log(data: Path) -> None:
    (data / LOG_NAME).write_bytes((data / LOG_NAME).read_bytes()[:5000])


def shorten_log_and_remove_count(data: Path) -> None:
    shorten_log(data)
    (data / COMMIT_COUNT_NAME).unlink()


def overwrite_first_frame(data: Path) -> None:
    with (data / LOG_NAME).open("r+b") as log:
        log.seek(100)
        log.write(b"?" * 1000)


DAMAGE = [remove_log, remove_log_and_count, shorten_log, shorten_log_and_remove_count, overwrite_first_frame]


@pytest.mark.parametrize("damage", quick_first(1, DAMAGE))
def test_single_node_refuses_every_start_until_its_loss_is_accepted(
    node: ClusterHarness, damage: Callable[[Path], None]
) -> None:
    node.kill("n1")
    damage(node.data("n1"))
    node.node_flags["n1"] = ["--accept-loss", refused_id(node)[::-1]]
    accept(node)
    assert values(node) == {"old"}
    write(node, "later")
    node.kill("n1")
    node.node_flags.clear()
    node.restart("n1")
    assert values(node) == {"later"}


@pytest.mark.extended
def test_accepted_loss_keeps_a_copy_of_the_damaged_log(node: ClusterHarness) -> None:
    node.kill("n1")
    overwrite_first_frame(node.data("n1"))
    damaged = (node.data("n1") / LOG_NAME).read_bytes()
    accept(node)
    assert (node.data("n1") / f"{LOG_NAME}.damaged-1").read_bytes() == damaged


@pytest.mark.extended
def test_setting_that_has_accepted_one_loss_accepts_no_other(node: ClusterHarness) -> None:
    for _ in range(2):
        node.kill("n1")
        remove_log(node.data("n1"))
        accept(node)
        write(node, "later")


@pytest.mark.extended
def test_loss_is_accepted_if_the_log_held_the_whole_first_run(tmp_path: Path) -> None:
    with with_tokens(tmp_path, 1) as node:
        write(node, "new")
        node.kill("n1")
        remove_log(node.data("n1"))
        accept(node)
        assert values(node) == {None}


@pytest.mark.extended
def test_accepted_loss_revives_no_revoked_token(node: ClusterHarness) -> None:
    cli = root_cli(node)
    token = cli("token", "create", "shop", "--allow", "read:*", "-o", "json").json()["token"]
    assert node.terminate("n1") == 0
    node.restart("n1")
    assert cli("token", "revoke", "shop").code == 0
    node.kill("n1")
    remove_log(node.data("n1"))
    accept(node)
    assert "expired" in Cli(node.endpoints, {"KVSTORE_TOKEN": token})("get", KEYS[0]).err


@pytest.mark.extended
def test_log_can_be_put_back_after_a_refusal(node: ClusterHarness) -> None:
    node.kill("n1")
    log = (node.data("n1") / LOG_NAME).move_into(node.directory)
    refused_id(node)
    log.move_into(node.data("n1"))
    node.restart("n1")
    assert values(node) == {"new"}


@pytest.mark.extended
def test_backup_can_be_restored_after_a_refusal(node: ClusterHarness) -> None:
    backup = str(node.directory / "backup")
    assert root_cli(node)("backup", backup).code == 0
    node.kill("n1")
    remove_log(node.data("n1"))
    refused_id(node)
    node.data("n1").rename(node.directory / "lost")
    node.restart("n1")
    assert root_cli(node)("restore", backup).code == 0
    assert values(node) == {"new"}


@pytest.mark.extended
def test_single_node_that_finds_lost_rows_serves_nothing_and_does_not_start_again(node: ClusterHarness) -> None:
    assert node.terminate("n1") == 0
    with closing(sqlite3.connect(node.data("n1") / DATABASE_NAME)) as database, database:
        assert database.execute("DELETE FROM records WHERE key = ?", (KEYS[0].encode(),)).rowcount == 1
    node.spawn("n1")
    wait_until_blocked(node, "n1")
    assert root_cli(node)("get", KEYS[0], "--timeout", "1s").code == 5
    assert node.terminate("n1") == 0
    accept(node)
    assert values(node) == {"new", None}


@pytest.mark.extended
def test_single_node_with_join_waits_for_a_forced_recovery(node: ClusterHarness) -> None:
    node.kill("n1")
    remove_log(node.data("n1"))
    node.node_flags["n1"] = ["--join", node.peer_address("n1")]
    node.spawn("n1")
    wait_until_blocked(node, "n1")
    run_cluster_commands(root_cli(node), "recover --accept-data-loss")
    node.wait_ready()
    assert values(node) == {"old"}


@pytest.mark.parametrize(("damage", "left"), [(remove_log, "old"), (shutil.rmtree, None)])
@pytest.mark.extended
def test_member_with_the_only_replica_waits_for_a_forced_recovery(
    tmp_path: Path, damage: Callable[[Path], None], left: str | None
) -> None:
    with with_tokens(tmp_path, 3, replicas=1) as cluster:
        write(cluster, "old")
        assert cluster.terminate("n3") == 0
        cluster.restart("n3")
        write(cluster, "new")
        cluster.kill("n3")
        damage(cluster.data("n3"))
        for _ in range(2):
            cluster.kill("n3")
            cluster.spawn("n3")
            wait_until_blocked(cluster, "n3")
        with kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, timeout=1) as db, pytest.raises(kvstore.Unavailable):
            db.get_many(KEYS, consistency="weak")
        run_cluster_commands(root_cli(cluster), "recover --accept-data-loss")
        cluster.wait_ready()
        assert values(cluster) == {"new", left}


@pytest.mark.extended
def test_only_replica_does_not_recover_from_the_replicas_that_it_is_still_filling(tmp_path: Path) -> None:
    with with_tokens(tmp_path, 3, replicas=1) as cluster:
        write(cluster, "old")
        cluster.kill("n3")
        shutil.rmtree(cluster.data("n3"))
        cluster.spawn("n3")
        wait_until_blocked(cluster, "n3")
        cli = root_cli(cluster)
        run_cluster_commands(cli, "leave n3")
        with closing(Client(cluster.http_address("n1"))) as client:
            headers = {"Authorization": f"Bearer {ROOT_TOKEN}", **JSON}
            assert client.call("POST", "/v1/cluster/commit", b"{}", headers).status < 300
        wait_until(lambda: '"phase": "streaming"' in cluster.log("n3"), "the partitions to move")
        with kvstore.connect(cluster.url("n1"), token=ROOT_TOKEN, timeout=3) as db, pytest.raises(kvstore.Unavailable):
            db.get_many(KEYS)
        wait_until_blocked(cluster, "n3")
        run_cluster_commands(cli, "recover --accept-data-loss")
        cluster.wait_ready()
        assert values(cluster) == {"old", None}
