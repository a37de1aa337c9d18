"""Tests members that know each other by host name, when one restarts with a new IP address that a DNS cache lacks."""

import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from contextlib import closing
from pathlib import Path
from typing import cast

import pytest

from kvstore.tls.authority import Authority
from kvstore.tools.local.node_process import die_with_parent_hook
from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, unpack_release
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.forked import ForkedProcess
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.tls_cluster import enable_tls, wait_for_log

NAME_SERVER = ROOT / "tests/e2e/deploy/kubernetes/dns"
FIRST_ADDRESS = "127.0.0.2"
SOURCE_ADDRESS = "127.0.0.1"
"""All loopback connections come from here, so only a node that listens here is found where it connects from."""
BEHIND_NAT = "127.0.0.3"
UNUSED_ADDRESS = "127.0.0.4"


class NamedCluster(ClusterHarness):
    """Three members with a cluster secret, each with its own DNS cache. The nodes in `old` run the previous release."""

    def __init__(self, directory: Path, *, old: Collection[str] = (), has_tls: bool = False) -> None:
        (directory / "secret").write_text("a secret that a clone knows, too")
        super().__init__(directory, flags=["--cluster-secret-file", str(directory / "secret"), "--allow-insecure"])
        self._sources = dict.fromkeys(old, unpack_release(PREVIOUS_RELEASE, directory)) if old else {}
        for name in self.names:
            self.resolve(name, FIRST_ADDRESS, *self.names)
        if has_tls:
            enable_tls(self, Authority(directory / "certificates"))

    def resolve(self, name: str, address: str, *observers: str) -> None:
        """Make the host name of the member `name` resolve to this address for the observers."""
        for observer in observers:
            records = self.directory / f"{observer}.cache" / "dns"
            records.mkdir(parents=True, exist_ok=True)
            (records / "new").write_text(address)
            (records / "new").replace(records / f"{name}.test")

    def peer_address(self, name: str) -> str:
        return super().peer_address(name).replace("127.0.0.1", f"{name}.test")

    def _arguments(self, name: str) -> list[str]:
        if name != "clone":
            return super()._arguments(name)
        own = {str(self.data("n3")): str(self.data(name)), self.http_address("n3"): self.http_address(name)}
        return [own.get(argument, argument) for argument in self._arguments("n3")]

    def others(self, *names: str) -> list[str]:
        return super().others("clone", *names)

    def spawn(self, name: str) -> None:
        path = os.pathsep.join(map(str, filter(None, [NAME_SERVER, self._sources.get(name)])))
        with self._log(name).open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvstore", "serve", *self._arguments(name)],
                env=clean_environment(PYTHONPATH=path, LOCAL_KUBERNETES=str(self.directory / f"{name}.cache")),
                stdout=log,
                stderr=log,
                preexec_fn=die_with_parent_hook(os.getpid()),  # noqa: PLW1509 - it takes no lock
            )
        self._processes[name] = cast(ForkedProcess, process)

    def move_n3(self, address: str) -> None:
        """Restart n3 at a new address, which n1 does not learn."""
        assert self.terminate("n3") == 0
        self.resolve("n3", address, "n2", "n3")
        self.spawn("n3")

    def clone_n3(self) -> None:
        """Prepare a node with the data and the settings of n3. Its own host name resolves to itself, as in a pod."""
        self.names.append("clone")
        self.pause("n3")
        shutil.copytree(self.data("n3"), self.data("clone"))
        self.resume("n3")
        for name in ("n1", "n2", "n3"):
            self.resolve(name, SOURCE_ADDRESS if name == "n3" else FIRST_ADDRESS, "clone")

    def put_status(self, name: str, timeout: str = "20s") -> int:
        with closing(Client(self.http_address(name), self.tls)) as client:
            return client.put("key", b"value", timeout=timeout).status


@pytest.mark.parametrize("has_tls", [False, pytest.param(True, marks=pytest.mark.extended)], ids=["secret", "tls"])
def test_member_is_found_where_it_connects_from_if_another_member_vouches_for_it(tmp_path: Path, has_tls: bool) -> None:
    with NamedCluster(tmp_path, has_tls=has_tls) as cluster:
        cluster.move_n3(SOURCE_ADDRESS)
        cluster.wait_ready()
        assert cluster.terminate("n2") == 0
        assert [cluster.put_status(name) for name in ("n1", "n3")] == [200, 200]


@pytest.mark.extended
def test_member_moves_again_while_a_clone_takes_its_last_address(tmp_path: Path) -> None:
    with NamedCluster(tmp_path) as cluster:
        cluster.move_n3(SOURCE_ADDRESS)
        cluster.wait_ready()
        assert cluster.terminate("n3") == 0
        cluster.resolve("n3", FIRST_ADDRESS, "n2", "n3")
        cluster.clone_n3()
        cluster.spawn("clone")
        wait_until(lambda: "rejected by n1, n2: Identity check" in str(cluster.unready_reason("clone")), "a rejection")
        cluster.restart("n3")
        assert cluster.terminate("n2") == 0
        assert cluster.put_status("n1") == 200


@pytest.mark.extended
def test_member_that_a_peer_cannot_find_is_not_ready_until_the_dns_entry_expires(tmp_path: Path) -> None:
    address = BEHIND_NAT
    with NamedCluster(tmp_path) as cluster:
        cluster.move_n3(address)
        wait_for_log(cluster, "n3", "a DNS cache may still have the old one")
        wait_until(lambda: "direct link" in str(cluster.unready_reason("n3")), "n3 to pass its startup check")
        assert cluster.put_status("n3") == 200
        assert "still lacks a direct link with n1" in str(cluster.unready_reason("n3"))
        assert "--new-cluster" not in cluster.log("n3")
        cluster.resolve("n3", address, "n1")
        cluster.wait_ready()
        assert cluster.terminate("n2") == 0
        assert cluster.put_status("n1") == 200


@pytest.mark.extended
def test_restarted_member_does_not_wait_for_a_member_that_is_down(tmp_path: Path) -> None:
    with NamedCluster(tmp_path) as cluster:
        cluster.kill("n1")
        cluster.move_n3(SOURCE_ADDRESS)
        cluster.wait_ready("n3")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("old", "has_tls", "is_paused"),
    [
        ((), False, False),
        pytest.param((), True, False, marks=pytest.mark.extended),
        pytest.param((), True, True, marks=pytest.mark.extended),
        pytest.param(("n2",), False, False, marks=pytest.mark.extended),
    ],
    ids=["secret", "tls", "paused-original", "older-third-node"],
)
def test_clone_is_rejected_by_a_member_that_cannot_find_the_original(
    tmp_path: Path, old: Collection[str], has_tls: bool, is_paused: bool
) -> None:
    with NamedCluster(tmp_path, old=old, has_tls=has_tls) as cluster:
        assert cluster.terminate("n1") == 0
        cluster.resolve("n3", UNUSED_ADDRESS, "n1")
        cluster.spawn("n1")
        wait_until(lambda: "lacks a direct link with n3" in str(cluster.unready_reason("n1")), "n1 to reach n2")
        cluster.clone_n3()
        if is_paused:
            cluster.pause("n3")
        cluster.spawn("clone")
        wait_until(lambda: "rejected by n1" in str(cluster.unready_reason("clone")), "n1 to reject the clone")
        assert cluster.put_status("clone", "1s") == 503
        assert "the peer's host name does not lead to it yet" not in cluster.log("n1")
