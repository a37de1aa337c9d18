"""What a change of the members moves, and what it leaves where it is."""

from collections import Counter
from itertools import chain, combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.cluster.model.placement import rebalance_replica_sets, replica_set

PARTITIONS = 16
NAMES = st.sampled_from("abcdefgh")
ZONES = st.dictionaries(NAMES, st.sampled_from("wxyz"), min_size=1)
SETS = st.lists(st.lists(NAMES, unique=True, max_size=6), min_size=1, max_size=8)
REPLICAS = st.integers(1, 7)
briefly = settings(max_examples=100, deadline=None)


def nodes(count, zones=1):
    return {f"n{number}": f"z{number % zones}" for number in range(count)}


def founded(zones, replicas=3, partitions=PARTITIONS):
    return [replica_set(partition, zones, replicas) for partition in range(partitions)]


def crowding(names, zones):
    return sorted(Counter(zones[name] for name in names).values())


def gained(before, after):
    return Counter(name for old, new in zip(before, after, strict=True) for name in new if name not in old)


@briefly
@given(SETS, ZONES, REPLICAS, st.sets(NAMES), st.booleans())
def test_sets_are_whole_with_zones_apart_and_the_same_on_every_node(sets, zones, replicas, joining, balance):
    after = rebalance_replica_sets(sets, zones, replicas, joining=joining, balance=balance)

    for old, new in zip(sets, after, strict=True):
        assert len(new) == len(set(new))
        assert crowding(replica_set(0, zones, replicas), zones) == crowding(new, zones)
        assert set(old) != set(new) or tuple(old) == new
    assert after == rebalance_replica_sets(
        sets, dict(reversed(zones.items())), replicas, joining=joining, balance=balance
    )
    assert after == rebalance_replica_sets(after, zones, replicas, balance=balance)


@briefly
@given(SETS, ZONES, REPLICAS)
def test_unless_somebody_joins_no_allowed_set_would_move_less(sets, zones, replicas):
    best = crowding(replica_set(0, zones, replicas), zones)
    allowed = [set(names) for names in combinations(zones, sum(best)) if crowding(names, zones) == best]

    for old, new in zip(sets, rebalance_replica_sets(sets, zones, replicas), strict=True):
        assert min(len(names - set(old)) for names in allowed) == len(set(new) - set(old))


@briefly
@given(ZONES, ZONES, REPLICAS)
def test_a_join_moves_replicas_only_to_those_who_join(zones, more, replicas):
    before = founded(zones, replicas)
    joining = more.keys() - zones.keys()

    assert gained(before, rebalance_replica_sets(before, more | zones, replicas, joining=joining)).keys() <= joining


@briefly
@given(ZONES, REPLICAS)
def test_balance_leaves_the_nodes_of_a_zone_one_replica_apart_at_most(zones, replicas):
    held = Counter(chain(*rebalance_replica_sets(founded(zones, replicas), zones, replicas, balance=True)))

    assert all(abs(held[a] - held[b]) <= 1 for a, b in combinations(zones, 2) if zones[a] == zones[b])


@pytest.mark.parametrize(("count", "zones", "share"), [(4, 1, 48), (5, 1, 38), (4, 3, 32), (7, 3, 21), (4, 4, 48)])
def test_who_joins_gets_the_share_that_its_zone_allows_rounded_down(count, zones, share):
    before = founded(nodes(count - 1, zones), partitions=64)
    name = f"n{count - 1}"

    assert {name: share} == gained(before, rebalance_replica_sets(before, nodes(count, zones), 3, joining=[name]))


@pytest.mark.parametrize("counts", [(1, 3), (1, 5), (1, 12), (1, 50), (1, 2, 3, 4, 5, 4, 3), (3, 12, 5)])
def test_replicas_and_primaries_stay_even_as_a_cluster_grows_and_shrinks(counts):
    sets = founded(nodes(counts[0]), partitions=64)
    for count in counts[1:]:
        zones = nodes(count)
        sets = rebalance_replica_sets(sets, zones, 3, joining=zones.keys() - chain(*sets))

        held = Counter(chain(*sets))
        firsts = Counter(names[0] for names in sets)
        assert max(held.values()) < held.total() / count + 1
        assert max(firsts.values()) < 64 / count + 2
