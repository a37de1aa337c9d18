"""Very short runs of the client and CLI benchmarks on real nodes: each prints a complete table."""

import subprocess
import sys

import pytest

from tests.e2e.loadtests.locust_process import ROOT
from tests.support.cluster_harness import clean_environment

pytestmark = pytest.mark.cluster


def run(command: str, **variables: str) -> tuple[str, list[list[str]]]:
    """Return the caption and the table's rows without the headings."""
    process = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=ROOT, env=clean_environment(**variables), capture_output=True, text=True, timeout=150, check=False,
    )  # fmt: skip
    assert process.returncode == 0, process.stderr
    caption, _, _, _, *lines = process.stdout.strip().splitlines()
    return caption, [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def test_without_etcd_all_calls_are_measured_on_kvstore_alone() -> None:
    caption, rows = run("loadtests calls --rounds 1 --seconds 0.01 --keys 200", PATH="")
    assert "etcd is not installed" in caption
    assert [callers for _, callers, _ in rows] == ["1", "64"] * 7
    assert all(float(rate.replace(",", "")) > 0 for _, _, rate in rows)


def test_processor_time_is_measured_for_both_clients() -> None:
    _, rows = run("loadtests cpu --rounds 1 --gets 20")
    assert [name for name, _, _ in rows] == ["bare aiohttp request", "`await client.get(key)`", "`client.get(key)`"]
    assert all(float(ratio) > 0 for _, _, ratio in rows)


def test_contended_calls_are_measured_for_three_numbers_of_callers() -> None:
    _, rows = run("loadtests contention --seconds 0.01")
    assert [len(row) for row in rows] == [4, 4, 4]
    assert all(float(rate.replace(",", "")) > 0 for _, *rates in rows for rate in rates)


def test_processor_time_of_the_nodes_is_measured_for_both_setups() -> None:
    _, rows = run("loadtests throughput --groups 2 --keys 100 --rounds 1 --seconds 0.5")
    assert [call for call, _, _, _ in rows] == ["Put", "Get"]
    assert all(large.endswith(" µs") and separate.endswith(" µs") for _, large, separate, _ in rows)
