"""Load on nodes that lie: a load test that can't fail proves nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.verdict import LoadTestExitCode
from tests.e2e.loadtests.locust_process import run_locust
from tests.e2e.verify.faulty_node import WrongNode
from tests.support.cluster_harness import ClusterHarness

pytestmark = pytest.mark.cluster


def test_a_lie_outweighs_a_broken_threshold_and_both_are_told(tmp_path: Path) -> None:
    thresholds = tmp_path / "thresholds.toml"
    thresholds.write_text("[any]\np95_ms = 0.000001")
    users = ("-u", "4", "-r", "4", "-t", "5s", "--thresholds", str(thresholds), "HotKeyUser")
    with (
        ClusterHarness(tmp_path / "honest", 1, replicas=1) as node,
        WrongNode(node.url("n1"), "lost-write") as wrong,
    ):
        ended = run_locust(wrong.url, tmp_path, *users)

    assert ended.code == LoadTestExitCode.VIOLATED
    assert [finding["verdict"] for finding in ended.verdict["findings"]] == ["violated"]
    assert "failed: p95_ms" in ended.out
