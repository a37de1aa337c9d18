"""Tests that the client's routing table chooses the same nodes as the cluster does."""

from collections.abc import Mapping

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.table import RoutingMember, RoutingOverview, RoutingTable, decode_overview
from kvstore.cluster.membership.health import NodeHealth, PeerHealth
from kvstore.cluster.membership.topology import Topology, initial_topology
from tests.unit.kvstore.backends.cluster.routing.overviews import overview

NAMES = [f"n{number}" for number in range(1, 8)]


@st.composite
def clusters(draw: st.DrawFn) -> tuple[Topology, frozenset[int]]:
    """Generate a topology and the ids of its healthy members."""
    names = NAMES[: draw(st.integers(2, 7))]
    zones = {name: draw(st.sampled_from(["", "a", "b"])) for name in names}
    addresses = {name: (name, 1) for name in names}
    topology = initial_topology(
        "c", addresses, zones, draw(st.integers(1, 7)), draw(st.sampled_from([1, 7, 64, 4_096]))
    )
    if draw(st.booleans()):
        sets = draw(st.lists(st.permutations(range(len(names))), min_size=1, max_size=4))
        placement = tuple(tuple(node_ids[: topology.n]) for node_ids in sets)
        topology = msgspec.structs.replace(topology, partitions=len(sets), placement=placement)
    return topology, draw(st.frozensets(st.sampled_from(range(len(names)))))


def endpoint(name: str) -> str:
    return f"http://elsewhere:{name[1:]}"


def table_of(topology: Topology, healthy: frozenset[int], rotation: int = 0) -> RoutingTable:
    """Return the routing table of a client that has the endpoints of all nodes."""
    names = [member.name for member in topology.members]
    table = RoutingTable.from_overviews({endpoint(name): overview(topology, name, healthy) for name in names}, rotation)
    assert table is not None
    return table


def peer_health(topology: Topology, healthy: frozenset[int]) -> PeerHealth:
    """Return the server's view of peer health, from a node that is not itself a member."""
    return PeerHealth(lambda node_id: node_id in healthy, len(topology.members), NodeHealth())


@given(clusters(), st.binary(min_size=1, max_size=1024))
def test_client_and_cluster_choose_the_same_primary(cluster: tuple[Topology, frozenset[int]], key: bytes) -> None:
    topology, healthy = cluster
    writable = peer_health(topology, healthy).writable(topology.replicas_of(key))
    expected = endpoint(topology.by_node_id[writable[0]].name) if writable else None

    assert table_of(topology, healthy).endpoint_for(Destination(key, to_primary=True)) == expected


@given(clusters(), st.binary(min_size=1))
def test_client_follows_the_shared_order_unless_it_spreads_its_writes(
    cluster: tuple[Topology, frozenset[int]], key: bytes
) -> None:
    topology, healthy = cluster
    orders = sorted(set(topology.shared_order.values()))
    overviews = {endpoint(name): overview(topology, name, healthy, shared_orders=orders) for name in topology.by_name}
    health = peer_health(topology, healthy)
    health.shared_order = topology.shared_order
    primary = health.primary_of(topology.replicas_of(key))

    expected = None if primary is None else endpoint(topology.name_of(primary))
    table = RoutingTable.from_overviews(overviews, 0)
    write = Destination(key, True, may_spread=True)
    turns = range(topology.n)

    assert table.endpoint_for(write) == expected
    assert {table.endpoint_for(Destination(key, True), turn) for turn in turns} == {expected}
    usable = table.healthy_endpoints.intersection(table.replica_endpoints(write))
    assert {table.endpoint_for(write, turn) for turn in turns} == (usable or {None})


@given(clusters(), st.binary(min_size=1), st.integers(0, 1 << 16))
def test_other_requests_go_to_a_healthy_replica_unless_every_node_is_a_replica(
    cluster: tuple[Topology, frozenset[int]], key: bytes, rotation: int
) -> None:
    topology, healthy = cluster
    node_ids = topology.replicas_of(key)
    chosen = table_of(topology, healthy, rotation).endpoint_for(Destination(key, to_primary=False))

    if topology.n == len(topology.members) or not healthy.intersection(node_ids):
        assert chosen is None
    else:
        assert chosen in {endpoint(topology.by_node_id[node_id].name) for node_id in healthy.intersection(node_ids)}


@given(clusters(), st.binary(min_size=1))
def test_reads_of_different_clients_are_spread_over_all_replicas(
    cluster: tuple[Topology, frozenset[int]], key: bytes
) -> None:
    topology, _ = cluster
    all_healthy = frozenset(range(len(topology.members)))
    chosen = {
        table_of(topology, all_healthy, rotation).endpoint_for(Destination(key, to_primary=False))
        for rotation in range(topology.n)
    }

    assert len(chosen) == (1 if topology.n == len(topology.members) else topology.n)


@given(clusters(), st.binary(min_size=1), st.booleans())
def test_dropped_endpoint_is_replaced_by_the_next_in_the_preference_list(
    cluster: tuple[Topology, frozenset[int]], key: bytes, to_primary: bool
) -> None:
    topology, healthy = cluster
    before = table_of(topology, healthy)
    dropped = before.endpoint_for(Destination(key, to_primary))
    if dropped is None:
        return
    rest = healthy - {topology.by_name[f"n{dropped.rpartition(':')[2]}"].node_id}

    after = before.without(dropped)

    wanted = Destination(key, to_primary)
    assert after.endpoint_for(wanted) == table_of(topology, rest).endpoint_for(wanted)


THREE_NODES = initial_topology("c", {name: (name, 1) for name in NAMES[:3]}, {}, 3, 64)
ALL_HEALTHY = frozenset({0, 1, 2})


def test_node_that_its_peers_report_as_down_is_not_a_primary() -> None:
    cut_off = frozenset({0})
    rest = frozenset({1, 2})
    overviews = {
        endpoint(name): overview(THREE_NODES, name, healthy)
        for name, healthy in (("n1", cut_off), ("n2", rest), ("n3", rest))
    }
    table = RoutingTable.from_overviews(overviews, 0)
    assert table is not None

    assert {table.endpoint_for(Destination(b"%d" % number, True)) for number in range(100)} == {
        endpoint("n2"),
        endpoint("n3"),
    }


def test_nodes_with_an_older_epoch_are_excluded() -> None:
    newer = msgspec.structs.replace(THREE_NODES, epoch=2)
    overviews = {
        endpoint("n1"): overview(THREE_NODES, "n1", ALL_HEALTHY),
        endpoint("n2"): overview(newer, "n2", ALL_HEALTHY),
        endpoint("n3"): overview(newer, "n3", ALL_HEALTHY),
    }
    table = RoutingTable.from_overviews(overviews, 0)
    assert table is not None

    assert set(table.signatures.values()) == {'coordinator="n2", epoch=2,', 'coordinator="n3", epoch=2,'}


def test_endpoints_of_another_cluster_than_the_first_are_excluded() -> None:
    other = initial_topology("another", {name: (name, 1) for name in NAMES[:3]}, {}, 3, 64)
    overviews = {
        "http://a": overview(THREE_NODES, "n1", ALL_HEALTHY),
        "http://b": overview(other, "n2", ALL_HEALTHY, epoch=9),
        "http://c": overview(THREE_NODES, "n3", ALL_HEALTHY),
    }
    table = RoutingTable.from_overviews(overviews, 0)
    assert table is not None

    assert set(table.signatures) == {"http://a", "http://c"}


def test_joining_and_removed_nodes_are_excluded() -> None:
    overviews = {
        "http://waits": overview(initial_topology("c", {"n4": ("n4", 1)}, {}, 3, 64), "n4", ALL_HEALTHY, epoch=0),
        "http://left": overview(THREE_NODES, "n5", frozenset()),
        "http://a": overview(THREE_NODES, "n1", ALL_HEALTHY),
        "http://b": overview(THREE_NODES, "n2", ALL_HEALTHY),
    }
    table = RoutingTable.from_overviews(overviews, 0)
    assert table is not None

    assert set(table.signatures) == {"http://a", "http://b"}


def test_two_endpoints_of_one_node_count_as_one_node() -> None:
    overviews = {
        "http://localhost": overview(THREE_NODES, "n1", ALL_HEALTHY),
        "http://127.0.0.1": overview(THREE_NODES, "n1", ALL_HEALTHY),
    }

    assert RoutingTable.from_overviews(overviews, 0) is None


@pytest.mark.parametrize("overviews", [{}, {"http://a": overview(THREE_NODES, "n1", ALL_HEALTHY)}])
def test_fewer_than_two_nodes_give_no_table(overviews: Mapping[str, RoutingOverview]) -> None:
    assert RoutingTable.from_overviews(overviews, 0) is None


def test_cluster_that_is_still_forming_gives_no_table() -> None:
    overviews = {endpoint(name): overview(THREE_NODES, name, ALL_HEALTHY, epoch=0) for name in NAMES[:3]}

    assert RoutingTable.from_overviews(overviews, 0) is None


def test_member_without_a_configured_endpoint_is_skipped() -> None:
    overviews = {endpoint(name): overview(THREE_NODES, name, ALL_HEALTHY) for name in ("n1", "n3")}
    table = RoutingTable.from_overviews(overviews, 0)
    assert table is not None

    for number in range(100):
        names = [THREE_NODES.by_node_id[node_id].name for node_id in THREE_NODES.replicas_of(b"%d" % number)]
        names.remove("n2")
        assert table.endpoint_for(Destination(b"%d" % number, True)) == endpoint(names[0])


@pytest.mark.parametrize(
    "body",
    [
        b"<html>",
        b"{}",
        b'{"cluster_id": "", "node": "n1", "epoch": 1, "n": 3, "partitions": 1e9, "members": []}',
        msgspec.json.encode(msgspec.structs.replace(overview(THREE_NODES, "n1", ALL_HEALTHY), partitions=1 << 40)),
        msgspec.json.encode(msgspec.structs.replace(overview(THREE_NODES, "n1", ALL_HEALTHY), members=())),
        msgspec.json.encode(msgspec.structs.replace(overview(THREE_NODES, "n1", ALL_HEALTHY), n=0)),
        msgspec.json.encode(msgspec.to_builtins(overview(THREE_NODES, "n1", ALL_HEALTHY)) | {"placement": [[0, 1, 2]]}),
    ],
)
def test_invalid_overview_is_rejected(body: bytes) -> None:
    with pytest.raises(msgspec.MsgspecError):
        decode_overview(body)


def test_unknown_overview_fields_are_ignored() -> None:
    fields = msgspec.to_builtins(overview(THREE_NODES, "n1", ALL_HEALTHY)) | {"convergence": {"hints": 1}, "moving": []}

    assert decode_overview(msgspec.json.encode(fields)) == overview(THREE_NODES, "n1", ALL_HEALTHY)
    assert RoutingMember("n", "", "suspect").is_healthy is False
