"""Tests that start nodes on copies of a running cluster's data directories.

The original cluster must keep serving without errors. A copy must report that it is a copy, and with --new-cluster the
copies must form a separate cluster that has every key.
"""

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, HttpResponse, wait_all_alive
from tests.support.readiness import unready_reason

TIMEOUT = "60s"
"""The request timeout for the original cluster. It is long so that a busy machine is not mistaken for harm by a copy.
"""
KEYS = [f"key/{number}" for number in range(60)]


class BackgroundLoad:
    """A thread that sends strong puts and gets through all nodes, and records every failure."""

    def __init__(self, cluster: ClusterHarness) -> None:
        self.done = 0
        self.failed: list[HttpResponse] = []
        self._stopped = False
        self._thread = threading.Thread(target=self._run, args=(cluster,), daemon=True)
        self._thread.start()

    def _run(self, cluster: ClusterHarness) -> None:
        clients = [Client(cluster.http_address(name)) for name in cluster.names]
        while not self._stopped:
            client = clients[self.done % len(clients)]
            responses = client.put("load", b"%d" % self.done, timeout=TIMEOUT), client.get("load", timeout=TIMEOUT)
            self.failed += [response for response in responses if response.status != 200]
            self.done += 1
            time.sleep(0.02)

    def check(self) -> None:
        """Wait for ten more operations, and assert that no operation has failed so far."""
        until = self.done + 10
        wait_until(lambda: self.done >= until or self.failed, "ten more operations of the cluster's clients")
        assert self.failed == []

    def stop(self) -> None:
        """Stop the thread."""
        self._stopped = True
        self._thread.join()


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start the cluster whose data directories the tests copy."""
    directory = tmp_path_factory.mktemp("original")
    (directory / "secret").write_text("a secret that the copies know, too")
    with ClusterHarness(directory, flags=["--cluster-secret-file", str(directory / "secret")]) as cluster:
        with closing(Client(cluster.http_address("n1"))) as client:
            for key in KEYS:
                assert client.put(key, key.encode()).status == 200
        yield cluster


@pytest.fixture
def load(original: ClusterHarness) -> Iterator[BackgroundLoad]:
    load = BackgroundLoad(original)
    try:
        load.check()
        yield load
        load.check()
    finally:
        load.stop()


def clone_nodes(original: ClusterHarness, directory: Path, names: list[str], *flags: str) -> ClusterHarness:
    """Copy the data directories of paused nodes, and return an unstarted cluster that uses them on other ports."""
    copies = ClusterHarness(directory, flags=[*original.flags, *flags])
    copies.names = names
    for name in names:
        original.pause(name)
        shutil.copytree(original.data(name), copies.data(name))
        original.resume(name)
    return copies


def test_copy_with_other_member_addresses_fails_to_start_and_suggests_new_cluster(
    original: ClusterHarness, load: BackgroundLoad, tmp_path: Path
) -> None:
    with closing(clone_nodes(original, tmp_path, ["n1", "n2", "n3"])) as copies:
        copies.spawn("n2")
        assert copies.exit_code("n2") == 1
        log = copies.log("n2")
        assert f"n1 is at {original.peer_address('n1')}, but --members says {copies.peer_address('n1')}" in log
        assert "add --new-cluster on every node" in log


@pytest.mark.extended
def test_copy_that_connects_to_the_original_members_is_rejected(
    original: ClusterHarness, load: BackgroundLoad, tmp_path: Path
) -> None:
    """The copy has the original node's settings and only listens elsewhere, like a container that is started twice."""
    with closing(clone_nodes(original, tmp_path, ["n1"])) as copies:
        members = ",".join(f"{name}={original.peer_address(name)}" for name in original.names)
        copies.flags += ["--peer", original.peer_address("n1"), "--members", members]
        copies.flags += ["--peer-listen", copies.peer_address("n1")]
        copies.spawn("n1")
        host, _, port = copies.http_address("n1").partition(":")
        wait_until(
            lambda: (
                "rejected by n2, n3: Identity check failed: n1 is the node at"
                in (unready_reason(host, int(port)) or "")
            ),
            "the copy to report that it was rejected",
        )
        with closing(Client(copies.http_address("n1"))) as client:
            assert client.put("load", b"of a copy").status == 503
            members_seen = client.call("GET", "/v1/cluster").json()["members"]
        assert [member["http"] for member in members_seen[1:]] == [None, None], (
            "the copy must not advertise the original"
        )
        (shown, *_) = Cli([copies.url("n1")])("status").json()["members"]
        assert "rejected by n2, n3: Identity check failed: n1 is the node at" in shown["ready"]


def next_fence(client: Client) -> int:
    """Acquire and release a lock, and return the fencing token of the grant."""
    body = b'{"owner": "test", "ttl": "30s"}'
    headers = JSON
    grant = client.call("POST", "/v1/locks/job", body, headers).json()
    assert client.call("DELETE", "/v1/locks/job", headers={"KV-Lock-Token": grant["token"]}).status in (200, 204)
    return int(grant["fence"])


@pytest.mark.extended
def test_copies_form_a_separate_cluster_with_new_cluster_flag(
    original: ClusterHarness, load: BackgroundLoad, tmp_path: Path
) -> None:
    with closing(Client(original.http_address("n1"))) as client:
        fence = next_fence(client)
        version = client.get(KEYS[0]).version
        cluster_id = client.call("GET", "/v1/cluster").json()["cluster_id"]
    with closing(clone_nodes(original, tmp_path, ["n1", "n2", "n3"], "--new-cluster")) as copies:
        copies.start()
        for name in copies.names:
            with closing(Client(copies.http_address(name))) as client:
                assert [client.get(key).body for key in KEYS] == [key.encode() for key in KEYS]
                assert client.call("GET", "/v1/cluster").json()["cluster_id"] != cluster_id
        with closing(Client(copies.http_address("n2"))) as client:
            assert next_fence(client) > fence
            assert client.put(KEYS[0], b"written to the new cluster").version > version
        assert copies.terminate("n1") == 0
        copies.restart("n1")  # A restart works with --new-cluster still set.
        copies.flags.remove("--new-cluster")
        assert copies.terminate("n2") == 0
        copies.restart("n2")  # It also works without the flag.
        with closing(Client(copies.http_address("n2"))) as client:
            assert client.get(KEYS[0]).body == b"written to the new cluster"
            wait_all_alive({"n2": client})
    with closing(Client(original.http_address("n3"))) as client:
        assert client.get(KEYS[0]).body == KEYS[0].encode()


@pytest.mark.extended
def test_single_copy_forms_a_one_node_cluster_with_new_cluster_flag(
    original: ClusterHarness, load: BackgroundLoad, tmp_path: Path
) -> None:
    with closing(clone_nodes(original, tmp_path, ["n3"], "--new-cluster")) as copies:
        copies.start()
        with closing(Client(copies.http_address("n3"))) as client:
            assert [client.get(key).body for key in KEYS] == [key.encode() for key in KEYS]
            assert client.put(KEYS[0], b"new").status == 200
        assert "too few of the original cluster's data directories were copied" in copies.log("n3")
