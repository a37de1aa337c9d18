"""Run the containers of docker-compose.yml: start, node failures, load test, monitoring, scaling and shutdown.

Run this file with `make docker-test`. `make test` does not collect it, because it builds images and takes minutes. The
tests run with `docker compose` and with docker-compose 1.29, whichever are installed.
"""

import json
import re
import shlex
import signal
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

import pytest

from tests.e2e.docker.compose import COMPOSE_COMMANDS, NODES, Compose, prometheus_image, run, succeeds
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until
from tests.support.deployment_files import Query, dashboard_queries
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run
from tests.support.write_stream import WriteStream, check_strong

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module", autouse=True)
def docker() -> None:
    if not succeeds("docker", "info"):
        cannot_run("Docker is not available (`docker info` fails)")


@pytest.fixture(scope="module", params=COMPOSE_COMMANDS)
def compose(request: pytest.FixtureRequest) -> Iterator[Compose]:
    """Yield a Compose project with three healthy nodes."""
    command = COMPOSE_COMMANDS[request.param]
    if not succeeds(*command, "version"):
        pytest.skip(f"`{request.param}` is not installed")
    compose = Compose(command)
    try:
        compose("build", "secret", "locust-master")
        compose("up", "-d", *NODES)
        compose.wait_healthy()
        yield compose
    finally:
        compose.down()
        compose.ports.release()
    assert compose.leftovers() == []


@pytest.fixture
def cli(compose: Compose) -> Cli:
    return Cli([compose.endpoint(node) for node in NODES])


def cli_for(compose: Compose, *nodes: str) -> Cli:
    """Return a command-line runner whose only endpoints are these nodes."""
    return Cli([compose.endpoint(node) for node in nodes])


def versions(cli: Cli, key: str) -> set[str]:
    return {replica["version"] for replica in cli("replicas", key).json()["replicas"]}


def test_nodes_pass_their_health_check_and_run_without_privileges(compose: Compose, cli: Cli) -> None:
    assert cli("health").code == 0
    assert compose("exec", "-T", "n1", "kvstore", "health") == ""  # inside, the nodes' host names resolve
    for node in NODES:
        container = compose.inspect(node)
        assert container["Config"]["Healthcheck"]["Test"][:3] == ["CMD", "kvstore", "health"]
        assert container["Config"]["User"] == "10001:10001"
        assert container["HostConfig"]["ReadonlyRootfs"]
        assert container["HostConfig"]["CapDrop"] == ["ALL"]
        assert container["HostConfig"]["SecurityOpt"] == ["no-new-privileges:true"]
    status = compose("exec", "-T", "n1", "cat", "/proc/self/status")
    assert "CapEff:\t0000000000000000" in status
    assert "NoNewPrivs:\t1" in status
    assert "Uid:\t10001" in status


def test_cluster_survives_a_killed_container_and_the_node_catches_up(compose: Compose, cli: Cli) -> None:
    assert cli("put", "before", "1").code == 0
    run(["docker", "kill", *compose.containers("n3")])
    rest = cli_for(compose, "n1", "n2")

    wait_until(lambda: rest("put", "meanwhile", "2").code == 0, "a strong write without n3")
    assert rest("get", "before").out == b"1"
    assert cli_for(compose, "n2")("get", "meanwhile").out == b"2"
    assert compose.health("n3") == "not running"
    assert cli_for(compose, "n3")("health").code == 5

    compose("start", "n3")
    compose.wait_healthy("n3")
    assert cli_for(compose, "n3")("get", "meanwhile").out == b"2"
    for key in ("before", "meanwhile"):
        wait_until(lambda key=key: len(versions(cli, key)) == 1, f"all replicas of {key} to be equal")  # type: ignore[misc]


def test_crashed_node_is_restarted_with_its_data(compose: Compose, cli: Cli) -> None:
    assert cli("put", "kept", "3").code == 0
    compose("exec", "-T", "n2", "sh", "-c", "kill -9 $(cat /data/lock)")
    wait_until(lambda: compose.inspect("n2")["RestartCount"] > 0, "Docker to restart n2")
    compose.wait_healthy("n2")
    assert cli_for(compose, "n2")("get", "kept").out == b"3"


def test_stop_is_graceful_and_volumes_outlive_containers(compose: Compose, cli: Cli) -> None:
    assert cli("put", "durable", "4", "-w", "all").code == 0
    compose("stop", "n1")
    state = compose.inspect("n1")["State"]
    assert state["ExitCode"] in {0, 128 + signal.SIGTERM}
    assert state["ExitCode"] == 0, "the node did not shut down within its grace period"

    compose("down")
    compose("up", "-d", *NODES)
    compose.wait_healthy()
    assert cli("get", "durable").out == b"4"


def test_repeated_up_does_not_recreate_the_nodes(compose: Compose) -> None:
    """Compose would recreate all nodes at once, and the cluster would accept no writes in the meantime."""
    compose("up", "--build", "-d", profiles=())
    nodes = [compose.containers(node) for node in NODES]

    compose("up", "-d", profiles=())
    assert [compose.containers(node) for node in NODES] == nodes
    compose("up", "-d", profiles=["loadtest"])
    assert [compose.containers(node) for node in NODES] == nodes
    compose("stop", "locust-worker", "locust-master")


def fetch_json(url: str, form: Mapping[str, str] | None = None) -> Any:
    """Return the JSON at the URL, or None if the request fails. With a form, send a POST request."""
    body = None if form is None else urllib.parse.urlencode(form).encode()
    try:
        with urllib.request.urlopen(url, body, timeout=10) as response:
            return json.load(response)
    except OSError:
        return None


def wait_for_workers(compose: Compose) -> None:
    url = f"{compose.url('LOCUST_PORT')}/stats/requests"
    wait_until(lambda: len((fetch_json(url) or {}).get("workers", [])) == 2, "two workers")


def test_load_test_runs_on_two_workers_without_failures(compose: Compose) -> None:
    compose("up", "-d", "locust-master", "locust-worker")
    page = compose.url("LOCUST_PORT")
    wait_for_workers(compose)
    assert fetch_json(f"{page}/swarm", {"user_count": "8", "spawn_rate": "8"})["success"]

    def total() -> int:
        return sum(
            row["num_requests"] for row in fetch_json(f"{page}/stats/requests")["stats"] if row["name"] == "Aggregated"
        )

    wait_until(lambda: total() > 200, "some requests")
    assert fetch_json(f"{page}/stop", {})["success"]
    wait_until(lambda: fetch_json(f"{page}/stats/requests")["state"] == "stopped", "the load test to end")
    end = fetch_json(f"{page}/stats/requests")
    assert end["errors"] == []
    checks = {row["name"] for row in end["stats"] if row["method"] == "CHECK"}
    assert checks, "the load test ran no correctness check"
    compose("stop", "locust-worker", "locust-master")


def test_down_of_the_guide_removes_all_profiles_so_that_the_load_test_starts_again(compose: Compose) -> None:
    """A container that is left behind refers to the deleted network, and cannot start."""
    guide = (ROOT / "docs/guides/production.md").read_text("utf-8")
    (down,) = re.findall(r"^\$ docker compose (.*\bdown\b.*)", guide, re.MULTILINE)
    compose("up", "-d", profiles=["loadtest"])
    compose("stop", "locust-worker", "locust-master")  # A finished load test leaves stopped containers.

    # With only a project name, Compose v2 would ignore the file and its profiles, which it does not do in the guide.
    compose("-f", "docker-compose.yml", *shlex.split(down, comments=True), profiles=())
    left_behind = compose.containers()
    compose("up", "-d", profiles=["loadtest"])

    assert left_behind == []
    wait_for_workers(compose)
    compose("stop", "locust-worker", "locust-master")


@pytest.fixture
def prometheus(compose: Compose) -> str:
    """Start Prometheus and return its URL."""
    compose.variables["PROMETHEUS_IMAGE"] = prometheus_image()
    compose("up", "-d", "prometheus")
    return compose.url("PROMETHEUS_PORT")


def test_prometheus_scrapes_every_node_and_every_dashboard_query_returns_data(
    compose: Compose, cli: Cli, prometheus: str
) -> None:
    assert cli("put", "watched", "5").code == 0
    assert cli("lock", "acquire", "watched", "--ttl", "10s").code == 0

    def up() -> list[str]:
        targets = (fetch_json(f"{prometheus}/api/v1/targets") or {"data": {"activeTargets": []}})["data"][
            "activeTargets"
        ]
        return sorted(target["labels"]["instance"] for target in targets if target["health"] == "up")

    wait_until(lambda: up() == list(NODES), "Prometheus to reach all nodes")
    # This cluster has neither tokens nor certificates.
    for query in (query for query in dashboard_queries() if "_expiry_" not in query.expression):
        wait_until(lambda query=query: run_query(prometheus, query), f"data for {query.expression}", 90.0, 0.5)  # type: ignore[misc]


def run_query(prometheus: str, query: Query) -> list[Any]:
    """Run the query on Prometheus and return the result rows."""
    text = urllib.parse.urlencode({"query": query.expand_variables("1m")})
    response = fetch_json(f"{prometheus}/api/v1/query?{text}")
    assert response is not None, f"Prometheus rejected {query.expression}"
    rows: list[Any] = response["data"]["result"]
    return rows


def test_nodes_join_and_leave_under_load(compose: Compose, cli: Cli) -> None:
    """Follow docs/guides/change-a-cluster.md. `leave` runs on the host, where node names do not resolve."""
    first = [compose.containers(node) for node in NODES]
    addresses = [compose.endpoint(node).removeprefix("http://") for node in NODES]
    assert cli("put", "moved", "6").code == 0
    with WriteStream(addresses, [f"stream/{number}" for number in range(4)], timeout="30s") as stream:
        compose("up", "-d", profiles=["grow"])
        wait_until(lambda: len(cli("status").json()["candidates"]) == 2, "n4 and n5 to be candidates")
        for command in ("join n4", "join n5", "plan", "commit"):
            compose("exec", "-T", "n1", "kvstore", "cluster", *command.split())
        compose.wait_healthy("n4", "n5")
        assert cli_for(compose, "n5")("get", "moved").out == b"6"

        for command in ("leave n4", "leave n5", "commit"):
            assert (result := cli("cluster", *command.split())).code == 0, result.err
        compose("rm", "--stop", "--force", "n4", "n5")
        stream.wait_acknowledged(3)

    assert [compose.containers(node) for node in NODES] == first
    with closing(Client(addresses[0])) as client:
        for outcomes in stream.histories.values():
            assert (outcomes.unknown, outcomes.rejected) == (set(), set())
            check_strong(client, outcomes)
