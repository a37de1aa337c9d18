"""Tests of the Prometheus exposition of a node's metrics."""

import pytest

from kvstore.server.metrics import LATENCY_BOUNDS_S, Metrics


def test_latencies_fall_into_cumulative_buckets() -> None:
    metrics = Metrics()
    for seconds in (0.0, LATENCY_BOUNDS_S[0], 0.003, 100.0):
        metrics.count_request("GET", "weak", 200, "get", 0, seconds)
    lines = metrics.exposition().decode().splitlines()
    for bound, count in (("0.0005", 2), ("0.0025", 2), ("0.005", 3), ("60.0", 3), ("+Inf", 4)):
        line = f'kvstore_request_seconds_bucket{{le="{bound}",level="weak",method="GET"}} {count}.0'
        assert line in lines, line
        assert f'kvstore_operation_seconds_bucket{{le="{bound}",level="weak",operation="get"}} {count}.0' in lines


def test_unknown_http_methods_share_one_series() -> None:
    metrics = Metrics()
    for method in ("BREW", "STEEP", "BREW"):
        metrics.count_request(method, "", 405, "invalid", 0, 0.0)
    assert b'kvstore_requests_total{level="",method="other",status="405"} 3.0' in metrics.exposition()


def test_registered_callbacks_are_read_at_each_scrape() -> None:
    metrics = Metrics()
    depth = {("n2",): 1.0}
    metrics.gauge("kvstore_link_queue", "Frames that wait", lambda: depth, labels=("peer",))
    metrics.counter("kvstore_commits", "Transactions", lambda: 7)
    assert b'kvstore_link_queue{peer="n2"} 1.0' in metrics.exposition()
    depth[("n3",)] = 2.0
    text = metrics.exposition()
    assert b'kvstore_link_queue{peer="n3"} 2.0' in text
    assert b"kvstore_commits_total 7.0" in text
    with pytest.raises(ValueError, match="registered already"):
        metrics.gauge("kvstore_commits", "again", lambda: 0)
