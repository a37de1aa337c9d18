"""`kvstore dev` starts a local cluster, restarts nodes that die, and stops the nodes when it exits."""

import contextlib
import os
import pty
import shutil
import signal
import socket
import sqlite3
import subprocess
import time
from pathlib import Path

import pytest

import kvstore
from kvstore.storage.sqlite.schema import APPLICATION_ID, MEMBERS_CHANGED_VERSION
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import clean_environment, is_running, kvstore_command, wait_until
from tests.support.dev_runner import Dev


def have_exited(pids: list[int]) -> bool:
    return not any(map(is_running, pids))


@pytest.mark.extended
def test_dev_starts_prints_usage_examples_and_keeps_data_across_restarts(dev: Dev) -> None:
    dev.start()
    nodes = dev.nodes()
    assert [node["http"] for node in nodes.values()] == [f"http://127.0.0.1:{dev.base_port + i}" for i in range(3)]
    assert [node["peer"] for node in nodes.values()] == [f"127.0.0.1:{dev.base_port + 100 + i}" for i in range(3)]
    assert [Path(node["data"]) for node in nodes.values()] == [dev.directory / name for name in ("n1", "n2", "n3")]
    wait_until(lambda: dev.out.read_text().count("curl") == 3, "three curl examples")
    for node in nodes.values():
        single = Cli([node["http"]])
        assert single("put", f"via/{node['name']}", node["name"]).code == 0
    pids = [node["pid"] for node in nodes.values()]
    ports = ",".join(f"127.0.0.1:{dev.base_port + i}" for i in range(3))
    assert f"`kvstore status --endpoints {ports}` shows the members" in dev.out.read_text()

    assert dev.end(signal.SIGINT) == 0, dev.err.read_text()
    assert have_exited(pids)
    assert not (dev.directory / "cluster.json").exists()

    dev.start()
    keys = dev.cli()("list", "via/", "--values").json()["keys"]
    assert {row["key"]: row["value"] for row in keys} == {f"via/{name}": name for name in ("n1", "n2", "n3")}


@pytest.mark.extended
def test_killed_node_is_restarted_and_a_paused_node_does_not_block_shutdown(dev: Dev) -> None:
    dev.start("--restart-after", "200ms")
    before = dev.nodes()
    os.kill(before["n2"]["pid"], signal.SIGKILL)
    wait_until(lambda: dev.nodes()["n2"]["pid"] not in {before["n2"]["pid"], None}, "a new pid of n2")
    stderr = dev.err.read_text()
    assert f"n2 (pid {before['n2']['pid']}) died: killed by SIGKILL" in stderr
    assert "restarting n2 in 0.2 s" in stderr
    only_n2 = Cli([before["n2"]["http"]])
    wait_until(lambda: only_n2("put", "back", "yes").code == 0, "n2 to take writes again")
    after = dev.nodes()
    assert (after["n1"], after["n3"]) == (before["n1"], before["n3"])
    os.kill(after["n3"]["pid"], signal.SIGSTOP)
    assert dev.end(signal.SIGTERM) == 0
    assert have_exited([node["pid"] for node in after.values()])


@pytest.mark.extended
def test_restart_never_leaves_a_node_down_and_all_nodes_die_when_dev_is_killed(dev: Dev) -> None:
    dev.start("--restart-after", "never")
    pids = [node["pid"] for node in dev.nodes().values()]
    os.kill(pids[0], signal.SIGKILL)
    wait_until(lambda: "n1 will not be restarted" in dev.err.read_text(), "dev to report that n1 stays down")
    assert dev.cli()("put", "k", "v").code == 0
    os.kill(pids[1], signal.SIGSTOP)  # even a paused node must die with dev
    dev.end(signal.SIGKILL)
    wait_until(lambda: have_exited(pids), "the nodes to die")


@pytest.mark.extended
def test_deleted_data_directory_stops_dev_with_a_one_line_error(dev: Dev) -> None:
    dev.start("--restart-after", "200ms", "--nodes", "1")
    assert "One node is ready after" in dev.out.read_text()
    assert "Its data is in" in dev.out.read_text()
    pids = [node["pid"] for node in dev.nodes().values()]
    shutil.rmtree(dev.directory)
    os.kill(pids[0], signal.SIGKILL)
    assert dev.process.wait(60) == 1
    last = dev.err.read_text().splitlines()[-1]
    assert "Cannot restart n1" in last
    assert "The other nodes were stopped" in last
    assert str(dev.directory) in last
    assert "unexpected" not in dev.err.read_text().lower()


def test_interrupted_startup_exits_quietly(dev: Dev) -> None:
    dev.spawn()
    wait_until((dev.directory / "n3" / "node.log").exists, "the nodes to be started")
    assert dev.end(signal.SIGINT) == 0, dev.err.read_text()
    assert dev.err.read_text() == "kvstore dev: stopping the nodes\n"


def test_closing_the_terminal_stops_the_nodes_gracefully(dev: Dev) -> None:
    emulator, terminal = pty.openpty()
    command = kvstore_command("dev", "--nodes=1", f"--data={dev.directory}", f"--base-port={dev.base_port}")
    dev.process = subprocess.Popen(
        command,
        env=clean_environment(),
        preexec_fn=lambda: os.login_tty(terminal),  # noqa: PLW1509 - it takes no lock
    )
    os.close(terminal)
    with open(emulator, "rb") as output:
        assert any(b"Ctrl-C stops the nodes" in line for line in output)
        pid = dev.nodes()["n1"]["pid"]
    assert dev.process.wait(60) == 0
    assert not is_running(pid)
    assert '"stopped"' in (dev.directory / "n1" / "node.log").read_text()
    assert not (dev.directory / "cluster.json").exists()


def test_port_in_use_is_reported_and_nothing_is_started(dev: Dev) -> None:
    with socket.create_server(("127.0.0.1", dev.base_port + 101)):
        dev.spawn()
        assert dev.process.wait(60) == 1
    stderr = dev.err.read_text()
    assert f"port {dev.base_port + 101}" in stderr
    assert "Nothing was started" in stderr
    assert "Traceback" not in stderr
    assert not dev.directory.exists()


@pytest.mark.extended
def test_node_that_cannot_start_stops_all_nodes_and_its_error_is_shown(dev: Dev) -> None:
    dev.directory.mkdir()
    (dev.directory / "n2").mkdir()
    with contextlib.closing(sqlite3.connect(dev.directory / "n2" / "kvstore.db")) as database:
        database.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        database.execute(f"PRAGMA user_version = {MEMBERS_CHANGED_VERSION + 1}")
        database.execute("CREATE TABLE from_a_newer_release (anything)")
    dev.spawn()
    assert dev.process.wait(60) == 1
    stderr = dev.err.read_text()
    assert "n2 exited before it was ready" in stderr
    assert f"schema version {MEMBERS_CHANGED_VERSION + 1}" in stderr
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", dev.base_port), 1)


@pytest.mark.extended
def test_data_directory_keeps_its_node_count_and_zones(dev: Dev) -> None:
    dev.start("--nodes", "2", "--zones", "a,b")
    assert list(dev.nodes()) == ["n1", "n2"]
    assert dev.end(signal.SIGTERM) == 0
    dev.spawn("--nodes", "3")
    assert dev.process.wait(60) == 2
    assert "--nodes 2" in dev.err.read_text()
    dev.start()
    assert list(dev.nodes()) == ["n1", "n2"]
    assert {member["zone"] for member in dev.cli()("status").json()["members"]} == {"a", "b"}


@pytest.mark.extended
def test_sites_are_a_round_trip_apart(dev: Dev) -> None:
    dev.start("--sites", "east=2,west=1", "--rtt", "200ms")
    cli = dev.cli()
    assert [(site["name"], site["replicas"]) for site in cli("status").json()["sites"]] == [("east", 2), ("west", 1)]
    with kvstore.connect(f"127.0.0.1:{dev.base_port}") as east:
        assert east.put("near", "1", consistency="weak", w="local").receipt.replicas == ("n1", "n2")
        began_s = time.monotonic()
        east.put("far", "1", w="all")
        assert time.monotonic() - began_s >= 0.2


@pytest.mark.extended
def test_copied_data_directory_runs_as_a_separate_cluster_with_new_cluster_flag(dev: Dev) -> None:
    dev.start()
    assert dev.cli()("put", "k", "old").code == 0
    copy = Dev(dev.directory.with_name("copy"), dev.base_port + 20)
    shutil.copytree(dev.directory, copy.directory, ignore=shutil.ignore_patterns("cluster.json"))
    try:
        copy.spawn()
        assert copy.process.wait(60) == 2
        assert "--new-cluster" in copy.err.read_text()
        copy.start("--new-cluster")
        assert copy.cli()("get", "k").out == b"old"
        assert copy.cli()("put", "k", "new").code == 0
    finally:
        copy.close()
    assert dev.cli()("get", "k").out == b"old"
