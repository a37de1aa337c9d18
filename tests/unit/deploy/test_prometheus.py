"""Static checks of the Prometheus configuration."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.support.deployment_files import DEPLOY, dashboard_queries, load_yaml

TARGETS = ["n1:7001", "n2:7001", "n3:7001"]


def test_prometheus_scrapes_every_node() -> None:
    job = load_yaml("deploy/prometheus/prometheus.yml")["scrape_configs"][0]

    assert job["static_configs"] == [{"targets": TARGETS}]
    assert all("kvstore_" in query.expression or 'job="kvstore"' in query.expression for query in dashboard_queries())
    assert job["job_name"] == "kvstore"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_promtool_accepts_the_configuration() -> None:
    result = subprocess.run(
        ["promtool", "check", "config", str(DEPLOY / "prometheus/prometheus.yml")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
