"""`GET /v1/stats` and `kvstore top`, on nodes that are made slow and killed."""

from __future__ import annotations

import os
import pty
import select
import subprocess
import termios
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import kvstore_command, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client
from tests.support.retrying import until_it_passes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    with ProxiedCluster(tmp_path_factory.mktemp("top")) as cluster:
        yield cluster


def wait_for_verdict(cluster: ProxiedCluster, member: str, cause: str) -> None:
    """Asks the slow member itself."""
    with closing(Client(cluster.http_address(member))) as client:

        def found() -> list[tuple[str, str]]:
            return [(one["member"], one["cause"]) for one in client.call("GET", "/v1/stats").json()["slow"]]

        wait_until(lambda: (member, cause) in found(), f"{member} to be found slow: {cause}")


def test_a_slow_link_is_found_on_an_idle_cluster(cluster: ProxiedCluster) -> None:
    cluster.change([("n1", "n2"), ("n3", "n2")], delay_s=0.15)
    try:
        wait_for_verdict(cluster, "n2", "link")
    finally:
        cluster.heal()


def test_one_node_tells_of_the_requests_of_another(cluster: ProxiedCluster) -> None:
    top = Cli(cluster.endpoints[:1])
    statuses: list[int] = []

    def read_and_look() -> None:
        with closing(Client(cluster.http_address("n2"))) as client:
            statuses.extend(client.get("nothing", consistency="weak").status for _ in range(5))
        told = top("top", "-o", "json")
        piped = top("top", COLUMNS="45").out
        assert told.code == 0, told.err
        figures = told.json()["members"][1]["figures"]
        assert figures
        assert [(row["operation"], row["level"], row["errors"]) for row in figures["requests"]] == [("get", "weak", 0)]
        assert 5 <= figures["total"]["count"] <= len(statuses)
        assert 0 < figures["total"]["p50_ms"] <= figures["total"]["p99_ms"]
        assert figures["round_trips"].keys() == {"n1", "n3"}
        assert {b"n3", b"state", b"errors"} <= set(piped.split())
        assert b"\x1b" not in piped

    until_it_passes(read_and_look)


def test_a_throttled_process_is_found(cluster: ProxiedCluster) -> None:
    found = threading.Event()

    def throttle() -> None:
        while not found.wait(0.02):
            cluster.pause("n3")
            found.wait(0.2)
            cluster.resume("n3")

    throttling = threading.Thread(target=throttle)
    throttling.start()
    try:
        wait_for_verdict(cluster, "n3", "process")
    finally:
        found.set()
        throttling.join()


def test_the_screen_outlasts_its_only_endpoint_and_q_gives_the_terminal_back(cluster: ProxiedCluster) -> None:
    ours, theirs = pty.openpty()
    before = termios.tcgetattr(theirs)
    seen = bytearray()
    environment = Cli(cluster.endpoints[:1]).environment(TERM="xterm")
    top = subprocess.Popen(kvstore_command("top", "--interval", "100ms"), stdin=theirs, stdout=theirs, env=environment)

    def shows(words: bytes) -> bool:
        while select.select([ours], [], [], 0)[0]:
            seen.extend(os.read(ours, 1 << 16))
        return words in seen

    try:
        wait_until(lambda: shows(b"reported by n1"), "the first screen")
        cluster.kill("n1")
        wait_until(lambda: shows(b"n1 is down"), "another node to tell")
        os.write(ours, b"q")
        wait_until(lambda: shows(b"\x1b[?1049l"), "the screen to be left")
        assert (top.wait(30), termios.tcgetattr(theirs)) == (0, before)
    finally:
        top.kill()
        os.close(ours)
        os.close(theirs)
        cluster.restart("n1")
