"""A new cluster of six or more nodes arranges its replicas in groups before it reports that it is ready."""

from collections import Counter
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness
from tests.support.http_client import clients_for


def test_new_cluster_has_groups_with_one_primary_each_and_keeps_them_after_a_restart(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 6, zones=list("abcabc")) as cluster:
        with clients_for(cluster) as clients:
            placement = clients["n6"].call("GET", "/v1/cluster/homes").json()
        replicas = [partition["preference"] for partition in placement["partitions"]]
        assert list(Counter(map(frozenset, replicas)).values()) == [32, 32]
        primaries = Counter(names[0] for names in replicas)
        assert list(primaries.values()) == [32, 32]

        cluster.restart("n1")
        with clients_for(cluster) as clients:
            assert clients["n1"].call("GET", "/v1/cluster/homes").json() == placement
