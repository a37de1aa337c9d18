"""The report's counts, rates and percentiles agree with the record of a proxy, and a slow generator gets a warning."""

import asyncio
import csv
import json
import re
import signal
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from tests.e2e.verify.faulty_node import FaultyNode
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until

pytestmark = pytest.mark.alone  # On a busy machine, the requests of a load test time out.
DELAYS_S = (0.1,) * 4 + (0.6,)
"""The median and the 95th percentile each lie well inside one of these two groups."""


class Request(NamedTuple):
    method: str
    began_s: float
    took_ms: float


class RecordingProxy(FaultyNode):
    def __init__(self, target: str) -> None:
        super().__init__(target, "none")
        self.requests: list[Request] = []
        self._arrivals = 0

    async def _serve(self, request):
        if "User" not in request.raw_path:  # The check and the clean-up have other keys.
            return await super()._serve(request)
        began_s = time.monotonic()
        self._arrivals += 1
        await asyncio.sleep(DELAYS_S[self._arrivals % len(DELAYS_S)])
        response = await super()._serve(request)
        self.requests.append(Request(request.method, began_s, 1000 * (time.monotonic() - began_s)))
        return response


def lenient(directory: Path) -> tuple[str, ...]:
    (directory / "lenient.toml").write_text("[any]\nfailures_max = 0")
    return f"--thresholds={directory / 'lenient.toml'}", f"--report={directory}", "-o", "json"


@pytest.mark.parametrize("processes", ["1", "2"])
def test_report_agrees_with_a_proxy(tmp_path: Path, processes: str) -> None:
    options = ("--profile=soak", "--time=12s", "--users=20", f"--processes={processes}", *lenient(tmp_path))
    with ClusterHarness(tmp_path / "node", 1, replicas=1) as node, RecordingProxy(node.url("n1")) as proxy:
        result = Cli([proxy.url])("loadtest", *options, "--", "ReadMostlyUser", "WriteHeavyUser")
    assert result.code == 0, result.out.decode() + result.err
    *rows, total = csv.DictReader((tmp_path / "stats_stats.csv").open())
    html = (tmp_path / "locust.html").read_text()
    in_html = json.JSONDecoder().raw_decode(re.split(r"window\.templateArgs = ", html)[1])[0]["requests_statistics"][-1]
    reported = Counter()
    for row in rows:
        reported[row["Type"]] += int(row["Request Count"])

    recorded = proxy.requests
    assert reported == Counter(request.method for request in recorded) + Counter(CHECK=1)
    in_verdict = sum(row["measured"]["requests"] for row in result.json()["rows"])
    assert int(total["Request Count"]) == in_html["num_requests"] == in_verdict == len(recorded)
    span_s = max(each.began_s + each.took_ms / 1000 for each in recorded) - min(each.began_s for each in recorded)
    for rate in (float(total["Requests/s"]), in_html["total_rps"], in_verdict / result.json()["seconds"]):
        assert rate == pytest.approx(len(recorded) / span_s, rel=0.1)
    times_ms = sorted(request.took_ms for request in recorded)
    fast_ms, slow_ms = times_ms[len(times_ms) // 2], times_ms[len(times_ms) * 95 // 100]
    assert 0.95 * fast_ms <= float(total["50%"]) < 0.95 * slow_ms <= float(total["95%"]) < 2 * slow_ms


@pytest.mark.parametrize("processes", ["1", "2"])
def test_starved_generator_gets_a_warning(tmp_path: Path, processes: str) -> None:
    options = ("--profile=soak", "--time=8s", f"--processes={processes}", *lenient(tmp_path), "--", "--no-judge")
    history = tmp_path / "stats_stats_history.csv"
    with Cli([f"file:{tmp_path}/store.db"]).started("loadtest", *options, "ReadMostlyUser") as process:
        wait_until(lambda: history.exists() and history.stat().st_size, "Locust")
        (locust,) = psutil.Process(process.pid).children()
        generator = (locust.children() or [locust])[0]
        while process.poll() is None and generator.is_running() and not (tmp_path / "verdict.json").exists():
            for number, seconds in ((signal.SIGSTOP, 0.3), (signal.SIGCONT, 0.1)):  # This is the fault, not a wait.
                generator.send_signal(number)
                time.sleep(seconds)
        out, _ = process.communicate()
    assert "load generator was the bottleneck" in json.loads(out)["warnings"][0]
