"""Prometheus' and Grafana's files: they name one another's parts rightly, and every query has something to read."""

from __future__ import annotations

import shutil
import subprocess
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness
from tests.support.deployment_files import DEPLOY, alert_queries, dashboard, dashboard_queries, load_yaml
from tests.support.http_client import Client
from tests.support.retrying import until_it_passes
from tests.support.tls_cluster import tls_flags

FROM_PROMETHEUS = {"instance", "job"}
"""Labels that Prometheus itself adds."""
TARGETS = ["n1:7001", "n2:7001", "n3:7001"]


def assert_exports_all(client: Client) -> None:
    exported: dict[str, set[str]] = defaultdict(set, up=set())
    for family in text_string_to_metric_families(client.call("GET", "/metrics").body.decode()):
        for sample in family.samples:
            exported[sample.name] |= sample.labels.keys()
    for query in dashboard_queries() + alert_queries():
        assert query.metrics, query
        assert query.metrics <= exported.keys(), query
        assert all(query.labels <= exported[metric] | FROM_PROMETHEUS for metric in query.metrics - {"up"}), query


@pytest.mark.cluster
def test_a_real_node_exports_every_metric_and_label_of_panels_and_alerts(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    flags = {name: tls_flags(authority.node(name), authority.cert) for name in ("n1", "n2", "n3")}
    with (
        ClusterHarness(tmp_path, flags=["--allow-plaintext"], node_flags=flags) as cluster,
        closing(Client(cluster.http_address("n1"))) as client,
    ):
        client.put("k", b"v")
        client.call("POST", "/v1/locks/l", b'{"owner": "o", "ttl": "10s"}', {"Content-Type": "application/json"})
        until_it_passes(lambda: assert_exports_all(client))  # some come with the first heartbeats


def test_every_panel_asks_something_of_the_chosen_source_and_says_what_it_shows() -> None:
    source, *variables = dashboard()["templating"]["list"]
    panels = [panel for panel in dashboard()["panels"] if panel["type"] != "row"]
    targets = [target for panel in panels for target in panel["targets"]]

    assert (source["name"], source["type"], source["query"]) == ("datasource", "datasource", "prometheus")
    assert {one["datasource"]["uid"] for one in (*variables, *panels, *targets)} == {"${datasource}"}
    assert all(panel["description"] and panel["targets"] for panel in panels)


def test_panels_have_ids_of_their_own_and_cover_one_another_nowhere() -> None:
    panels = dashboard()["panels"]
    covered = [
        (place["x"] + right, place["y"] + down)
        for place in (panel["gridPos"] for panel in panels)
        for right in range(place["w"])
        for down in range(place["h"])
    ]

    assert len({panel["id"] for panel in panels}) == len(panels)
    assert len(set(covered)) == len(covered)
    assert max(x for x, _ in covered) < 24


def test_grafana_finds_prometheus_and_the_dashboard_where_compose_puts_them() -> None:
    services = load_yaml("docker-compose.yml")["services"]
    source = load_yaml("deploy/grafana/provisioning/datasources/prometheus.yml")["datasources"][0]
    folder = load_yaml("deploy/grafana/provisioning/dashboards/kvstore.yml")["providers"][0]["options"]["path"]
    mounted = dict(volume.split(":")[:2] for volume in services["grafana"]["volumes"])

    assert source["url"] == "http://prometheus:9090"
    assert mounted["./deploy/grafana/provisioning"] == "/etc/grafana/provisioning"
    assert mounted["./deploy/grafana/dashboards"] == folder
    home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert (DEPLOY / "grafana/dashboards" / Path(home).name).exists()
    assert Path(home).parent == Path(folder)


def test_prometheus_asks_every_node() -> None:
    job = load_yaml("deploy/prometheus/prometheus.yml")["scrape_configs"][0]

    assert job["static_configs"] == [{"targets": TARGETS}]
    assert all("kvstore_" in query.expression or 'job="kvstore"' in query.expression for query in dashboard_queries())
    assert job["job_name"] == "kvstore"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_prometheus_itself_takes_its_file() -> None:
    checked = subprocess.run(
        ["promtool", "check", "config", str(DEPLOY / "prometheus/prometheus.yml")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert checked.returncode == 0, checked.stderr
