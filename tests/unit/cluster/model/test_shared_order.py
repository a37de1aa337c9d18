"""Tests the order of preference that all partitions with the same replicas share."""

from collections import Counter

import pytest

from kvstore.cluster.model.placement import rebalance_replica_sets, replica_set
from kvstore.cluster.model.shared_order import shared_orders


def test_order_is_pinned_because_all_nodes_must_compute_the_same() -> None:
    orders = shared_orders([(2, 0, 1), (1, 2, 0), (3, 1, 0), (0, 2, 3), ()])
    assert sorted(orders.values()) == [(0, 1, 2), (1, 3, 0), (2, 3, 0)]


@pytest.mark.parametrize("is_balanced", [False, True])
@pytest.mark.parametrize("nodes", [3, 4, 5, 6, 12])
def test_primaries_are_spread_as_evenly_as_the_replica_sets_allow(nodes: int, is_balanced: bool) -> None:
    zones = {str(node_id): "" for node_id in range(nodes)}
    sets = [replica_set(partition, zones, 3) for partition in range(256)]
    if is_balanced:
        sets = rebalance_replica_sets(sets, zones, 3, balance=True)
    sizes = Counter(frozenset(map(int, names)) for names in sets)
    orders = shared_orders(sizes.elements())
    assert orders == shared_orders(reversed(list(sizes.elements())))
    assert all(sorted(order) == sorted(node_ids) for node_ids, order in orders.items())
    load = Counter(orders[node_ids][0] for node_ids in sizes.elements())
    assert len(load) == min(nodes, len(sizes))
    assert max(load.values()) <= max(1.3 * 256 / len(load), *sizes.values())
