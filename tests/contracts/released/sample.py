"""Unpacks the data of a release, and runs the current code on it."""

import json
import os
import ssl
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.contracts.released.pins import PINNED
from tests.support.archives import extract
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.forked import ForkedProcess
from tests.support.http_client import JSON, Client, HttpResponse, NoResponse
from tests.support.ports import BLOCK, PortBlock, fixed_ports
from tests.support.readiness import unready_reason

AGE_S = 90
"""How old a sample seems when it is opened. Its short TTLs have expired, but its idempotency records have not."""
TIMEOUT = "timeout=30s"
FIXED_HTTP_PORT = 14_991
"""The HTTP port of n1 in ac93259. A mirror's cache file and Django's journal belong to the address of their store."""
EXPECTED = Path("data/expected.json")


@dataclass
class Node:
    """A process that serves HTTP on a loopback port."""

    process: ForkedProcess
    port: int
    token: str = ""
    tls: ssl.SSLContext | None = None

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port}"

    def call(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None) -> HttpResponse:
        """Send one request on a new connection. A list or a dictionary is sent as JSON."""
        defaults = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        if isinstance(body, list | dict):
            body, defaults = json.dumps(body), defaults | JSON
        with closing(Client(f"127.0.0.1:{self.port}", self.tls)) as client:
            content = body.encode() if isinstance(body, str) else body
            return client.call(method, path, content, {**defaults, **(headers or {})})

    def json(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request that must succeed, and return the parsed response."""
        response = self.call(method, path, body)
        assert response.status < 300, response
        return response.json()

    def is_ready(self) -> bool:
        """Return whether the node is ready and sees all members as alive."""
        assert self.process.poll() is None, "the node has exited"
        if unready_reason("127.0.0.1", self.port, tls=self.tls) is not None:
            return False
        members = self.call("GET", "/v1/cluster").json().get("members", [{}])
        return all(member.get("state") in {"self", "alive"} for member in members)

    def serves(self, path: str) -> bool:
        assert self.process.poll() is None, "the node has exited"
        try:
            return self.call("GET", path).status == 200
        except NoResponse:
            return False


class Sample:
    """The unpacked archive of one release.

    The wall clock of the test and of all its `kvstore` processes is set to shortly after the archive was written.
    """

    def __init__(self, commit: str, cleanup: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self.expected = unpack(commit)
        self._cleanup = cleanup
        self._ports = PortBlock()
        cleanup.callback(self._ports.release)
        self._http_ports = iter(range(self._ports.base, self._ports.base + BLOCK // 2))

        real_time_ns = time.time_ns
        written_s = self.expected.get("closed_at", EXPECTED.stat().st_mtime)
        self._offset_ns = offset_ns = int((written_s + AGE_S) * 1e9) - real_time_ns()
        monkeypatch.setattr(time, "time_ns", lambda: real_time_ns() + offset_ns)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        monkeypatch.setenv("WALL_CLOCK_OFFSET_NS", str(offset_ns))

    @property
    def root_token(self) -> str:
        return Path("data/root.token").read_text()

    def start_cluster(self, flags: Mapping[str, list[str]], peer_ports: list[int], token: str = "") -> list[Node]:
        """Start a node for each name in `flags`, and wait until all are ready."""
        self._cleanup.enter_context(fixed_ports(peer_ports))
        nodes = [self._serve(name, *node_flags, token=token) for name, node_flags in flags.items()]
        wait_until(lambda: all(node.is_ready() for node in nodes), "the nodes to be ready")
        assert not list(Path("data").glob("*/*.damaged*")), "a node has set its database aside"
        return nodes

    def start_without_quorum(self, name: str, flags: list[str], peer_ports: list[int]) -> Node:
        """Start one node of a cluster, and wait until it serves weak reads to the root token."""
        self._cleanup.enter_context(fixed_ports(peer_ports))
        node = self._serve(name, *flags, token=self.root_token)
        wait_until(lambda: node.serves("/v1/kv/app/name?consistency=weak"), "the node to serve weak reads")
        return node

    def reserve_ports(self) -> None:
        """Reserve the ports that are stored in the sample, until the test ends."""
        self._cleanup.enter_context(fixed_ports(self.expected["cluster"]["peer_ports"]))

    def start_member(self, name: str, *flags: str, clock_ahead_s: int = 0, port: int = 0) -> Node:
        """Start one member after reserve_ports(), and wait until it serves HTTP. `flags` override the sample's."""
        flags = (*self.expected["cluster"]["flags"][name], *flags)
        return self.start_node(name, *flags, clock_ahead_s=clock_ahead_s, port=port)

    def start_node(self, name: str, *flags: str, clock_ahead_s: int = 0, port: int = 0) -> Node:
        """Start a node that has the sample's root token, and wait until it serves HTTP."""
        node = self._serve(name, *flags, token=self.root_token, clock_ahead_s=clock_ahead_s, port=port)
        wait_until(lambda: node.serves("/livez"), "the node to start")
        return node

    def start_empty_node(self, *flags: str, tls: ssl.SSLContext | None = None) -> Node:
        """Start a new single-node cluster that has the sample's root token, and wait until it is ready."""
        peer = f"127.0.0.1:{self._ports.base + BLOCK // 2}"
        flags += ("--data", "new", "--peer", peer, "--members", f"n1={peer}", "--root-token-file", "data/root.token")
        node = self._serve("n1", *flags, token=self.root_token, tls=tls)
        wait_until(node.is_ready, "the node to be ready")
        return node

    def _serve(
        self,
        name: str,
        *flags: str,
        token: str,
        tls: ssl.SSLContext | None = None,
        clock_ahead_s: int = 0,
        port: int = 0,
    ) -> Node:
        port = port or next(self._http_ports)
        environment = clean_environment(WALL_CLOCK_OFFSET_NS=str(self._offset_ns + clock_ahead_s * 10**9))
        log = Path(f"{name}.log")
        arguments = ["serve", "--name", name, "--http", f"127.0.0.1:{port}", *flags]
        with open(os.devnull, "rb") as devnull, log.open("wb") as output:
            process = ForkedProcess(arguments, environment, devnull, output, output)
        self._cleanup.callback(lambda: print(f"--- {name} ---\n{log.read_text()[-3_000:]}"))
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return Node(process, port, token, tls)


def unpack(commit: str) -> Any:
    """Unpack the archive of a release as `data` in the working directory, and return its expected.json."""
    extract(PINNED / f"data-{commit}.tar.xz", Path.cwd())
    return json.loads(EXPECTED.read_text("utf-8"))


def run_ok(*arguments: str, **variables: str) -> CommandResult:
    """Run a `kvstore` command that must succeed."""
    result = Cli([])(*arguments, **variables)
    assert result.code == 0, result.err
    return result
