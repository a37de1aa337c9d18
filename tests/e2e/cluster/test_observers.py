"""Observers of an election on real nodes that fail or are upgraded, and on an etcd that restarts."""

import pytest

import kvstore
from tests.support.cluster_harness import wait_until
from tests.support.etcd import EtcdCluster
from tests.support.faulty_links import ProxiedCluster
from tests.support.tiers import quick_first
from tests.support.tokens import call_with_token


def check_next_term(address, observer):
    with kvstore.connect(address, timeout=30) as client, client.election("e", candidate="a", ttl=60) as election:
        expected = kvstore.Leader("e", "a", election.term)
        while (seen := observer.next(40)) != expected:  # A grant whose response was lost is a term too.
            assert seen is None or seen.term < expected.term
    assert observer.next(40) is None


def serving_nodes(cluster):
    metrics = {name: call_with_token(cluster, name, "", "GET", "/metrics").body for name in cluster.names}
    return [name for name, text in metrics.items() if b"\nkvstore_watchers 1" in text]


@pytest.mark.parametrize("fault", quick_first(1, ["kill", "terminate", "pause", "cut"]))
def test_observer_moves_away_from_a_failed_node(tmp_path, fault):
    with ProxiedCluster(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        observer = client.election("e").observe()
        wait_until(lambda: len(serving_nodes(cluster)) == 1, "one node to serve the observer")
        (node,) = serving_nodes(cluster)
        if fault == "cut":
            cluster.cut([node], cluster.others(node))
        else:
            getattr(cluster, fault)(node)
        check_next_term([*map(cluster.url, cluster.others(node))], observer)
        assert observer.is_connected


@pytest.mark.extended
def test_observer_outlasts_an_outage_of_etcd(tmp_path):
    with EtcdCluster(tmp_path, 1) as etcd, kvstore.connect(etcd.address, timeout=30) as client:
        observer = client.election("e").observe()
        etcd.kill(0)
        wait_until(lambda: not observer.is_connected, "the outage to be noticed")
        etcd.start(0)
        check_next_term(etcd.address, observer)
