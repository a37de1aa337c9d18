"""Compares the rate and the latencies of a load test with the record of a proxy, also while the store is paused."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.relay import Relay

pytestmark = [pytest.mark.cluster, pytest.mark.extended]
RATE, SECONDS = 60, 5
SCENARIO = """
from locust import task
from kvstore.integrations.locust import KvstoreUser

class Reader(KvstoreUser):
    @task
    def read(self):
        self.client.get("load/keys/1")
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1) as node:
        yield node.url("n1")


def run(address: str, directory: Path, options: str, *, has_check: bool = False) -> dict[str, Any]:
    (directory / "limits.toml").write_text("[any]\nfailures_max = 0")
    paths = f"--report={directory}", f"--thresholds={directory / 'limits.toml'}"
    options += "" if has_check else " -- --no-judge"
    workload = "" if "--locustfile" in options else "--workload=c --keys=20"
    result = Cli([address])("loadtest", *paths, *f"{workload} -o json {options}".split())
    assert result.out, result.err
    return json.loads(result.out)


def run_with_pause(url: str, directory: Path, pause_s: float, options: str) -> tuple[dict[str, Any], list[Any]]:
    """Hold all reads for a while after the first second. Return the verdict, and each read's arrival and release."""
    record: list[list[float]] = []

    def hold(request: bytes) -> bool:
        if request.startswith(b"GET /v1/kv/") and b"keys%2F" in request:
            record.append(times := [time.monotonic()] * 2)
            if 0 <= (paused_s := times[0] - record[0][0] - 1) < pause_s:
                time.sleep(pause_s - paused_s)
                times[1] = time.monotonic()
        return False

    with Relay(url) as proxy:
        proxy.fail_after(hold)
        return run(proxy.address, directory, f"--rate={RATE} --time={SECONDS}s {options}"), record


@pytest.mark.alone
@pytest.mark.parametrize("processes", [1, 2])
def test_rate_continues_during_a_pause_and_the_percentiles_show_it(url: str, tmp_path: Path, processes: int) -> None:
    verdict, record = run_with_pause(url, tmp_path, 3, f"--processes={processes}")
    (step,) = verdict["steps"]
    (row,) = (row["measured"] for row in verdict["rows"])
    assert len(record) == step["requests"] == row["requests"] == RATE * SECONDS
    assert (verdict["exit_code"], step["failures"]) == (0, 0)
    arrivals = sorted(arrived - record[0][0] for arrived, _ in record)
    assert arrivals == pytest.approx([number / RATE for number in range(len(record))], abs=0.6)
    held_ms = sorted(1000 * (released - arrived) for arrived, released in record)
    for reported, share in ((step["p50_ms"], 0.5), (row["p95_ms"], 0.95), (step["p99_ms"], 0.99), (row["max_ms"], 1)):
        assert -20 < reported - held_ms[round(share * len(record)) - 1] < 600


def test_requests_without_a_response_are_counted_as_failures(url: str, tmp_path: Path) -> None:
    verdict, record = run_with_pause(url, tmp_path, 15, "")
    (step,) = verdict["steps"]
    assert step["requests"] == len(record) == RATE * SECONDS
    assert step["failures"] == sum(arrived - record[0][0] >= 1 for arrived, _ in record)
    assert step["max_ms"] > 11_000
    assert verdict["exit_code"] == 1


def test_capacity_is_the_highest_step_that_held(url: str, tmp_path: Path) -> None:
    verdict = run(url, tmp_path, "--profile=capacity --p99=1s --time=5s")
    assert [step["offered_rate"] for step in verdict["steps"]] == [100, 200]
    assert verdict["capacity"] == {"rate": 200, "p99_limit_ms": 1000, "limited_by": "time"}
    assert verdict["exit_code"] == 0


@pytest.mark.parametrize("options", ["", "--processes=2 --locustfile={}"])
def test_capacity_is_checked_once_after_the_last_measured_step(url: str, tmp_path: Path, options: str) -> None:
    (scenario := tmp_path / "reader.py").write_text(SCENARIO)
    log: list[bytes] = []
    with Relay(url) as proxy:
        proxy.fail_after(lambda request: bool(log.append(request)))
        options = f"--profile=capacity --p99=30s --time=7s {options.format(scenario)}"
        verdict = run(proxy.address, tmp_path, options, has_check=True)
    assert [finding["verdict"] for finding in verdict["findings"]] == ["held"]
    assert verdict["exit_code"] == 0
    rates = [step["offered_rate"] for step in verdict["steps"]]
    assert rates in ([100], [100, 200])
    assert verdict["capacity"]["rate"] == rates[-1]
    reads = [number for number, request in enumerate(log) if re.match(rb"GET /v1/kv/\S*keys(/|%2F)", request)]
    first_check = next(number for number, request in enumerate(log) if b"verify" in request)
    warm_up, searched, beside_check = 75, 1.5 * sum(rates), round(rates[-1] * 14 / 9)
    assert sum(number < first_check for number in reads) >= warm_up + searched
    assert len(reads) == pytest.approx(warm_up + searched + beside_check, abs=20)  # Users start with one request.


@pytest.mark.alone
def test_load_beside_the_check_resumes_after_a_backlog(url: str, tmp_path: Path) -> None:
    reads: list[float] = []
    pause_ends: list[float] = []

    def hold(request: bytes) -> bool:
        if b"verify" in request and not pause_ends:
            pause_ends.append(time.monotonic() + 1.5)
        if request.startswith(b"GET /v1/kv/") and b"keys%2F" in request:
            reads.append(time.monotonic())
            time.sleep(max(0, max(pause_ends, default=0) - time.monotonic()))
        return False

    with Relay(url) as proxy:
        proxy.fail_after(hold)
        run(proxy.address, tmp_path, "--profile=capacity --p99=200ms --time=45s", has_check=True)
    assert reads[-1] > pause_ends[0] + 0.5


@pytest.mark.alone
def test_rate_beyond_the_generator_is_inconclusive(url: str, tmp_path: Path) -> None:
    verdict = run(url, tmp_path, "--rate=100000 --time=1s")
    (problem,) = verdict["troubles"]
    assert problem.startswith("The load generator fell behind at 100,000 requests a second")
    assert "Verdict: Inconclusive" in (tmp_path / "report.html").read_text()


def test_capacity_step_opens_its_connections_before_it_is_measured(url: str, tmp_path: Path) -> None:
    log: list[bytes] = []
    with Relay(url) as proxy:
        proxy.fail_after(lambda request: bool(log.append(request)))
        verdict = run(proxy.address, tmp_path, "--profile=capacity --p99=1s --time=3s")
    (step,) = verdict["steps"]
    probes = [number for number, request in enumerate(log) if request.startswith(b"GET /livez")]
    assert probes[-5:] == list(range(probes[-1] - 4, probes[-1] + 1))
    assert sum(b"keys%2F" in request for request in log[probes[-1] :]) == 150 > step["requests"]
