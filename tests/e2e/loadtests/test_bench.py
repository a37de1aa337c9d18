"""Short runs of benchmarks on real nodes, to check that the nodes accept every kind of request that they send."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from loadtests.bench.cases import CASES
from tests.e2e.loadtests.locust_process import ROOT
from tests.support.cluster_harness import clean_environment

GROUPS = ("levels", "locks")


@pytest.mark.cluster
@pytest.mark.alone
def test_each_case_is_measured_and_nothing_fails(tmp_path: Path) -> None:
    file = tmp_path / "figures.json"
    options = ("--quick", "--seconds", "0.5", "--beside", "none", "--json", str(file))
    process = subprocess.run(
        [sys.executable, "-m", "loadtests", "cases", *GROUPS, *options],
        cwd=ROOT, env=clean_environment(), capture_output=True, text=True, timeout=150, check=False,
    )  # fmt: skip

    assert process.returncode == 0, process.stderr
    results = json.loads(file.read_text())
    assert list(results) == [case.name for case in CASES if case.group in GROUPS]
    for name, by_side in results.items():
        assert name in process.stdout
        assert by_side["kvstore"]["per_s"] > 0, name
        assert by_side["kvstore"]["failed"] == 0, name


@pytest.mark.cluster
@pytest.mark.alone
@pytest.mark.extended
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("sick hung-disk --seconds 1", "0 of 40"),
        ("floods puts --times 0.2 --seconds 1", "kept"),
        ("mirrors idle --mirrors 5 --seconds 1", "%"),
        ("mirrors maintenance --large-mirrors 3 --keys 50 --processes 2", "Join"),
    ],
)
def test_benchmark_with_tokens_runs(arguments: str, expected: str) -> None:
    process = subprocess.run(
        [sys.executable, "-m", "loadtests", *arguments.split()],
        cwd=ROOT, env=clean_environment(), capture_output=True, text=True, timeout=150, check=False,
    )  # fmt: skip

    assert process.returncode == 0, process.stderr
    assert expected in process.stdout
