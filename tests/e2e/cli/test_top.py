"""`GET /v1/stats` and `kvstore top` on a cluster whose nodes are slowed down or killed."""

import os
import pty
import select
import subprocess
import termios
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import kvstore_command, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    with ProxiedCluster(tmp_path_factory.mktemp("top")) as cluster:
        yield cluster


def wait_until_reported_slow(cluster: ProxiedCluster, member: str, cause: str) -> None:
    """Wait until the member's own statistics list it as slow for the given cause."""
    with closing(Client(cluster.http_address(member))) as client:

        def slow_members() -> list[tuple[str, str]]:
            return [(entry["member"], entry["cause"]) for entry in client.call("GET", "/v1/stats").json()["slow"]]

        wait_until(lambda: (member, cause) in slow_members(), f"{member} to be reported as slow: {cause}")


def test_slow_link_is_detected_on_an_idle_cluster(cluster: ProxiedCluster) -> None:
    cluster.change([("n1", "n2"), ("n3", "n2")], delay_s=0.15)
    try:
        wait_until_reported_slow(cluster, "n2", "link")
    finally:
        cluster.heal()


def test_one_node_reports_the_request_statistics_of_another(cluster: ProxiedCluster) -> None:
    top = Cli(cluster.endpoints[:1])
    statuses: list[int] = []
    stats: dict[str, Any] = {}

    def has_counted_the_reads() -> bool:  # The statistics cover only the last ten seconds.
        with closing(Client(cluster.http_address("n2"))) as client:
            statuses.extend(client.get("nothing", consistency="weak").status for _ in range(5))
        result = top("top", "-o", "json")
        assert result.code == 0, result.err
        stats.update(result.json()["members"][1]["figures"] or {})
        return bool(stats) and stats["total"]["count"] >= 5

    wait_until(has_counted_the_reads, "n1 to report the reads of n2")
    assert [(row["operation"], row["level"], row["errors"]) for row in stats["requests"]] == [("get", "weak", 0)]
    assert stats["total"]["count"] <= len(statuses)
    assert 0 < stats["total"]["p50_ms"] <= stats["total"]["p99_ms"]
    assert stats["round_trips"].keys() == {"n1", "n3"}
    piped = top("top", COLUMNS="45").out
    assert {b"n3", b"state", b"errors"} <= set(piped.split())
    assert b"\x1b" not in piped


def test_throttled_process_is_detected(cluster: ProxiedCluster) -> None:
    detected = threading.Event()

    def throttle() -> None:
        while not detected.wait(0.02):
            cluster.pause("n3")
            detected.wait(0.2)
            cluster.resume("n3")

    throttling = threading.Thread(target=throttle)
    throttling.start()
    try:
        wait_until_reported_slow(cluster, "n3", "process")
    finally:
        detected.set()
        throttling.join()


def test_top_survives_the_loss_of_its_only_endpoint_and_q_restores_the_terminal(cluster: ProxiedCluster) -> None:
    master_fd, slave_fd = pty.openpty()
    before = termios.tcgetattr(slave_fd)
    output = bytearray()
    environment = Cli(cluster.endpoints[:1]).environment(TERM="xterm")
    top = subprocess.Popen(
        kvstore_command("top", "--interval", "100ms"), stdin=slave_fd, stdout=slave_fd, env=environment
    )

    def shows(text: bytes) -> bool:
        while select.select([master_fd], [], [], 0)[0]:
            output.extend(os.read(master_fd, 1 << 16))
        return text in output

    try:
        wait_until(lambda: shows(b"reported by n1"), "the first screen")
        cluster.kill("n1")
        wait_until(lambda: shows(b"n1 is down"), "another node to report that n1 is down")
        os.write(master_fd, b"q")
        wait_until(lambda: shows(b"\x1b[?1049l"), "top to leave the alternate screen")
        assert (top.wait(30), termios.tcgetattr(slave_fd)) == (0, before)
    finally:
        top.kill()
        os.close(master_fd)
        os.close(slave_fd)
        cluster.restart("n1")
