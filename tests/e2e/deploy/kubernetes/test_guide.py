"""Runs the commands of docs/guides/kubernetes.md, with the pods of the manifest as local processes."""

from __future__ import annotations

import http.client
import json
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import yaml

from kvstore.server.config.environment import unknown_variables
from kvstore.server.config.node_config import load_config
from tests.e2e.deploy.kubernetes.pods import Namespace, Pod, local_environment
from tests.e2e.deploy.production_guide import Shell
from tests.support.cluster_harness import wait_until
from tests.support.ports import BLOCK, PortBlock
from tests.support.repository import ROOT

GUIDE = (ROOT / "docs/guides/kubernetes.md").read_text("utf-8")
SECTIONS = {section.partition("\n")[0]: section for section in GUIDE.split("\n## ")}
SERVICE = "kvstore.kvstore.svc"
LOCAL_SERVICE = "kvstore-local.kvstore.svc"
APPLICATION = """
import kvstore

with kvstore.connect() as client:
    client.put("app/greeting", "hello")
"""


def blocks(heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks in one section of the guide."""
    return re.findall(rf"^```{language}\n(.*?)^```", SECTIONS[heading], re.MULTILINE | re.DOTALL)


class Reader:
    """Follows the guide in a shell whose `kubectl` is the local substitute."""

    def __init__(self, shell: Shell, root: Path) -> None:
        self.shell = shell
        self.keys = root / "kvstore-kubernetes"
        self.pod = Namespace(root, "kvstore").pod
        (spec,) = map(yaml.safe_load, blocks("Connect an application", "yaml"))
        self._application = Pod(Namespace(root, "default"), "app", spec)
        self.remaining = {heading for heading in SECTIONS if blocks(heading)} - {"Build the image"}
        """The sections with commands that have not been run yet."""

    def follow(self, heading: str) -> str:
        """Run all commands of a section, and return their output."""
        self.remaining.remove(heading)
        return self.shell("".join(blocks(heading)))

    def in_application(self, *command: str) -> str:
        """Run a command with the environment and the Secret that the guide gives an application."""
        result = subprocess.run(
            command, env=self._application.environment(), capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def connect(self, pod: str, service: str = SERVICE) -> ssl.SSLSocket:
        """Connect to a pod as a client of a Service does, and verify the certificate."""
        tls = ssl.create_default_context(cafile=self.keys / "ca.pem")
        return tls.wrap_socket(socket.create_connection((self.pod(pod).ip, 7001)), server_hostname=service)

    def get(
        self, pod: str, path: str, token_file: str | None = "app.token", service: str = SERVICE
    ) -> tuple[int, bytes]:
        """Send a request that a Service has routed to this pod, and return the status and the body."""
        headers = {"Authorization": f"Bearer {(self.keys / token_file).read_text().strip()}"} if token_file else {}
        with closing(http.client.HTTPConnection(service, 7001)) as connection:
            connection.sock = self.connect(pod, service)
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read()

    def members(self) -> dict[str, str]:
        """Return the HTTP address that each member advertises, by the member's name."""
        cluster = json.loads(self.get("kvstore-0", "/v1/cluster", "root.token")[1])
        return {member["name"]: member["http"] for member in cluster["members"]}

    def serves_current_certificate(self, pod: str) -> bool:
        """Return whether the pod presents the certificate that was issued last."""
        with self.connect(pod) as connection:
            return connection.getpeercert(True) == ssl.PEM_cert_to_DER_cert((self.keys / "kvstore.pem").read_text())


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    ports = PortBlock()  # No port of the block is used. Its number reserves a range of loopback addresses.
    (tmp_path / "last-address").write_text(f"127.{ports.base // BLOCK}.0.0")
    kubectl = tmp_path / "bin/kubectl"
    kubectl.parent.mkdir()
    kubectl.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m tests.e2e.deploy.kubernetes.kubectl "$@"\n')
    kubectl.chmod(0o755)
    environment = local_environment(tmp_path) | {"HOME": str(tmp_path), "IMAGE": "kvstore:test"}
    with closing(Shell({"sleep 1": "sleep 0.1"}, environment)) as shell:
        assert shell("command -v kubectl") == str(kubectl), "the test must never reach a real cluster"
        yield Reader(shell, tmp_path)
    ports.release()


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a whole range of loopback addresses")
def test_guide_starts_restarts_grows_repairs_and_shrinks_a_cluster(reader: Reader) -> None:
    greeting = "/v1/kv/app/greeting"
    reader.follow("Create the secrets")
    reader.follow("Start the cluster")
    reader.follow("Connect an application")
    reader.in_application(sys.executable, "-P", "-c", APPLICATION)
    assert reader.get("kvstore-0", greeting) == (200, b"hello")
    assert reader.get("kvstore-0", greeting, token_file=None)[0] == 401
    assert reader.get("kvstore-0", "/v1/kv/other")[0] == 403

    old_address = reader.pod("kvstore-2").ip
    reader.shell("sed -i s/kvstore:test/kvstore:next/ $DIR/kvstore.yml")
    restarted = re.findall(r"restarting (\S+)", reader.follow("Restart or upgrade"))
    assert restarted == ["kvstore-2", "kvstore-1", "kvstore-0"]
    assert reader.pod("kvstore-2").ip != old_address
    assert reader.get("kvstore-2", greeting) == (200, b"hello")

    add_node(reader)
    assert reader.get("kvstore-3", greeting) == (200, b"hello")
    assert reader.members()["kvstore-3"] == "kvstore-3.kvstore-nodes.kvstore.svc:7001"
    check_settings_without_loopback(reader.pod("kvstore-3"))

    reader.follow("Renew the certificate")
    reader.follow("Replace a lost volume")
    assert "Recovery started" in reader.pod("kvstore-1").log.read_text()
    assert reader.get("kvstore-1", greeting) == (200, b"hello")
    wait_until(lambda: reader.serves_current_certificate("kvstore-0"), "a running node to load the new certificate")

    reader.follow("Remove a node")
    assert list(reader.members()) == ["kvstore-0", "kvstore-1", "kvstore-2"]
    assert reader.get("kvstore-1", greeting) == (200, b"hello")

    check_cut_off_pod(reader)

    assert not reader.remaining
    assert not [file for file in reader.keys.glob("*.token") if file.read_text().strip() in reader.shell.transcript]


def add_node(reader: Reader) -> None:
    """Add a node, and check that Kubernetes would neither restart it nor send it requests before it is admitted."""
    reader.remaining.remove("Add a node")
    (commands,) = blocks("Add a node")
    admission = commands.index("until ")
    reader.shell(commands[:admission])
    pod = reader.pod("kvstore-3")
    wait_until(lambda: pod.passes("startupProbe") and pod.passes("livenessProbe"), "the new pod to start")
    assert not pod.passes("readinessProbe")
    reader.shell(commands[admission:])


def check_cut_off_pod(reader: Reader) -> None:
    """Check that a pod without a quorum blocks updates, is not restarted, and serves clients of the local Service."""
    reader.follow("Run across sites")
    reader.shell("admin token create site --allow read:app/ --offline 24h > $DIR/site.token")
    weak_read = partial(reader.get, "kvstore-0", "/v1/kv/app/greeting?consistency=weak", "site.token", LOCAL_SERVICE)
    wait_until(lambda: weak_read() == (200, b"hello"), "the pod to learn the token")
    for name in ("kvstore-1", "kvstore-2"):
        reader.pod(name).stop()
    pod = reader.pod("kvstore-0")
    wait_until(lambda: not pod.passes("readinessProbe"), "the pod to lose its quorum")

    assert pod.passes("livenessProbe")
    assert weak_read() == (200, b"hello")


def check_settings_without_loopback(pod: Pod) -> None:
    """Check the settings with the manifest's listen addresses, because a node's rules are less strict on loopback."""
    environment = {name: value.replace(pod.ip, "0.0.0.0") for name, value in pod.environment().items()}
    config = load_config({"join": environment["PEER_0"]}, environment)

    assert config.http.is_wildcard
    assert not unknown_variables(environment)
