"""Compares the rate and the latencies of a load test with the record of a proxy, also while the store is paused."""

from __future__ import annotations

import json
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


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1) as node:
        yield node.url("n1")


def run(address: str, directory: Path, options: str) -> dict[str, Any]:
    (directory / "limits.toml").write_text("[any]\nfailures_max = 0")
    paths = f"--report={directory}", f"--thresholds={directory / 'limits.toml'}"
    result = Cli([address])("loadtest", *paths, *f"--workload=c --keys=20 -o json {options} -- --no-judge".split())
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
