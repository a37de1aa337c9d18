"""The load test detects a node that loses writes, which shows that its correctness check can fail."""

from pathlib import Path

import pytest

from kvstore.loadtest.verdict import LoadTestExitCode
from tests.e2e.loadtests.locust_process import run_locust
from tests.e2e.verify.faulty_node import FaultyNode
from tests.support.cluster_harness import ClusterHarness

pytestmark = pytest.mark.cluster


def test_violation_decides_the_exit_code_and_a_missed_threshold_is_also_reported(tmp_path: Path) -> None:
    thresholds = tmp_path / "thresholds.toml"
    thresholds.write_text("[any]\np95_ms = 0.000001")
    users = ("-u", "4", "-r", "4", "-t", "5s", "--thresholds", str(thresholds), "HotKeyUser")
    with (
        ClusterHarness(tmp_path / "node", 1, replicas=1) as node,
        FaultyNode(node.url("n1"), "lost-write") as faulty,
    ):
        result = run_locust(faulty.url, tmp_path, *users)

    assert result.code == LoadTestExitCode.VIOLATED
    assert [finding["verdict"] for finding in result.verdict["findings"]] == ["violated"]
    assert "failed: p95_ms" in result.out


@pytest.mark.extended
def test_violation_after_a_capacity_search_decides_the_exit_code(tmp_path: Path) -> None:
    search = ("--threshold-profile", "capacity", "--p99-ms", "1000", "-t", "15s", "HotKeyUser")
    with (
        ClusterHarness(tmp_path / "node", 1, replicas=1) as node,
        FaultyNode(node.url("n1"), "lost-write") as faulty,
    ):
        result = run_locust(faulty.url, tmp_path, *search)

    assert result.code == LoadTestExitCode.VIOLATED
    assert result.verdict["steps"]
