"""Tests that a real node exports the metrics that the Grafana dashboard and the Prometheus alerts query."""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.deployment_files import alert_queries, dashboard_queries
from tests.support.http_client import Client
from tests.support.tls_cluster import tls_flags

PROMETHEUS_LABELS = {"instance", "job"}
"""Labels that Prometheus itself adds."""


def missing_series(client: Client) -> set[str]:
    """Return the metrics and labels that a query uses and the node does not export."""
    exported: dict[str, set[str]] = defaultdict(set, up=set())
    for family in text_string_to_metric_families(client.call("GET", "/metrics").body.decode()):
        for sample in family.samples:
            exported[sample.name] |= sample.labels.keys()
    missing = set()
    for query in dashboard_queries() + alert_queries():
        assert query.metrics, query
        missing |= query.metrics - exported.keys()
        for metric in query.metrics & exported.keys() - {"up"}:
            missing |= {f"{metric}{{{label}}}" for label in query.labels - exported[metric] - PROMETHEUS_LABELS}
    return missing


def test_node_exports_every_metric_and_label_that_panels_and_alerts_use(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    flags = {name: tls_flags(ca.node(name), ca.cert) for name in ("n1", "n2", "n3")}
    with (
        ClusterHarness(tmp_path, flags=["--allow-plaintext"], node_flags=flags) as cluster,
        closing(Client(cluster.http_address("n1"))) as client,
    ):
        client.put("k", b"v")
        client.call("POST", "/v1/locks/l", b'{"owner": "o", "ttl": "10s"}', {"Content-Type": "application/json"})
        try:
            wait_until(lambda: not missing_series(client), "the metrics that need a heartbeat")
        finally:
            print("missing:", missing_series(client))
