"""Tests of the node states in which GET /readyz/weak succeeds."""

import pytest

from kvstore.cluster.membership.health import HealthFlag
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode


async def statuses(node: HttpNode) -> list[int]:
    return [(await node.request("GET", path)).status for path in ("/readyz", "/readyz/weak")]


async def test_new_node_without_peers_is_not_ready_for_weak_requests(node_without_quorum: HttpNode) -> None:
    reasons = (await node_without_quorum.request("GET", "/readyz/weak")).json["reasons"]
    assert node_without_quorum.cluster.health.reason_for(HealthFlag.UNVERIFIED) in reasons


@pytest.mark.parametrize("trusts_own_data", [False, True])
async def test_unverified_node_is_ready_for_weak_requests_only_if_it_serves_them(
    start_node: StartNode, trusts_own_data: bool
) -> None:
    node = await start_node()
    health = node.cluster.health
    health.trusts_own_data = trusts_own_data
    health.set_flag(HealthFlag.UNVERIFIED, "just started")
    assert await statuses(node) == [503, 200 if trusts_own_data else 503]
    health.set_flag(HealthFlag.RECOVERING, "recovering")
    assert await statuses(node) == [503, 503]


async def test_node_with_an_unfinished_restore_is_not_ready_for_weak_requests(start_node: StartNode) -> None:
    node = await start_node()
    assert await statuses(node) == [200, 200]
    node.cluster.restore_status.merge(1)
    assert "restore" in (await node.request("GET", "/readyz/weak")).json["reasons"][0]
