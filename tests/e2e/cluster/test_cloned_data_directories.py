"""Copies of node folders, started beside the cluster they came from: it goes on without an error, they say what they
are, and with --new-cluster they are a cluster of their own that has every key."""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.tools.local.readiness import unready_reason
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, HttpResponse, wait_all_alive

PATIENCE = "60s"
"""Of the cluster's clients: a machine that is busy with others is no harm that a copy has done."""
KEYS = [f"key/{number}" for number in range(60)]


class Load:
    """Strong puts and gets through all nodes, each of which must go well."""

    def __init__(self, cluster: ClusterHarness) -> None:
        self.done = 0
        self.failed: list[HttpResponse] = []
        self._is_over = False
        self._thread = threading.Thread(target=self._run, args=(cluster,), daemon=True)
        self._thread.start()

    def _run(self, cluster: ClusterHarness) -> None:
        clients = [Client(cluster.http_address(name)) for name in cluster.names]
        while not self._is_over:
            client = clients[self.done % len(clients)]
            answers = client.put("load", b"%d" % self.done, timeout=PATIENCE), client.get("load", timeout=PATIENCE)
            self.failed += [answer for answer in answers if answer.status != 200]
            self.done += 1
            time.sleep(0.02)

    def check(self) -> None:
        """Some more went well, and all before."""
        until = self.done + 10
        wait_until(lambda: self.done >= until or self.failed, "ten more operations of the cluster's clients")
        assert self.failed == []

    def end(self) -> None:
        """Stops."""
        self._is_over = True
        self._thread.join()


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """The cluster that must not be harmed."""
    folder = tmp_path_factory.mktemp("original")
    (folder / "secret").write_text("a secret that the copies know, too")
    with ClusterHarness(folder, flags=["--cluster-secret-file", str(folder / "secret")]) as cluster:
        with closing(Client(cluster.http_address("n1"))) as client:
            for key in KEYS:
                assert client.put(key, key.encode()).status == 200
        yield cluster


@pytest.fixture
def load(original: ClusterHarness) -> Iterator[Load]:
    load = Load(original)
    try:
        load.check()
        yield load
        load.check()
    finally:
        load.end()


def copied(original: ClusterHarness, folder: Path, names: list[str], *flags: str) -> ClusterHarness:
    """Copies of these nodes' folders, made while they run, to be started on addresses of their own."""
    copies = ClusterHarness(folder, flags=[*original.flags, *flags])
    copies.names = names
    for name in names:
        shutil.copytree(original.data(name), copies.data(name))
    return copies


def test_copies_on_other_addresses_are_refused_and_told_what_to_do(
    original: ClusterHarness, load: Load, tmp_path: Path
) -> None:
    with closing(copied(original, tmp_path, ["n1", "n2", "n3"])) as copies:
        copies.spawn("n2")
        assert copies.exit_code("n2") == 1
        said = copies.log("n2")
        assert f"n1 is at {original.peer_address('n1')}, but --members says {copies.peer_address('n1')}" in said
        assert "add --new-cluster on every node" in said


def test_a_copy_that_calls_the_others_is_turned_away(original: ClusterHarness, load: Load, tmp_path: Path) -> None:
    """It has all that its node was told, and only listens elsewhere: as in a container that is started twice."""
    with closing(copied(original, tmp_path, ["n1"])) as copies:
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
            "the copy to say that it was turned away",
        )
        with closing(Client(copies.http_address("n1"))) as client:
            assert client.put("load", b"of a copy").status == 503
            members_seen = client.call("GET", "/v1/cluster").json()["members"]
        assert [member["http"] for member in members_seen[1:]] == [None, None], "it leads clients to the original"
        (shown, *_) = Cli([copies.url("n1")])("status").json()["members"]
        assert "rejected by n2, n3: Identity check failed: n1 is the node at" in shown["ready"]


def fence_of(client: Client) -> int:
    """Takes a lock and gives it back."""
    body = b'{"owner": "test", "ttl": "30s"}'
    headers = {"Content-Type": "application/json"}
    grant = client.call("POST", "/v1/locks/job", body, headers).json()
    assert client.call("DELETE", "/v1/locks/job", headers={"KV-Lock-Token": grant["token"]}).status in (200, 204)
    return int(grant["fence"])


def test_copies_become_a_cluster_of_their_own(original: ClusterHarness, load: Load, tmp_path: Path) -> None:
    with closing(Client(original.http_address("n1"))) as client:
        fence = fence_of(client)
        version = client.get(KEYS[0]).version
        cluster_id = client.call("GET", "/v1/cluster").json()["cluster_id"]
    with closing(copied(original, tmp_path, ["n1", "n2", "n3"], "--new-cluster")) as copies:
        copies.start()
        for name in copies.names:
            with closing(Client(copies.http_address(name))) as client:
                assert [client.get(key).body for key in KEYS] == [key.encode() for key in KEYS]
                assert client.call("GET", "/v1/cluster").json()["cluster_id"] != cluster_id
        with closing(Client(copies.http_address("n2"))) as client:
            assert fence_of(client) > fence
            assert client.put(KEYS[0], b"written to the new cluster").version > version
        assert copies.terminate("n1") == 0
        copies.restart("n1")  # the flag stays in people's scripts
        copies.flags.remove("--new-cluster")
        assert copies.terminate("n2") == 0
        copies.restart("n2")  # or does not
        with closing(Client(copies.http_address("n2"))) as client:
            assert client.get(KEYS[0]).body == b"written to the new cluster"
            wait_all_alive({"n2": client})
    with closing(Client(original.http_address("n3"))) as client:
        assert client.get(KEYS[0]).body == KEYS[0].encode()


def test_one_copy_becomes_a_cluster_of_one(original: ClusterHarness, load: Load, tmp_path: Path) -> None:
    with closing(copied(original, tmp_path, ["n3"], "--new-cluster")) as copies:
        copies.start()
        with closing(Client(copies.http_address("n3"))) as client:
            assert [client.get(key).body for key in KEYS] == [key.encode() for key in KEYS]
            assert client.put(KEYS[0], b"new").status == 200
        assert "too few of the original cluster's data directories were copied" in copies.log("n3")
