"""Tests that replicas converge without client reads after a fault. convergence.py describes the scenarios."""

from pathlib import Path

import pytest

from tests.e2e.cluster.convergence import network_partition, node_outage
from tests.support.cluster_harness import ClusterHarness
from tests.support.faulty_links import ProxiedCluster

KEYS = 3_000
CHANGES = 1_000
LIMIT_S = 120.0
"""A timeout that only catches a hang. `make convergence` measures how fast replicas converge."""


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_replicas_converge_without_reads_after_a_node_outage(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        result = node_outage(cluster, KEYS, CHANGES, seed=1, limit_s=LIMIT_S, report=print)
    assert result.keys == KEYS + CHANGES // 4
    assert 0 < result.live < result.keys, "there must be both values and tombstones"


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_replicas_converge_without_reads_after_a_network_partition(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster:
        result = network_partition(cluster, KEYS, CHANGES, seed=2, limit_s=LIMIT_S, report=print)
    assert result.keys == KEYS
    assert 0 < result.live < KEYS
