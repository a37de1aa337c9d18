"""Run Locust in a separate process, because its monkey-patching of the standard library must not affect the tests."""

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.cluster_harness import clean_environment
from tests.support.repository import ROOT

LOCUSTFILE = str(ROOT / "loadtests" / "locustfile.py")
RUN_TIMEOUT_S = 120.0


@dataclass(frozen=True)
class LoadTestResult:
    """The exit code, the output and the verdict of a finished load test."""

    code: int
    out: str
    verdict: dict[str, Any]


def locust_command(url: str, directory: Path, *arguments: str) -> list[str]:
    """Return the command that runs Locust headless against `url` and writes its verdict into the directory."""
    options = ["--headless", "--only-summary", "--nodes", url, "--verdict", str(directory / "verdict.json")]
    return [sys.executable, "-m", "locust", "-f", LOCUSTFILE, *options, "--stop-timeout", "8", *arguments]


def run_locust(url: str, directory: Path, *arguments: str) -> LoadTestResult:
    """Run Locust and wait for it to finish."""
    return run_load_test(locust_command(url, directory, *arguments), directory)


def run_load_test(command: list[str], directory: Path) -> LoadTestResult:
    """Run a command that writes verdict.json into the directory, and wait for it to finish."""
    process = subprocess.run(
        command,
        cwd=ROOT,
        env=clean_environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    out = process.stdout + process.stderr
    print(out)
    verdict = directory / "verdict.json"
    return LoadTestResult(process.returncode, out, json.loads(verdict.read_text()) if verdict.exists() else {})
