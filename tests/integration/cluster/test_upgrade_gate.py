"""Tests the gate that says whether all members have the latest protocol."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, PREVIOUS_PROTOCOL
from kvstore.server.http.responses.failures import require_upgraded_members
from kvstore.server.http.responses.problems import Problem
from tests.support.in_process_cluster import Cluster, form_cluster


async def gates(cluster: Cluster) -> list[bool]:
    """Return the answers of the running nodes, once they have exchanged heartbeats."""
    await asyncio.sleep(2 * HEARTBEAT_INTERVAL_S)
    return [node.gate.is_open for node in cluster.nodes if node.node_id not in cluster.network.down]


async def switch(cluster: Cluster, node_id: int, protocol: int) -> None:
    cluster.protocols[node_id] = protocol
    await cluster.start_node(node_id, await cluster.kill(node_id))


async def test_gate_follows_an_upgrade_and_its_rollback() -> None:
    cluster = await form_cluster(protocols={1: PREVIOUS_PROTOCOL, 2: PREVIOUS_PROTOCOL})
    view = SimpleNamespace(gate=cluster.nodes[0].gate)
    with pytest.raises(Problem, match=r"a token lease needs .* still run 0\.7\.0: n1, n2\. Nothing was changed"):
        require_upgraded_members(view, "a token lease")
    await switch(cluster, 1, LATEST_PROTOCOL)
    assert await gates(cluster) == [False] * 3
    await switch(cluster, 2, LATEST_PROTOCOL)
    assert await gates(cluster) == [True] * 3
    require_upgraded_members(view, "a token lease")
    await switch(cluster, 1, PREVIOUS_PROTOCOL)
    assert await gates(cluster) == [False] * 3


@pytest.mark.parametrize("protocol", [PREVIOUS_PROTOCOL, LATEST_PROTOCOL])
@pytest.mark.parametrize("is_wiped", [False, True])
async def test_answer_survives_a_restart_while_a_member_is_down(protocol: int, is_wiped: bool) -> None:
    cluster = await form_cluster(protocols={2: protocol})
    await gates(cluster)
    await cluster.kill(2)
    directory = await cluster.kill(0)
    node = await cluster.start_node(0, None if is_wiped else directory)
    assert node.gate.protocols.get(2) == (None if is_wiped else protocol)
    assert await gates(cluster) == [protocol == LATEST_PROTOCOL] * 2


@pytest.mark.parametrize(
    ("before", "after"), [(PREVIOUS_PROTOCOL, LATEST_PROTOCOL), (LATEST_PROTOCOL, PREVIOUS_PROTOCOL)]
)
async def test_node_learns_a_change_that_it_missed_although_the_member_is_down(before: int, after: int) -> None:
    cluster = await form_cluster(protocols={2: before})
    await gates(cluster)
    directory = await cluster.kill(0)
    await switch(cluster, 2, after)
    await gates(cluster)
    await cluster.kill(2)
    await cluster.start_node(0, directory)
    assert await gates(cluster) == [after == LATEST_PROTOCOL] * 2
