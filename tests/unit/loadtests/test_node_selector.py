"""Tests of how a load test user chooses the node for each request."""

import json

from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.table import RoutingTable, decode_overview
from kvstore.loadtest.node_selector import AVOID_S, NodeSelector

GET = ("GET", "/v1/kv/k", {})


def test_user_avoids_its_default_node_after_a_failure_and_returns_later() -> None:
    now_s = 100.0
    nodes = NodeSelector(["a", "b", "c"], is_routing=False, now_s=lambda: now_s)

    assert nodes.default_node(4) == nodes.select(4, *GET) == "b"
    nodes.mark_failed("b")
    assert nodes.select(4, *GET) == "c"
    now_s += AVOID_S / 2
    nodes.mark_failed("c")
    assert nodes.select(4, *GET) == "a"
    nodes.mark_failed("a")
    assert nodes.select(4, *GET) == "b", "if all nodes have failed, the earliest failure is retried"
    now_s += AVOID_S / 2
    assert nodes.select(4, *GET) == "b"


def test_users_are_spread_over_the_nodes() -> None:
    nodes = NodeSelector(["a", "b", "c"], is_routing=False)

    assert [nodes.select(number, *GET) for number in range(6)] == ["a", "b", "c"] * 2


def test_strong_write_goes_to_the_primary_unless_the_primary_has_failed() -> None:
    now_s = 100.0
    addresses = [f"http://n{number}:1" for number in (1, 2, 3)]
    members = [{"name": name, "zone": "", "state": "alive", "unfit": []} for name in ("n1", "n2", "n3")]
    shared = {"cluster_id": "c", "epoch": 1, "n": 3, "partitions": 64, "members": members}
    overviews = {node: json.dumps(shared | {"node": node[7:9]}).encode() for node in addresses}
    nodes = NodeSelector(addresses, fetch_overview=overviews.__getitem__, now_s=lambda: now_s)
    table = RoutingTable.from_overviews({node: decode_overview(body) for node, body in overviews.items()}, 0)
    assert table is not None

    def selected() -> list[str]:
        return [nodes.select(1, "PUT", f"/v1/kv/k{number}?consistency=strong", {}) for number in range(20)]

    primaries = [table.endpoint_for(Destination(b"k%d" % number, to_primary=True)) for number in range(20)]
    assert selected() == primaries
    assert set(primaries) == set(addresses)
    nodes.mark_failed(addresses[0])
    assert addresses[0] not in selected()
    now_s += AVOID_S
    assert selected() == primaries


def test_users_spread_their_writes_over_the_replicas_of_one_primary() -> None:
    addresses = [f"http://n{number}:1" for number in (1, 2, 3)]
    members = [{"name": f"n{slot + 1}", "slot": slot, "zone": "", "state": "alive", "unfit": []} for slot in range(3)]
    shared = {"cluster_id": "c", "epoch": 1, "n": 3, "partitions": 64, "members": members, "shared_orders": [[2, 0, 1]]}
    overviews = {node: json.dumps(shared | {"node": node[7:9]}).encode() for node in addresses}
    nodes = NodeSelector(addresses, fetch_overview=overviews.__getitem__)

    assert [nodes.select(user, "PUT", "/v1/kv/k", {})[7:9] for user in range(6)] == ["n3", "n1", "n2"] * 2
