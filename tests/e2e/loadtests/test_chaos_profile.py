"""`make loadtest` in short: real nodes, real Locust with workers, and the files that people read."""

from __future__ import annotations

import csv
import sys
from pathlib import Path

import pytest

from loadtests.request_names import is_sent_by
from loadtests.verdict import LoadTestExitCode
from tests.e2e.loadtests.locust_process import ended
from tests.support.ports import PortBlock

pytestmark = pytest.mark.cluster

ROOMY = '[any]\nfailures_max = 0.5\n[requests."GET /v1/kv [strong]"]\nrequests_min = 1\n'
"""Other tests share the machine, and time never decides a test."""


def test_nodes_are_killed_promises_hold_and_the_report_is_by_level(tmp_path: Path) -> None:
    ports = PortBlock()
    thresholds = tmp_path / "thresholds.toml"
    thresholds.write_text(ROOMY)
    options = ("--profile", "chaos", "--time", "10s", "--users", "12", "--base-port", str(ports.base))
    try:
        done = ended(
            [sys.executable, "-m", "loadtests", *options, "--report", str(tmp_path), "--thresholds", str(thresholds)],
            tmp_path,
        )
    finally:
        ports.release()

    assert "is killed (SIGKILL" in done.out
    assert "is back" in done.out
    assert [finding["verdict"] for finding in done.verdict["findings"]] == ["held"]
    assert done.code == LoadTestExitCode.PASSED
    assert str(tmp_path / "report.html") in done.out
    html = (tmp_path / "report.html").read_text()
    rows = {(row["Type"], row["Name"]) for row in csv.DictReader((tmp_path / "stats_stats.csv").open())}
    for level in ("strong", "weak", "eventual"):
        assert ("GET", f"/v1/kv [{level}]") in rows
        assert f"/v1/kv [{level}]" in html
    assert ("CHECK", "promises") in rows
    assert [row for row in rows if row[0] not in ("CHECK", "") and not is_sent_by(" ".join(row))] == []
