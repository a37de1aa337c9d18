"""How a load test ends before its time: by a signal, or before it has begun. Nobody is left over."""

from __future__ import annotations

import csv
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from loadtests.verdict import LoadTestExitCode, read_verdict
from tests.e2e.loadtests.locust_process import ENDS_S_MAX, ROOT, locust_command, run_locust
from tests.support.cluster_harness import clean_environment, is_running, wait_until
from tests.support.ports import PortBlock

NOBODY = "http://127.0.0.1:9"
"""No node is needed where no test begins."""


@contextmanager
def begun(command: list[str]) -> Iterator[subprocess.Popen[str]]:
    """The command in a process group of its own, which is gone afterwards."""
    with subprocess.Popen(
        command,
        cwd=ROOT,
        env=clean_environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        process_group=0,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def locusts(text: str) -> list[int]:
    """The Locust processes that run with this text in their command line."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        words = process.info["cmdline"] or []
        if "locust" in words and text in " ".join(words) and is_running(process.pid):
            found.append(process.pid)
    return found


def has_counted(history: Path) -> bool:
    """Whether the master has heard of requests from its workers."""
    if not history.exists():
        return False
    with history.open() as rows:
        return any(row["Total Request Count"] not in ("0", None) for row in csv.DictReader(rows))


@pytest.mark.cluster
def test_an_interrupted_run_still_reports_and_leaves_nobody(tmp_path: Path) -> None:
    ports = PortBlock()
    options = ["--profile", "soak", "--time", "10m", "--users", "4", "--base-port", str(ports.base)]
    try:
        with begun([sys.executable, "-m", "loadtests", *options, "--report", str(tmp_path)]) as process:
            wait_until(lambda: has_counted(tmp_path / "stats_stats_history.csv"), "requests in Locust's report")
            process.terminate()  # which it takes as Ctrl-C
            out, _ = process.communicate(timeout=ENDS_S_MAX)

            assert locusts(str(tmp_path)) == []
    finally:
        for pid in locusts(str(tmp_path)):  # they have a group of their own
            os.kill(pid, signal.SIGKILL)
        ports.release()

    print(out)
    verdict = read_verdict(tmp_path / "verdict.json")
    assert process.returncode == LoadTestExitCode.FAILED
    assert verdict.problems == ["The load test was interrupted before its scheduled end."]
    assert [finding.verdict for finding in verdict.findings] == ["held"]
    assert (tmp_path / "report.html").exists()
    assert str(tmp_path / "report.html") in out


def test_workers_end_with_a_master_that_cannot_have_its_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        distributed = ["--processes", "2", "--master-bind-host", "127.0.0.1", "--master-bind-port", port]
        with begun(locust_command(NOBODY, tmp_path, *distributed, "--master-port", port)) as process:
            out, _ = process.communicate(timeout=ENDS_S_MAX)  # until the last of them has closed it

    assert process.returncode
    assert "Address already in use" in out


@pytest.mark.parametrize(
    ("text", "option", "said"),
    [
        ("[any", [], "Invalid thresholds file"),
        ('[requests."GET /v1/kv [srtong]"]', [], 'Did you mean "GET /v1/kv [strong]"?'),
        ("", ["--threshold-profile", "choas"], 'Unknown profile "choas"'),
    ],
)
def test_thresholds_that_mean_nothing_are_refused_in_a_line(
    tmp_path: Path, text: str, option: list[str], said: str
) -> None:
    thresholds = tmp_path / "thresholds.toml"
    thresholds.write_text(text)

    ended = run_locust(NOBODY, tmp_path, "--thresholds", str(thresholds), *option)

    assert ended.code == 1
    assert ended.verdict == {}
    assert said in next(line for line in ended.out.splitlines() if line.startswith("--thresholds: "))
    assert "Traceback" not in ended.out
