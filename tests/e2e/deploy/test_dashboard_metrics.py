"""Tests that a real node exports the metrics that the Grafana dashboard and the Prometheus alerts query.

The metrics reference must list exactly the node's metrics.
"""

import re
from collections import defaultdict
from contextlib import closing
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.deployment_files import alert_queries, dashboard_queries
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.tls_cluster import tls_flags
from tests.support.tokens import ROOT_TOKEN, call_with_token

AS_ROOT = {"Authorization": f"Bearer {ROOT_TOKEN}"}
PROMETHEUS_LABELS = {"instance", "job"}
"""Labels that Prometheus itself adds."""


def missing_series(client: Client) -> set[str]:
    """Return the metrics and labels that a query uses and the node does not export."""
    exported: dict[str, set[str]] = defaultdict(set, up=set())
    for family in text_string_to_metric_families(client.call("GET", "/metrics", headers=AS_ROOT).body.decode()):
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
    (tmp_path / "root").write_text(ROOT_TOKEN)
    common = ["--allow-plaintext", "--root-token-file", str(tmp_path / "root")]
    with (
        ClusterHarness(tmp_path, flags=common, node_flags=flags) as cluster,
        closing(Client(cluster.http_address("n1"))) as client,
    ):
        client.call("PUT", "/v1/kv/k", b"v", AS_ROOT)
        call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/locks/l", owner="o", ttl="10s")
        call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name="app", expires="90d")
        call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens/app", grace="1d")
        call_with_token(cluster, "n1", ROOT_TOKEN, "PUT", "/v1/policies?prefix=app/", keys_max=10, bytes_max=1_000)
        try:
            wait_until(lambda: not missing_series(client), "the metrics that need a heartbeat")
        finally:
            print("missing:", missing_series(client))

        exposition = client.call("GET", "/metrics", headers=AS_ROOT).body.decode()
        reference = (ROOT / "docs/reference/metrics.md").read_text("utf-8")
        listed = re.findall(r"^\| `(kvstore_\w+)` \| (\w+) ", reference, re.MULTILINE)
        assert sorted(listed) == sorted(re.findall(r"^# TYPE (kvstore_\w+) (\w+)", exposition, re.MULTILINE))
