"""Tests the placement of replicas in a cluster with sites, when it is founded and when it changes."""

from collections import Counter

import pytest

from kvstore.cluster.membership.epochs import InvalidChange, advance_change, begin_change
from kvstore.cluster.membership.steps import Balance, Join, Leave, Replace, SetReplicas, SetZone
from kvstore.cluster.membership.topology import Member, initial_topology
from kvstore.cluster.model.sites import site_of
from kvstore.cluster.rebalancing.plans import build_plan

SEVEN = {"east": 3, "west": 3, "north": 1}


def founded(nodes, replicas, zone_of=lambda site, number: f"{site}/rack{number % 3}"):
    zones = {f"{site}{number}": zone_of(site, number) for site, count in nodes.items() for number in range(count)}
    return initial_topology("c", {name: (name, 1) for name in zones}, zones, replicas, 32)


def changed(topology, *steps, waiting=()):
    topology = begin_change(topology, steps, waiting, ())
    while topology.change is not None:
        assert topology.shared_order
        topology = advance_change(topology)
    return topology


def refusals(topology, *steps, waiting=()):
    return " ".join(build_plan(topology, begin_change(topology, steps, waiting, ()), (), {}).refusals)


def sites_of(topology, node_ids):
    return [site_of(topology.by_node_id[node_id].zone) for node_id in node_ids]


def assert_placed(topology, counts):
    assert {site: count for site, count in topology.sites.items() if count} == counts
    for node_ids in (*topology.owners, *topology.shared_order.values()):
        sites = sites_of(topology, node_ids)
        assert Counter(sites) == counts
        is_smaller = [counts[site] < max(counts.values()) for site in sites]
        assert is_smaller == sorted(is_smaller)


@pytest.mark.parametrize(
    ("nodes", "replicas", "counts"),
    [
        (SEVEN, 7, SEVEN),
        (SEVEN, 9, SEVEN),
        (SEVEN, 5, {"east": 2, "west": 2, "north": 1}),
        ({"east": 6, "west": 5, "north": 1}, 7, SEVEN),
        ({"east": 2, "west": 4}, 3, {"east": 1, "west": 2}),
    ],
)
def test_new_cluster_spreads_its_replicas_over_the_sites(nodes, replicas, counts):
    topology = founded(nodes, replicas)
    assert_placed(topology, counts)
    assert_placed(changed(topology, Balance()), counts)


def test_replicas_of_a_site_are_in_different_zones_and_both_large_sites_have_primaries():
    topology = founded({"east": 6, "west": 6, "north": 1}, 7)
    assert {len({topology.by_node_id[each].zone for each in node_ids}) for node_ids in topology.owners} == {7}
    assert set(sites_of(topology, [node_ids[0] for node_ids in topology.owners])) == {"east", "west"}


def test_running_cluster_gets_sites_and_keeps_their_numbers():
    nodes = {"east": 4, "west": 4, "north": 3}
    topology = founded(nodes, 3, lambda site, _: site)
    assert not topology.sites
    zones = [SetZone(member.name, f"{member.zone}/{member.name}") for member in topology.members]
    assert "must have a site" in refusals(topology, *zones[1:])
    topology = changed(topology, *zones, SetReplicas(7, tuple(SEVEN.items())))
    assert_placed(topology, SEVEN)
    assert set(sites_of(topology, [node_ids[0] for node_ids in topology.owners])) == {"east", "west"}
    waiting = [Member("new", -1, "new", 1, "east/new")]
    for step in (Join("new"), Replace("east0", "new"), Leave("west1"), Balance()):
        assert not refusals(topology, step, waiting=waiting)
        assert_placed(changed(topology, step, waiting=waiting), SEVEN)
    assert_placed(changed(topology, SetReplicas(3)), dict.fromkeys(nodes, 1))


def test_change_that_moves_nothing_keeps_the_primaries():
    topology = founded(SEVEN, 7)
    after = changed(topology, SetZone("east0", "east/other"))
    assert [node_ids[0] for node_ids in after.owners] == [node_ids[0] for node_ids in topology.owners]


def test_site_may_not_have_fewer_nodes_than_replicas():
    topology = founded({"east": 3, "west": 5, "north": 1}, 7)
    for name in ("east0", "north0"):
        assert "fewer nodes than replicas" in refusals(topology, Leave(name))
    assert not refusals(topology, Leave("east0"), SetReplicas(6, (("east", 2), ("north", 1), ("west", 3))))
    for site in ("north", "south"):
        with pytest.raises(InvalidChange, match=f"the site {site} would have"):
            changed(topology, SetReplicas(5, (("east", 3), (site, 2))))
