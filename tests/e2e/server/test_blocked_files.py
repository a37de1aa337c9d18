"""Tests that a node keeps responding, and stops on SIGTERM, while a file that it reads or writes is blocked."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from kvstore.server.line_queue import QUEUED_BYTES_MAX
from tests.support.cluster_harness import ClusterHarness, wait_until

LONG = "x" * 900


def request(cluster, path, method="GET", token=None):
    with closing(HTTPConnection(cluster.http_address("n1"), timeout=30)) as connection:
        connection.request(method, path, headers={"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def metric(cluster, name):
    lines = request(cluster, "/metrics")[1].splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


class PipedNode(ClusterHarness):
    """A node whose stderr is a pipe that nobody reads."""

    def __init__(self, directory):
        super().__init__(directory, 1, replicas=1, flags=["--log-level", "debug"])
        os.mkfifo(directory / "n1.log")
        self._pipe = os.open(directory / "n1.log", os.O_RDONLY | os.O_NONBLOCK)

    def log(self, name):
        return ""

    def close(self):
        super().close()
        os.close(self._pipe)


@pytest.mark.extended
def test_node_serves_and_stops_while_nobody_reads_its_log(tmp_path):
    with PipedNode(tmp_path) as cluster:
        for _ in range(600):  # Their log lines exceed the 64 KiB that a pipe holds.
            assert request(cluster, f"/v1/kv/{LONG}")[0] == 404
        assert request(cluster, "/readyz")[0] == 200
        assert cluster.terminate("n1") == 0


@pytest.mark.extended
def test_audit_lines_are_queued_and_then_counted_as_lost_while_the_disk_hangs(tmp_path):
    audit = tmp_path / "audit"
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--audit-log", str(audit)], disk_faults=True) as cluster:
        cluster.disks["n1"].hang()
        count = QUEUED_BYTES_MAX // len(LONG)
        for number in range(count):
            assert request(cluster, f"/v1/kv/{number:04}{LONG}?consistency=eventual")[0] == 404
        lost = metric(cluster, "kvstore_audit_lines_lost_total")
        assert 0 < lost < count / 2

        cluster.disks["n1"].heal()
        wait_until(lambda: audit.read_text().count("\n") == count - lost, "the queued lines")
        numbers = [int(json.loads(line)["key"][:4]) for line in audit.read_text().splitlines()]
        assert numbers == list(range(len(numbers)))


def test_node_serves_while_its_root_token_file_blocks(tmp_path):
    root, token = tmp_path / "root", "r00t" * 10
    root.write_text(token)
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(root)]) as cluster:
        os.mkfifo(tmp_path / "pipe")
        (tmp_path / "pipe").replace(root)
        wait_until(lambda: "cannot load the root token file" in cluster.log("n1"), "the warning")
        assert request(cluster, "/v1/kv/k", "PUT", token)[0] == 200
        assert cluster.terminate("n1") == 0


def test_sigterm_ends_a_node_whose_disk_hangs(tmp_path):
    with ClusterHarness(tmp_path, 1, replicas=1, disk_faults=True) as cluster:
        assert request(cluster, "/v1/kv/k", "PUT")[0] == 200
        cluster.disks["n1"].hang()
        assert cluster.terminate("n1") == 1
        assert "shutdown timeout" in cluster.log("n1")

        cluster.disks["n1"].heal()
        cluster.restart("n1")
        assert request(cluster, "/v1/kv/k")[0] == 200


@pytest.mark.extended
def test_sigterm_ends_a_member_whose_disk_hangs_during_a_write_or_at_startup(tmp_path):
    cluster = ClusterHarness(tmp_path, flags=["--drain-timeout-s", "1"], disk_faults=True)
    with ThreadPoolExecutor() as pool, cluster:
        disk = cluster.disks["n1"]
        disk.hang()
        pool.submit(request, cluster, "/v1/kv/k", "PUT")
        wait_until(lambda: disk.hung_syncs, "a sync to hang")
        assert cluster.terminate("n1") == 1

        before = disk.hung_syncs
        cluster.spawn("n1")
        wait_until(lambda: disk.hung_syncs > before, "the startup to hang")
        assert cluster.terminate("n1") == 1
