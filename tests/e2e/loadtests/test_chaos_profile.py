"""A short run of `make loadtest` with the chaos profile: real nodes, Locust with workers, and the report files."""

import csv
import sys
from pathlib import Path

import pytest

from kvstore.loadtest.request_names import is_sent_by
from kvstore.loadtest.verdict import LoadTestExitCode
from tests.e2e.loadtests.locust_process import run_load_test
from tests.support.ports import PortBlock

# On a busy machine, so many operations of the consistency check time out that it is undecided.
pytestmark = [pytest.mark.cluster, pytest.mark.alone]

LENIENT_THRESHOLDS = '[any]\nfailures_max = 0.5\n[requests."GET /v1/kv [strong]"]\nrequests_min = 1\n'
"""Thresholds without latency limits, so that a slow machine cannot make this test fail."""


def test_guarantees_hold_while_nodes_are_killed_and_the_report_lists_each_consistency_level(tmp_path: Path) -> None:
    ports = PortBlock()
    thresholds = tmp_path / "thresholds.toml"
    thresholds.write_text(LENIENT_THRESHOLDS)
    options = ("--profile", "chaos", "--time", "10s", "--users", "12", "--base-port", str(ports.base))
    try:
        result = run_load_test(
            [sys.executable, "-m", "loadtests", *options, "--report", str(tmp_path), "--thresholds", str(thresholds)],
            tmp_path,
        )
    finally:
        ports.release()

    assert "is killed (SIGKILL" in result.out
    assert "is back" in result.out
    assert [finding["verdict"] for finding in result.verdict["findings"]] == ["held"]
    assert result.code == LoadTestExitCode.PASSED
    assert str(tmp_path / "report.html") in result.out
    html = (tmp_path / "report.html").read_text()
    rows = {(row["Type"], row["Name"]) for row in csv.DictReader((tmp_path / "stats_stats.csv").open())}
    for level in ("strong", "weak", "eventual"):
        assert ("GET", f"/v1/kv [{level}]") in rows
        assert f"/v1/kv [{level}]" in html
    assert ("CHECK", "promises") in rows
    assert [row for row in rows if row[0] not in ("CHECK", "") and not is_sent_by(" ".join(row))] == []
