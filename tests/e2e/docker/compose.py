"""Run `docker compose` or `docker-compose` on a separate project with its own ports."""

import json
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.deployment_files import ROOT, load_yaml
from tests.support.ports import PortBlock

COMPOSE_COMMANDS = {"docker compose": ("docker", "compose"), "docker-compose": ("docker-compose",)}
FALLBACK_PROMETHEUS_IMAGE = "kvstore-test-prometheus:test"
NODES = ("n1", "n2", "n3")
PROFILES = ("grow", "loadtest", "observability")
COMMAND_TIMEOUT_S = 900.0
"""The timeout of one command. A build installs all dependencies, possibly on a busy machine."""
HEALTHY_TIMEOUT_S = 120.0
PORTS = ("N1_PORT", "N2_PORT", "N3_PORT", "N4_PORT", "N5_PORT", "LOCUST_PORT", "PROMETHEUS_PORT", "GRAFANA_PORT")


def run(command: Sequence[str], **variables: str) -> str:
    """Run the command and return its stdout. If the command fails, raise AssertionError with its output."""
    result = subprocess.run(
        command,
        cwd=ROOT,
        env=clean_environment(certificates=True, **variables),
        capture_output=True,
        text=True,
        check=False,
        timeout=COMMAND_TIMEOUT_S,
    )
    assert result.returncode == 0, (
        f"{' '.join(command)}: exit code {result.returncode}\n{result.stdout}\n{result.stderr}"
    )
    return result.stdout


def succeeds(*command: str) -> bool:
    """Return whether the command exists and exits with 0."""
    try:
        return subprocess.run(command, capture_output=True, check=False, timeout=60).returncode == 0
    except OSError:
        return False


def prometheus_image() -> str:
    """Return the name of a usable Prometheus image.

    Use PROMETHEUS_IMAGE or the pinned image if it is present or can be pulled. Otherwise build one from Debian's
    package.
    """
    pinned = load_yaml("docker-compose.yml")["services"]["prometheus"]["image"].partition(":-")[2].rstrip("}")
    image = os.environ.get("PROMETHEUS_IMAGE", pinned)
    if succeeds("docker", "image", "inspect", image) or succeeds("docker", "pull", image):
        return image
    run(["docker", "build", "-t", FALLBACK_PROMETHEUS_IMAGE, "tests/e2e/docker/prometheus"])
    return FALLBACK_PROMETHEUS_IMAGE


@dataclass
class Compose:
    """One Compose project. Its images, kvstore:test and kvstore-loadtest:test, are kept as a build cache."""

    command: Sequence[str]
    ports: PortBlock = field(default_factory=PortBlock)
    variables: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.project = f"kvstore-test-{os.getpid()}"
        self.variables |= {name: str(self.ports.base + number) for number, name in enumerate(PORTS)}
        self.variables |= {"KVSTORE_IMAGE": "kvstore:test", "KVSTORE_LOADTEST_IMAGE": "kvstore-loadtest:test"}

    def __call__(self, *arguments: str, profiles: Sequence[str] = PROFILES) -> str:
        """Run Compose with these arguments and profiles (by default all profiles), and return its stdout."""
        options = [part for profile in profiles for part in ("--profile", profile)]
        return run([*self.command, "-p", self.project, *options, *arguments], **self.variables)

    def down(self) -> None:
        """Remove the project's containers, networks and volumes."""
        self("down", "-v", "--remove-orphans", "-t", "20")

    def url(self, port: str) -> str:
        """Return the local URL of the published port that the named variable sets."""
        return f"http://127.0.0.1:{self.variables[port]}"

    def endpoint(self, node: str) -> str:
        """Return the local URL of a node."""
        return self.url(f"{node.upper()}_PORT")

    def containers(self, service: str = "") -> list[str]:
        """Return the ids of a service's containers, or of all the project's containers, including stopped ones."""
        return run(["docker", "ps", "-aq", *self._filters(service)]).split()

    def leftovers(self) -> list[str]:
        """Return the containers, volumes and networks of the project that still exist."""
        filters = self._filters()
        return [
            *self.containers(),
            *run(["docker", "volume", "ls", "-q", *filters]).split(),
            *run(["docker", "network", "ls", "-q", *filters]).split(),
        ]

    def _filters(self, service: str = "") -> list[str]:
        labels = {"project": self.project, **({"service": service} if service else {})}
        return [
            part for name, value in labels.items() for part in ("--filter", f"label=com.docker.compose.{name}={value}")
        ]

    def inspect(self, service: str) -> dict[str, Any]:
        """Return the output of `docker inspect` for the service's only container."""
        (container,) = self.containers(service)
        found: dict[str, Any] = json.loads(run(["docker", "inspect", container]))[0]
        return found

    def health(self, service: str) -> str:
        """Return the health status of the service's container, or "not running"."""
        state = self.inspect(service)["State"]
        return str(state.get("Health", {}).get("Status", "")) if state["Running"] else "not running"

    def wait_healthy(self, *nodes: str) -> None:
        """Wait until the given services, by default all nodes, are healthy."""
        for node in nodes or NODES:
            wait_until(
                lambda node=node: self.health(node) == "healthy", f"{node} to be healthy", HEALTHY_TIMEOUT_S, 0.3
            )  # type: ignore[misc]
