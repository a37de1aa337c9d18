"""Tests that a node's memory follows its live data."""

import platform
from pathlib import Path

import psutil
import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, wait_until

VALUE_BYTES = 50_000
"""Values of this size are on the heap, but not in the change log."""
KEYS = 1_500


@pytest.mark.cluster
@pytest.mark.extended
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's heaps are trimmed")
def test_memory_of_deleted_values_returns_to_the_system(tmp_path: Path) -> None:
    with (
        ClusterHarness(tmp_path, nodes=1, replicas=1) as cluster,
        kvstore.connect(cluster.endpoints, timeout=60) as client,
    ):
        node = psutil.Process(cluster.pid("n1"))
        for number in range(KEYS):
            client.put(f"{'deleted' if number % 20 else 'kept'}/{number}", bytes(VALUE_BYTES))
        loaded = node.memory_info().rss
        client.delete_prefix("deleted/")
        wait_until(lambda: node.memory_info().rss < loaded - KEYS * VALUE_BYTES / 2, "the memory to shrink")
