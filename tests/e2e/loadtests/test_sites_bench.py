"""A very short run of the benchmarks across sites prints complete tables."""

import subprocess
import sys

import pytest

from loadtests.bench.client import etcd_unavailable_reason
from tests.e2e.loadtests.locust_process import ROOT
from tests.support.cluster_harness import clean_environment

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

STORES = ["kvstore"] if etcd_unavailable_reason() else ["kvstore", "etcd"]


def run(arguments: str) -> dict[str, dict[str, str]]:
    """Return the cells of the printed table by row title and column heading."""
    process = subprocess.run(
        [sys.executable, "-m", "loadtests", "sites", "--rtt-ms", "10", *arguments.split()],
        cwd=ROOT, env=clean_environment(), capture_output=True, text=True, timeout=150, check=False,
    )  # fmt: skip
    assert process.returncode == 0, process.stderr
    lines = [line[1:-1] for line in process.stdout.splitlines() if line.startswith("|")]
    (_, *headings), _, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
    return {title: dict(zip(headings, cells, strict=True)) for title, *cells in rows}


def test_a_strong_put_takes_at_least_one_round_trip_with_every_client() -> None:
    table = run("round-trips --keys 1")
    assert len(table) == 11
    assert list(table["put again"]) == ["kvstore, local node", "kvstore, all nodes", *STORES[1:]]
    assert all(float(round_trips) >= 1 for round_trips in table["put again"].values())


def test_an_increment_takes_time_to_reach_another_site() -> None:
    table = run("counters --keys 1")
    assert float(table["until a weak read at another site sees it"]["mean, round trips"]) >= 0.5


def test_bounded_reads_are_measured_with_and_without_writes() -> None:
    table = run("bounded --seconds 0.5")
    assert list(table) == ["0", "3", "15"]
    assert {(row["reads"], row["failed reads"], row["failed puts"]) for row in table.values()} == {("45", "0", "0")}


def test_failover_is_measured_for_both_faults() -> None:
    table = run("failover --seconds 0.2")
    assert list(table) == [f"a member {fault}: {store}" for fault in ("dies", "hangs") for store in STORES]
    assert {row["calls"] for row in table.values()} == {"10"}


def test_no_call_fails_at_the_site_that_is_cut_off() -> None:
    table = run("cut-off --seconds 1")
    assert [(row["calls"], row["failed"]) for row in table.values()] == [("5", "0")] * 4
