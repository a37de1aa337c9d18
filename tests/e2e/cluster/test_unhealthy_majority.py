"""Tests what operators are told when a majority of the members is up but cannot accept writes."""

import os
import shutil
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.e2e.cluster.node_status import is_up, unready_reasons
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, clients_for, until_ok
from tests.support.requirements import cannot_run, require_program

TIMEOUT = "20s"
MISLEADING = ("cannot reach", "could be reached", "more nodes are up", "cluster recover")


@pytest.fixture
def shared_disk(tmp_path: Path) -> Iterator[Path]:
    require_program("mount")
    command = ["mount", "-t", "tmpfs", "-o", "size=64m", "kvstore-test", str(tmp_path)]
    if (result := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        cannot_run(f"a small disk can't be mounted here: {result.stderr.strip()}")
    yield tmp_path
    subprocess.run(["umount", str(tmp_path)], check=True)


def check_cause_is_named(
    cluster: ClusterHarness, client: Client, cause: str, *, with_requests: bool = True, advice: str = ""
) -> None:
    wait_until(lambda: cause in unready_reasons(client), f"n1 to report {cause}")
    cli = Cli([cluster.url("n1")])
    texts = [unready_reasons(client), cli("status").out.decode(), cli("health").err]
    if with_requests:
        batch = b'{"operations": [{"op": "put", "key": "key", "value": "x"}]}'
        texts.append(client.put("key", b"x", timeout="1s").json()["detail"])
        texts.append(client.call("POST", "/v1/batch?timeout=1s", batch, JSON).json()["results"][0]["detail"])
    for text in texts:
        assert cause in text
        assert not [words for words in MISLEADING if words in text and words != advice], text


def test_full_disks_are_not_reported_as_a_lost_quorum(shared_disk: Path) -> None:
    with ClusterHarness(shared_disk) as cluster, clients_for(cluster) as clients:
        n1 = clients["n1"]
        (shared_disk / "other").write_bytes(bytes(shutil.disk_usage(shared_disk).free - (2 << 20)))
        check_cause_is_named(cluster, n1, "n1, n2, n3: full disk", with_requests=False)
        assert "Delete keys" not in unready_reasons(n1), "another file fills the disk"
        assert "A forced recovery is not needed" in Cli([cluster.url("n1")])("cluster", "recover").err
        os.truncate(shared_disk / "other", 0)
        cluster.wait_ready(*cluster.names)


@pytest.mark.extended
def test_locked_databases_are_not_reported_as_a_lost_quorum(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster, clients_for(cluster) as clients, ExitStack() as locks:
        n1 = clients["n1"]
        for name in ("n2", "n3"):
            locks.enter_context(closing(sqlite3.connect(cluster.data(name) / "kvstore.db"))).execute("BEGIN IMMEDIATE")
        n1.put("key", b"x", w=3, timeout="1s")  # A node notices the lock when it has something to write.
        check_cause_is_named(cluster, n1, "n2, n3: locked database")
        refusal = Cli([cluster.url("n1")])("cluster", "leave", "n3").err
        assert "n2, n3: locked database" in refusal
        assert "cluster recover" not in refusal
        cluster.kill("n3")
        check_cause_is_named(cluster, n1, "n2: locked database; n3: unreachable")
        cluster.kill("n2")
        wait_until(lambda: "cannot reach a majority" in unready_reasons(n1), "n1 to report a lost quorum")


@pytest.mark.extended
def test_forced_recovery_keeps_the_keys_when_two_nodes_have_lost_their_data(tmp_path: Path) -> None:
    keys = [f"key/{number}" for number in range(20)]
    with ClusterHarness(tmp_path) as cluster, clients_for(cluster) as clients:
        n1 = clients["n1"]
        for key in keys:
            until_ok(lambda key=key: n1.put(key, b"value", w=3, timeout=TIMEOUT))
        cluster.kill("n2", "n3")
        for name in ("n2", "n3"):
            shutil.rmtree(cluster.data(name))
            cluster.spawn(name)
        check_cause_is_named(cluster, n1, "n2, n3: recovering lost data", advice="cluster recover")
        wait_until(lambda: is_up(clients["n2"]), "n2 to respond")
        wait_until(lambda: "from n3 (n3: recovering lost data)" in unready_reasons(clients["n2"]), "n2 to wait for n3")
        assert Cli([cluster.url("n1")])("cluster", "recover", "--accept-data-loss").code == 0
        cluster.wait_ready(*cluster.names)
        assert {until_ok(lambda key=key: clients["n2"].get(key, timeout=TIMEOUT)).body for key in keys} == {b"value"}
