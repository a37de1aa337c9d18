"""A session with many weak increments works within the default timeout when the nodes are far apart."""

from itertools import permutations
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import clients_for

pytestmark = [pytest.mark.cluster, pytest.mark.extended]


def test_first_listing_of_a_large_cart_succeeds_at_any_site(tmp_path: Path) -> None:
    """One round trip for each of the 36 items would take longer than the default timeout."""
    keys = [f"cart/{number:02}" for number in range(36)]
    with ProxiedCluster(tmp_path) as cluster, clients_for(cluster) as clients:
        with kvstore.connect(cluster.url("n1"), routing=False, timeout=20) as client:
            session = client.session()
            session.batch([kvstore.Incr(key) for key in keys], consistency="weak")
            wait_until(lambda: client.count("cart/", consistency="strong") == len(keys), "the deliveries")
        cluster.change(list(permutations(cluster.names, 2)), delay_s=0.075)
        for name, level in ("n1", "weak"), ("n2", "weak"), ("n3", "strong"):
            path = f"/v1/kv?prefix=cart/&consistency={level}"
            listed = clients[name].call("GET", path, headers={"KV-Session": session.header})
            assert listed.status == 200, (name, level, listed.body)
            assert [entry["key"] for entry in listed.json()["keys"]] == keys
