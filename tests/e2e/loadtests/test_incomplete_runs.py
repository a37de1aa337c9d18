"""A load test that did not generate the planned load says so."""

import csv
import json
import signal
from pathlib import Path

import psutil
import pytest

from tests.e2e.loadtests.test_early_exit import has_recorded_requests
from tests.e2e.loadtests.test_report import lenient
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("count", "number", "time", "problems"),
    [
        (1, signal.SIGKILL, "10s", ["Lost workers: 1 of 2"]),
        (1, signal.SIGTERM, "10s", ["Lost workers: 1 of 2"]),
        (2, signal.SIGKILL, "10m", ["Lost workers: 2 of 2", "The load ended before"]),
    ],
)
def test_run_that_loses_workers_is_inconclusive(
    tmp_path: Path, count: int, number: int, time: str, problems: list[str]
) -> None:
    options = ("--profile=soak", f"--time={time}", "--users=4", "--processes=2", *lenient(tmp_path))
    cli = Cli([f"file:{tmp_path}/store.db"])
    with cli.started("loadtest", *options, "--", "--no-judge", "ReadMostlyUser") as process:
        wait_until(lambda: has_recorded_requests(tmp_path / "stats_stats_history.csv"), "the first requests")
        (master,) = psutil.Process(process.pid).children()
        for worker in master.children()[:count]:
            worker.send_signal(number)
        out, _ = process.communicate()
    found = json.loads(out)["troubles"]
    assert process.returncode == 1
    assert len(found) == len(problems)
    assert all(map(str.startswith, found, problems, strict=False)), found
    assert "Verdict: Inconclusive" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize("processes", ["1", "2"])
def test_low_spawn_rate_is_obeyed_and_does_not_prolong_the_run(tmp_path: Path, processes: str) -> None:
    options = ("--time=4s", "--users=400", f"--processes={processes}", *lenient(tmp_path))
    result = Cli([f"file:{tmp_path}/store.db"])("loadtest", *options, "--", "--no-judge", "-r1", "ReadMostlyUser")
    assert result.code == 0, result.out.decode() + result.err
    with (tmp_path / "stats_stats_history.csv").open() as history:
        assert 1 <= max(int(row["User Count"]) for row in csv.DictReader(history)) <= 5
    assert any("--spawn-rate was too low" in warning for warning in result.json()["warnings"])
