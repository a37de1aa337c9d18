"""Copies data directories as docs/guides/backup.md says, and checks that a node never changes one that it refuses."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.data_files import read_data_files
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run, require_program

GUIDE = ROOT / "docs/guides/backup.md"
KEYS = [f"key/{number}" for number in range(40)]


def run_guide(program: str, old: Path, new: Path) -> None:
    """Run the guide's command that starts with this program."""
    require_program(program)
    (command,) = re.findall(rf"^{program} .*$", GUIDE.read_text(), re.MULTILINE)
    environment = os.environ | {"OLD": str(old), "NEW": str(new)}
    # The final `sync` would wait for the files of all other tests.
    subprocess.run(["sh", "-c", command.removesuffix(" && sync")], env=environment, check=True)


def put_all(cluster: ClusterHarness, name: str, value: bytes) -> None:
    with closing(Client(cluster.http_address(name))) as client:
        assert {client.put(key, value, timeout="60s").status for key in KEYS} == {200}


def values_at(cluster: ClusterHarness, name: str) -> set[bytes]:
    with closing(Client(cluster.http_address(name))) as client:
        return {client.get(key, timeout="60s").body for key in KEYS}


@pytest.mark.parametrize(
    ("nodes", "program"),
    [(1, "cp"), *(pytest.param(*case, marks=pytest.mark.extended) for case in [(1, "rsync"), (3, "cp"), (3, "rsync")])],
)
def test_nodes_move_to_other_disks(tmp_path: Path, nodes: int, program: str) -> None:
    with ClusterHarness(tmp_path, nodes) as cluster:
        for name in cluster.names:
            old, new = cluster.data(name), tmp_path / f"new-{name}"
            (new / "lost+found").mkdir(parents=True)  # This is the root of a new file system.
            put_all(cluster, name, b"first")
            if program == "rsync":
                run_guide(program, old, new)
            put_all(cluster, name, name.encode())
            assert cluster.terminate(name) == 0
            run_guide(program, old, new)
            cluster.node_flags[name] = ["--data", str(new)]
            cluster.restart(name)
            shutil.rmtree(old)
            assert values_at(cluster, name) == {name.encode()}
        assert "Recovery started" not in cluster.logs()


@pytest.mark.extended
@pytest.mark.parametrize("moment", ["stopped", "crashed", "snapshot"])
def test_members_that_are_copied_one_at_a_time_form_a_new_cluster(tmp_path: Path, moment: str) -> None:
    """The files of a paused node are those that an atomic snapshot would have."""
    (tmp_path / "copies").mkdir()
    with (
        ClusterHarness(tmp_path / "original") as original,
        closing(ClusterHarness(tmp_path / "copies", flags=["--new-cluster"])) as copies,
    ):
        put_all(original, "n1", b"before")
        stop = {"stopped": original.terminate, "crashed": original.kill, "snapshot": original.pause}[moment]
        for name in original.names:
            stop(name)
            run_guide("cp", original.data(name), copies.data(name))
            (original.resume if moment == "snapshot" else original.restart)(name)
            with closing(Client(original.http_address(name))) as client:
                assert client.put("meanwhile", name.encode(), timeout="60s").status == 200
        copies.start()
        assert [values_at(copies, name) for name in copies.names] == [{b"before"}] * 3


def assert_refused_unchanged(cluster: ClusterHarness, name: str, advice: str) -> None:
    before = read_data_files(cluster.data(name))
    cluster.spawn(name)
    assert cluster.exit_code(name) == 1
    assert advice in cluster.log(name).rpartition("cannot start")[2]
    assert read_data_files(cluster.data(name)) == before


@pytest.mark.extended
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.extended)])
def test_log_of_the_first_pass_is_refused_until_it_is_removed(tmp_path: Path, nodes: int) -> None:
    with ClusterHarness(tmp_path, nodes) as cluster:
        data = cluster.data("n1")
        put_all(cluster, "n1", b"first")
        cluster.pause("n1")
        copy = shutil.copytree(data, tmp_path / "copy")
        cluster.resume("n1")
        put_all(cluster, "n1", b"final")
        assert cluster.terminate("n1") == 0
        shutil.copytree(data, copy, dirs_exist_ok=True)
        shutil.rmtree(data)
        copy.rename(data)
        assert_refused_unchanged(cluster, "n1", "Move kvstore.db-wal and kvstore.db-shm out of")
        checked = Cli([cluster.url("n1")])("check", str(data))
        assert (checked.code, "Stale write-ahead log" in checked.err) == (2, True)
        (data / "kvstore.db-wal").unlink()
        (data / "kvstore.db-shm").unlink()
        cluster.restart("n1")
        assert values_at(cluster, "n1") == {b"final"}


@pytest.fixture(scope="module")
def halted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Return a cluster in which n1 has crashed, and so has a log, and the other nodes have stopped."""
    with ClusterHarness(tmp_path_factory.mktemp("halted")) as cluster:
        put_all(cluster, "n1", b"value")
        cluster.kill("n1")
        assert [cluster.terminate(name) for name in ("n2", "n3")] == [0, 0]
        yield cluster


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["crashed", "stopped"])
@pytest.mark.parametrize(
    ("started_as", "flags", "advice"),
    [
        ("n3", [], "Give each node its own data directory"),
        (None, ["--cluster-name", "other"], "needs --new-cluster"),
        (None, [], "add --new-cluster on every node"),
        (None, ["--new-cluster", "--replicas", "1"], "with the original names and --replicas"),
        (None, ["--new-cluster", "--zone", "east"], "Omit the zones"),
    ],
    ids=["name", "cluster", "addresses", "replicas", "zone"],
)
def test_copy_that_does_not_match_the_settings_is_refused_unchanged(
    halted: ClusterHarness, tmp_path: Path, name: str, started_as: str | None, flags: list[str], advice: str
) -> None:
    with closing(ClusterHarness(tmp_path, flags=flags)) as copies:
        shutil.copytree(halted.data(name), copies.data(started_as or name))
        assert_refused_unchanged(copies, started_as or name, advice)


def test_separate_cluster_that_is_told_to_join_is_refused_unchanged(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path / "seed", 1) as seed, ClusterHarness(tmp_path / "other", 1) as other:
        put_all(other, "n1", b"value")
        other.kill("n1")
        other.flags += ["--join", seed.peer_address("n1")]
        assert_refused_unchanged(other, "n1", "To join, start this node with an empty data directory")


@pytest.mark.extended
def test_node_warns_on_btrfs(tmp_path: Path) -> None:
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(256 << 20)
    subprocess.run([require_program("mkfs.btrfs"), "-q", image], check=True)
    if subprocess.run(["mount", "-o", "loop", image, disk], check=False).returncode:
        cannot_run("this user cannot mount a btrfs image")
    try:
        with ClusterHarness(disk, 1) as cluster:
            assert "copy-on-write file system" in cluster.log("n1")
    finally:
        subprocess.run(["umount", "-l", disk], check=True)
