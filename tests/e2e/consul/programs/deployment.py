"""A three-node cluster with TLS and tokens, two gateways in front of it, and helpers that run programs against them."""

import itertools
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.consul_gateway import CALLER_TOKEN, TIMEOUT_S, GatewayProcess, GuardedGateway
from tests.support.tls_cluster import enable_tls
from tests.support.tokens import ROOT_TOKEN

PREFIXES = ("apps/", "_consul/")
"""The gateways' token allows only these prefixes, so every program keeps its keys below the first."""
FOREIGN_VARIABLES = ("CONSUL_", "TF_", "TOFU_", "OTEL_", "TRAEFIK_", "VAULT_", "PATRONI", "PG")
"""The prefixes of the variables that could point a program at one of the developer's own servers."""


def program_environment(home: Path, **more: str) -> dict[str, str]:
    """Return an environment without the developer's settings and proxies, and with update checks turned off."""
    inherited = {
        name: value
        for name, value in clean_environment().items()
        if not name.startswith(FOREIGN_VARIABLES) and not name.lower().endswith("_proxy")
    }
    return inherited | {"HOME": str(home), "CHECKPOINT_DISABLE": "1", "CONSUL_HTTP_TOKEN": CALLER_TOKEN} | more


def run(command: Sequence[str], environment: Mapping[str, str], exit_code: int = 0) -> str:
    """Run a command, assert its exit code, and return its output. An expected failure returns the error output."""
    done = subprocess.run(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == exit_code, f"{command}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return (done.stderr if exit_code else done.stdout).strip()


@contextmanager
def running(command: Sequence[str], environment: Mapping[str, str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in the directory of its log. At the end, kill its process group and print the end of the log."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            command,
            cwd=log.parent,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    with process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(f"--- {log.name} ---\n{log.read_text(errors='replace')[-5000:]}")


class Deployment:
    """The running cluster, its gateways, and a client of kvstore's own API."""

    def __init__(self, cluster: ClusterHarness, gateways: list[GatewayProcess], client: kvstore.Client) -> None:
        self.cluster = cluster
        self.gateways = gateways
        self.addresses = [f"127.0.0.1:{gateway.port}" for gateway in gateways]
        self.client = client
        self._victims = itertools.cycle(cluster.names)
        self._killed: str | None = None

    def keep_one_node_down(self) -> None:
        """Kill a node, unless one is already down."""
        if not self._killed:
            self.kill_next_node()

    def kill_next_node(self) -> None:
        """Kill a node and leave it down. Each call first restarts the previous node, so three calls cover all nodes."""
        if self._killed:
            self.cluster.restart(self._killed)
        self._killed = next(self._victims)
        self.cluster.kill(self._killed)


def secured_cluster(directory: Path) -> ClusterHarness:
    """Return a cluster with TLS and tokens, which has not been started yet."""
    (directory / "root.token").write_text(ROOT_TOKEN)
    cluster = ClusterHarness(directory, flags=["--root-token-file", str(directory / "root.token")])
    return enable_tls(cluster, Authority(directory / "certs"))


@contextmanager
def running_deployment(cluster: ClusterHarness) -> Iterator[Deployment]:
    """Start two gateways on a running cluster from secured_cluster(), and kill them at the end."""
    authority = Authority(cluster.directory / "certs")
    with ExitStack() as stack:
        client = stack.enter_context(
            kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, ca=authority.cert, timeout=TIMEOUT_S)
        )
        token_file = str(cluster.directory / "gateway.token")
        permissions = [f"--allow={right}:{prefix}" for prefix in PREFIXES for right in ("read", "write")]
        cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN, "KVSTORE_CA": str(authority.cert)})
        created = cli("token", "create", "gateway", "--out", token_file, *permissions)
        assert created.code == 0, created.err
        variables = {"KVSTORE_TOKEN_FILE": token_file, "KVSTORE_CA": str(authority.cert)}
        gateways = [stack.enter_context(GuardedGateway(cluster.endpoints, **variables)) for _ in range(2)]
        yield Deployment(cluster, gateways, client)
