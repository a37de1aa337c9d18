"""A new cluster of six or more nodes arranges its replicas in groups before it reports that it is ready."""

from collections import Counter
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import clients_for


def preferences(cluster, name):
    with clients_for(cluster) as clients:
        return [each["preference"] for each in clients[name].call("GET", "/v1/cluster/homes").json()["partitions"]]


def with_one_primary_per_group(cluster, name):
    """Nodes that start on a busy machine take each other for distant at first, and then spread the primaries."""

    def is_settled():
        return list(Counter(names[0] for names in preferences(cluster, name)).values()) == [32, 32]

    wait_until(is_settled, "one primary for each group")
    return preferences(cluster, name)


def test_new_cluster_has_groups_with_one_primary_each_and_keeps_them_after_a_restart(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 6, zones=list("abcabc")) as cluster:
        assert list(Counter(map(frozenset, preferences(cluster, "n6"))).values()) == [32, 32]
        placement = with_one_primary_per_group(cluster, "n6")

        cluster.restart("n1")
        assert with_one_primary_per_group(cluster, "n1") == placement
