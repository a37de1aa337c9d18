"""A load test that is interrupted or cannot start reports the reason and leaves no process behind."""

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

from kvstore.loadtest.verdict import LoadTestExitCode, read_verdict
from tests.e2e.loadtests.locust_process import ROOT, RUN_TIMEOUT_S, locust_command, run_locust
from tests.support.cluster_harness import clean_environment, is_running, wait_until
from tests.support.ports import PortBlock

UNUSED_URL = "http://127.0.0.1:9"
"""The address for runs that fail before they send a request. No node listens there."""


@contextmanager
def started(command: list[str]) -> Iterator[subprocess.Popen[str]]:
    """Run the command in a new process group, and kill the group when the block ends."""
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


def locust_pids(text: str) -> list[int]:
    """Return the pids of the Locust processes that have the text in their command line."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        arguments = process.info["cmdline"] or []
        if "locust" in arguments and text in " ".join(arguments) and is_running(process.pid):
            found.append(process.pid)
    return found


def has_recorded_requests(history: Path) -> bool:
    """Return whether the Locust master has recorded any request from its workers."""
    if not history.exists():
        return False
    with history.open() as rows:
        return any(row["Total Request Count"] not in ("0", None) for row in csv.DictReader(rows))


@pytest.mark.cluster
def test_interrupted_run_writes_its_report_and_leaves_no_process(tmp_path: Path) -> None:
    ports = PortBlock()
    options = ["--profile", "soak", "--time", "10m", "--users", "4", "--base-port", str(ports.base)]
    try:
        with started([sys.executable, "-m", "loadtests", *options, "--report", str(tmp_path)]) as process:
            wait_until(
                lambda: has_recorded_requests(tmp_path / "stats_stats_history.csv"), "requests in Locust's report"
            )
            process.terminate()  # the load test treats SIGTERM like Ctrl-C
            out, _ = process.communicate(timeout=RUN_TIMEOUT_S)

            assert locust_pids(str(tmp_path)) == []
    finally:
        for pid in locust_pids(str(tmp_path)):  # Locust runs in its own process group
            os.kill(pid, signal.SIGKILL)
        ports.release()

    print(out)
    verdict = read_verdict(tmp_path / "verdict.json")
    assert process.returncode == LoadTestExitCode.FAILED
    assert verdict.problems == ["The load test was interrupted before its scheduled end."]
    assert [finding.verdict for finding in verdict.findings] == ["held"]
    assert (tmp_path / "report.html").exists()
    assert str(tmp_path / "report.html") in out


def test_workers_exit_when_the_master_cannot_bind_its_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        distributed = ["--processes", "2", "--master-bind-host", "127.0.0.1", "--master-bind-port", port]
        with started(locust_command(UNUSED_URL, tmp_path, *distributed, "--master-port", port)) as process:
            out, _ = process.communicate(timeout=RUN_TIMEOUT_S)  # returns once all workers have closed the pipe

    assert process.returncode
    assert "Address already in use" in out


@pytest.mark.parametrize(
    ("text", "option", "message"),
    [
        ("[any", [], "Invalid thresholds file"),
        ('[requests."GET /v1/kv [srtong]"]', [], 'Did you mean "GET /v1/kv [strong]"?'),
        ("", ["--threshold-profile", "choas"], 'Unknown profile "choas"'),
    ],
)
def test_invalid_thresholds_are_rejected_with_a_one_line_error(
    tmp_path: Path, text: str, option: list[str], message: str
) -> None:
    thresholds = tmp_path / "thresholds.toml"
    thresholds.write_text(text)

    result = run_locust(UNUSED_URL, tmp_path, "--thresholds", str(thresholds), *option)

    assert result.code == 1
    assert result.verdict == {}
    assert message in next(line for line in result.out.splitlines() if line.startswith("--thresholds: "))
    assert "Traceback" not in result.out
