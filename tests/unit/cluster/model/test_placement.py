"""Tests of replica placement: in a new cluster, and after a membership change."""

from collections import Counter
from itertools import chain, combinations, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.cluster.model.placement import rebalance_replica_sets, replica_set

FEW_PARTITIONS = 16
NAMES = st.sampled_from("abcdefgh")
ZONES = st.dictionaries(NAMES, st.sampled_from("wxyz"), min_size=1)
REPLICA_SETS = st.lists(st.lists(NAMES, unique=True, max_size=6), min_size=1, max_size=8)
REPLICAS = st.integers(1, 7)
few_examples = settings(max_examples=100, deadline=None)


def nodes(count, zones=1):
    return {f"n{number}": f"z{number % zones}" for number in range(count)}


def initial_sets(zones, replicas=3, partitions=FEW_PARTITIONS):
    return [replica_set(partition, zones, replicas) for partition in range(partitions)]


def zone_counts(names, zones):
    """Return the sorted numbers of replicas per zone."""
    return sorted(Counter(zones[name] for name in names).values())


def replicas_gained(before, after):
    """Count the replicas that each node gains between two placements."""
    return Counter(name for old, new in zip(before, after, strict=True) for name in new if name not in old)


@few_examples
@given(REPLICA_SETS, ZONES, REPLICAS, st.sets(NAMES), st.booleans())
def test_rebalanced_sets_are_complete_spread_over_zones_and_deterministic(sets, zones, replicas, joining, balance):
    after = rebalance_replica_sets(sets, zones, replicas, joining=joining, balance=balance)

    for old, new in zip(sets, after, strict=True):
        assert len(new) == len(set(new))
        assert zone_counts(replica_set(0, zones, replicas), zones) == zone_counts(new, zones)
        assert balance or set(old) != set(new) or tuple(old) == new
    assert after == rebalance_replica_sets(
        sets, dict(reversed(zones.items())), replicas, joining=joining, balance=balance
    )
    assert after == rebalance_replica_sets(after, zones, replicas, balance=balance)


@few_examples
@given(REPLICA_SETS, ZONES, REPLICAS)
def test_rebalancing_without_a_join_moves_as_few_replicas_as_possible(sets, zones, replicas):
    best = zone_counts(replica_set(0, zones, replicas), zones)
    allowed = [set(names) for names in combinations(zones, sum(best)) if zone_counts(names, zones) == best]

    for old, new in zip(sets, rebalance_replica_sets(sets, zones, replicas), strict=True):
        assert min(len(names - set(old)) for names in allowed) == len(set(new) - set(old))


@few_examples
@given(ZONES, ZONES, REPLICAS)
def test_join_moves_replicas_only_to_the_joining_nodes(zones, more, replicas):
    before = initial_sets(zones, replicas)
    joining = more.keys() - zones.keys()

    assert (
        replicas_gained(before, rebalance_replica_sets(before, more | zones, replicas, joining=joining)).keys()
        <= joining
    )


@few_examples
@given(ZONES, REPLICAS)
def test_balance_evens_out_the_nodes_of_a_zone_to_within_one_replica(zones, replicas):
    held = Counter(chain(*rebalance_replica_sets(initial_sets(zones, replicas), zones, replicas, balance=True)))

    assert all(abs(held[a] - held[b]) <= 1 for a, b in combinations(zones, 2) if zones[a] == zones[b])


@pytest.mark.parametrize(("count", "zones", "share"), [(4, 1, 48), (5, 1, 38), (4, 3, 32), (7, 3, 21), (4, 4, 48)])
def test_joining_node_gets_the_share_that_its_zone_allows_rounded_down(count, zones, share):
    before = initial_sets(nodes(count - 1, zones), partitions=64)
    name = f"n{count - 1}"

    assert {name: share} == replicas_gained(
        before, rebalance_replica_sets(before, nodes(count, zones), 3, joining=[name])
    )


@pytest.mark.parametrize("counts", [(1, 3), (1, 5), (1, 12), (1, 50), (1, 2, 3, 4, 5, 4, 3), (3, 12, 5)])
def test_replicas_and_primaries_stay_even_as_a_cluster_grows_and_shrinks(counts):
    sets = initial_sets(nodes(counts[0]), partitions=64)
    for count in counts[1:]:
        zones = nodes(count)
        sets = rebalance_replica_sets(sets, zones, 3, joining=zones.keys() - chain(*sets))

        held = Counter(chain(*sets))
        primaries = Counter(names[0] for names in sets)
        assert max(held.values()) < held.total() / count + 1
        assert max(primaries.values()) < 64 / count + 2


@pytest.mark.parametrize(
    ("count", "zones", "groups"), [(6, 1, 2), (12, 1, 4), (12, 3, 4), (30, 3, 10), (13, 3, 8), (7, 1, 7)]
)
def test_balance_arranges_few_groups_with_even_primaries(count, zones, groups):
    members = nodes(count, zones)
    sets = rebalance_replica_sets(initial_sets(members, partitions=64), members, 3, balance=True)

    assert len(set(map(frozenset, sets))) <= groups
    assert max(Counter(names[0] for names in sets).values()) < 64 / count + 1.5


@pytest.mark.parametrize("zones", [1, 3])
def test_whole_groups_join_without_moving_data_between_the_other_nodes(zones):
    sets = initial_sets(nodes(3, zones), partitions=64)
    for count in (12, 15):
        members = nodes(count, zones)
        joining = members.keys() - chain(*sets)
        before, sets = sets, rebalance_replica_sets(sets, members, 3, joining=joining)

        assert len(set(map(frozenset, sets))) == count // 3
        assert replicas_gained(before, sets).keys() == joining


FIVE_NODES = ("n1", "n2", "n3", "n4", "n5")
NO_ZONES = dict.fromkeys(FIVE_NODES, "")
DEFAULT_PARTITIONS = 64
KNOWN_REPLICA_SETS = [("n2", "n1", "n3"), ("n5", "n2", "n4"), ("n1", "n2", "n3")]


def all_replica_sets(partitions: int, zones: dict[str, str], replicas: int) -> list[tuple[str, ...]]:
    return [replica_set(partition, zones, replicas) for partition in range(partitions)]


def test_replica_sets_never_change_between_releases() -> None:
    """Nodes of different releases must agree on the replicas of each partition."""
    assert [replica_set(partition, NO_ZONES, 3) for partition in (0, 1, 63)] == KNOWN_REPLICA_SETS


def test_replica_count_is_the_replication_factor_capped_by_the_member_count() -> None:
    for replicas in range(1, 8):
        for names in all_replica_sets(DEFAULT_PARTITIONS, NO_ZONES, replicas):
            assert len(names) == len(set(names)) == min(replicas, len(FIVE_NODES))


def test_placement_does_not_depend_on_member_order() -> None:
    """Each node may list the members in a different order in its flags."""
    reverse = dict.fromkeys(reversed(FIVE_NODES), "")
    assert all_replica_sets(DEFAULT_PARTITIONS, reverse, 3) == all_replica_sets(DEFAULT_PARTITIONS, NO_ZONES, 3)


@pytest.mark.parametrize(
    ("zones", "replicas"),
    [
        pytest.param("aabbc", 3, id="one replica per zone"),
        pytest.param("aaaab", 2, id="one zone holds nearly all nodes"),
        pytest.param("aabbb", 4, id="two replicas per zone"),
        pytest.param("aaabc", 5, id="the small zones are used up"),
    ],
)
def test_replicas_are_spread_evenly_over_zones(zones: str, replicas: int) -> None:
    """A zone gets another replica only when every zone with an unused node has at least as many replicas."""
    zone_of = dict(zip(FIVE_NODES, zones, strict=True))
    sizes = Counter(zones)
    for names in all_replica_sets(DEFAULT_PARTITIONS, zone_of, replicas):
        used = Counter(zone_of[name] for name in names)
        for zone, other in product(sizes, sizes):
            assert used[zone] <= used[other] + 1 or used[other] == sizes[other]


def test_extra_node_takes_its_share_and_moves_nothing_else() -> None:
    """A partition that changes gains the new node and loses one node. Its other replicas keep their order."""
    before = all_replica_sets(1024, NO_ZONES, 3)
    after = all_replica_sets(1024, NO_ZONES | {"n6": ""}, 3)
    moved = 0
    for old, new in zip(before, after, strict=True):
        if old != new:
            moved += 1
            assert set(new) - set(old) == {"n6"}
            assert [name for name in new if name != "n6"] == [name for name in old if name in new]
    assert 0.4 < moved / 1024 < 0.6, "with six nodes and three replicas, the new node should get half of the partitions"


def test_replicas_and_primaries_are_distributed_evenly() -> None:
    sets = all_replica_sets(1024, NO_ZONES, 3)
    held = Counter(name for names in sets for name in names)
    first = Counter(names[0] for names in sets)
    for name in FIVE_NODES:
        assert held[name] == pytest.approx(1024 * 3 / 5, rel=0.15)
        assert first[name] == pytest.approx(1024 / 5, rel=0.25)
