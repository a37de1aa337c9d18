"""Tests of POST /v1/repair, and of the convergence statistics in GET /v1/cluster."""

import pytest

from kvstore.cluster.protocol.messages.repair import PartitionRepaired
from kvstore.storage.keyspace import partition_of
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import wait_until


async def test_repair_finds_a_difference_and_names_the_unreachable_replica(start_node) -> None:
    node = await start_node(members=3, running=2, anti_entropy_interval_s=3_600.0)  # Only the request repairs.
    await node.store(b"k", b"only on n1")
    partition = partition_of(b"k", 64)
    response = await node.request("POST", f"/v1/repair?partition={partition}&timeout=3s")
    assert node.operations.calls == [("repair", partition, 3.0)]
    assert (response.status, response.json["differed"], response.json["unreachable"]) == (200, 1, ["n3"])


async def test_repair_response_has_every_field_of_the_report(node_without_quorum: HttpNode) -> None:
    node_without_quorum.operations.next_outcome = PartitionRepaired(1, 3, 1, 2, 0, 4_711, [2])
    response = await node_without_quorum.request("POST", "/v1/repair?partition=7")
    assert response.status == 200
    assert response.json == {
        "partition": 7,
        "node": "n2",
        "differed": 3,
        "fetched": 1,
        "sent": 2,
        "left": 0,
        "bytes_moved": 4_711,
        "unreachable": ["n3"],
    }


async def test_repair_returns_503_if_no_replica_can_run_it(node_without_quorum: HttpNode) -> None:
    response = await node_without_quorum.request("POST", "/v1/repair?partition=63")
    assert (response.status, response.json["code"], response.json["outcome"]) == (503, "quorum-unavailable", "none")


@pytest.mark.parametrize("query", ["", "?partition=64", "?partition=-1", "?partition=x", "?partition=1&w=2"])
async def test_invalid_partition_is_rejected(node: HttpNode, query: str) -> None:
    response = await node.request("POST", f"/v1/repair{query}")
    assert (response.status, response.json["code"]) == (400, "bad-parameter")
    assert not node.operations.requests


async def test_repair_route_accepts_only_post(node: HttpNode) -> None:
    response = await node.request("GET", "/v1/repair?partition=1")
    assert (response.status, response.headers["Allow"]) == (405, "POST")


async def test_cluster_overview_reports_convergence(node_with_one_peer_down: HttpNode) -> None:
    node = node_with_one_peer_down
    assert (await node.request("PUT", "/v1/kv/k?consistency=weak", data=b"v")).status == 200
    await wait_until(lambda: len(node.cluster.hints) == 1)
    shown = (await node.request("GET", "/v1/cluster")).json["convergence"]
    assert (shown["hints"], shown["hints_sole"], shown["unfit"]) == (1, 0, [])
    assert shown.keys() == node.view.convergence.keys()
