"""Very short runs of the benchmarks of work on many keys: each prints a complete table."""

from contextlib import nullcontext

import pytest

from kvstore.loadtest.fresh_cluster import fresh_cluster
from loadtests.bench import systems
from loadtests.bench.many_keys import bulk, dead, interference, queue, scale
from tests.e2e.loadtests.tables import rows_of

pytestmark = pytest.mark.cluster


def test_each_benchmark_prints_its_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "etcd_unavailable_reason", lambda: "etcd is left out")
    with fresh_cluster() as cluster:  # The benchmarks share one cluster, because starting it takes most of the time.
        for module in (systems, queue, scale, dead):
            monkeypatch.setattr(module, "fresh_cluster", lambda *_, **__: nullcontext(cluster))
        assert len(rows_of(bulk.command, "--keys 200 --seconds 0.01")) == 9
        assert len(rows_of(interference.command, "--keys 200 --seconds 0.2")) == 7
        assert [row[0] for row in rows_of(queue.command, "--minutes 0.005 --queues 1")] == ["1"]
        assert [row[0] for row in rows_of(scale.command, "--keys 200 count")] == ["load", "count"]
        (row,) = rows_of(dead.command, "--keys 200 --kind deleted --members one-killed --level strong")
        assert "failed" not in row
