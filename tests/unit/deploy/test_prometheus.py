"""Static checks of the Prometheus configuration."""

import subprocess

from tests.support.deployment_files import DEPLOY, dashboard_queries, load_yaml
from tests.support.requirements import require_program

TARGETS = ["n1:7001", "n2:7001", "n3:7001"]


def test_prometheus_scrapes_every_node() -> None:
    job = load_yaml("deploy/prometheus/prometheus.yml")["scrape_configs"][0]

    assert job["static_configs"] == [{"targets": TARGETS}]
    assert all("kvstore_" in query.expression or 'job="kvstore"' in query.expression for query in dashboard_queries())
    assert job["job_name"] == "kvstore"


def test_promtool_accepts_the_configuration() -> None:
    require_program("promtool")
    result = subprocess.run(
        ["promtool", "check", "config", str(DEPLOY / "prometheus/prometheus.yml")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
