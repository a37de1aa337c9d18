"""`kvstore cluster recover --accept-data-loss` ends, however many members have lost their databases."""

import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.storage.sqlite.data_directory import LOG_TRUNCATED_MARKER, DataDirectory
from tests.e2e.cluster.node_status import is_up
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import JSON, Client
from tests.support.tiers import extended

TOKEN = "made-up-root-token-for-tests-only"
KEYS = {f"key/{number}": "value" for number in range(200)}
RECOVER = "recover --accept-data-loss"


def cluster_with_tokens(directory: Path, nodes: int) -> ClusterHarness:
    (directory / "root").touch(0o600)
    (directory / "root").write_text(TOKEN)
    return ClusterHarness(directory, nodes, flags=["--root-token-file", str(directory / "root")])


def damage(cluster: ClusterHarness, corrupt: str, truncated: str = "", dead: str = "") -> Cli:
    """Write KEYS, stop all nodes, damage the databases or logs of those named, and start all but the dead ones."""
    cli = Cli([cluster.url("n1")], {"KVSTORE_TOKEN": TOKEN})
    with kvstore.connect(cluster.url("n1"), token=TOKEN, timeout=30) as db:
        db.put_many(KEYS)
    assert cli("repair").code == 0
    for name in cluster.names:
        cluster.terminate(name)
    for name in corrupt.split():
        with (cluster.data(name) / "kvstore.db").open("r+b") as database:
            database.write(b"?" * 4096)
    for name in truncated.split():
        (cluster.data(name) / LOG_TRUNCATED_MARKER).write_text("the log was truncated")
    for name in cluster.others(*dead.split()):
        cluster.spawn(name)
    for name in cluster.others(*dead.split()):
        wait_until(lambda name=name: is_listening(cluster, name), f"{name} to respond")
    return cli


def is_listening(cluster: ClusterHarness, name: str) -> bool:
    with closing(Client(cluster.http_address(name))) as client:
        return is_up(client)


@pytest.mark.parametrize(
    ("nodes", "corrupt", "truncated", "dead", "kept"),
    [
        extended(3, "n1 n3", "n2", "", len(KEYS)),
        extended(3, "n1 n2 n3", "", "", 0),
        extended(3, "n1 n2", "", "", len(KEYS)),
        extended(3, "n1 n2", "", "n3", 0),
        extended(5, "n1 n2", "", "", len(KEYS)),
        extended(5, "n1 n2 n3", "", "", None),
        extended(5, "n1 n2 n3", "", "n5", None),
        extended(5, "n1 n2 n3 n4 n5", "", "", 0),
    ],
)
def test_every_member_accepts_writes_after_a_forced_recovery(tmp_path, nodes, corrupt, truncated, dead, kept) -> None:
    with cluster_with_tokens(tmp_path, nodes) as cluster:
        cli = damage(cluster, corrupt, truncated, dead)
        assert run_cluster_commands(cli, RECOVER)["forgotten"] == dead.split()
        for name in cluster.others(dead):
            with kvstore.connect(cluster.url(name), token=TOKEN, timeout=30) as db:
                db.put_many({f"{name}/{key}": value for key, value in KEYS.items()})
                assert db.count("key/") in (range(1, len(KEYS)) if kept is None else [kept])
        assert cli("token", "create", "shop").code == 0
        cluster.wait_ready(*cluster.others(dead))


@pytest.mark.extended
def test_databases_that_are_put_back_lose_no_write_that_the_intact_member_has_missed(tmp_path: Path) -> None:
    newer = {f"key/{number}": "newer" for number in range(100, 300)}
    with ClusterHarness(tmp_path, 3) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as db:
        db.put_many(KEYS)
        cluster.terminate("n1")
        db.put_many(newer)
        cluster.kill("n2", "n3")
        for name in ("n2", "n3"):
            DataDirectory(cluster.data(name)).set_aside()
            assert Cli(cluster.endpoints)("put-back", str(cluster.data(name))).code == 0
            (cluster.data(name) / LOG_TRUNCATED_MARKER).write_text("the node had begun a recovery")
        for name in cluster.names:
            cluster.spawn(name)
        wait_until(lambda: all(is_listening(cluster, name) for name in cluster.names), "the nodes to respond")
        run_cluster_commands(Cli([cluster.url("n1")]), RECOVER)
        assert {key: db.get(key).text for key in KEYS | newer} == KEYS | newer


@pytest.mark.extended
@pytest.mark.timeout(180)
def test_forced_recovery_fails_if_a_member_dies_and_can_be_run_again(tmp_path: Path) -> None:
    with cluster_with_tokens(tmp_path, 3) as cluster:
        cli = damage(cluster, "n2 n3")
        with cli.started("cluster", *RECOVER.split()) as command:
            wait_until(lambda: "Switched to a new topology" in cluster.log("n1"), "the recovery to start")
            cluster.kill("n3")
            _, errors = command.communicate()
        assert command.returncode == 6
        assert re.search(rb"Waiting for .*n3", errors.splitlines()[-1])
        assert run_cluster_commands(cli, RECOVER)["forgotten"] == ["n3"]
        assert cli("put", "key", "value").code == 0
        assert int(cli("count", "key/").out) == len(KEYS)


def move_directory_beside_dead_member(cluster: ClusterHarness) -> Cli:
    """Write KEYS while n1 is down. Then kill n3, and start n1 and n2, the latter on a moved data directory."""
    cluster.kill("n1")
    with kvstore.connect(cluster.url("n2"), timeout=30) as db:
        db.put_many(KEYS)
    cluster.kill("n2", "n3")
    shutil.copytree(cluster.data("n2").rename(cluster.directory / "old"), cluster.data("n2"))
    for name in ("n1", "n2"):
        cluster.spawn(name)
    wait_until(lambda: is_listening(cluster, "n1") and is_listening(cluster, "n2"), "the nodes to respond")
    cli = Cli(cluster.endpoints)
    wait_until(lambda: "Waiting for: n3" in str(cluster.unready_reason("n2")), "n1 to reply to n2")
    return cli


@pytest.mark.extended
def test_status_does_not_ask_for_a_member_that_the_running_recovery_has_given_up(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3) as cluster:
        cli = move_directory_beside_dead_member(cluster)
        with closing(Client(cluster.http_address("n1"))) as client:
            assert client.call("POST", "/v1/cluster/recover", b'{"accept_data_loss": true}', JSON).status < 300

        def has_recovered() -> bool:
            advice = cli("status").err
            assert not re.search("a forced recovery began.*(Start n3|cluster recover)", advice)
            return cluster.unready_reason("n2") is None

        wait_until(has_recovered, "n2 to recover")


@pytest.mark.extended
def test_forced_recovery_does_not_give_up_members_that_respond_to_the_command(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path, 5) as cluster:
        cli = Cli(cluster.endpoints)
        cluster.cut(["n1", "n2", "n3"], ["n4", "n5"])
        wait_until(lambda: "a response came from n4, n5" in cli("cluster", "recover").err, "the partition to show")
        assert cli("cluster", *RECOVER.split()).code == 4
        cluster.kill("n4", "n5")
        assert run_cluster_commands(cli, RECOVER)["forgotten"] == ["n4", "n5"]
