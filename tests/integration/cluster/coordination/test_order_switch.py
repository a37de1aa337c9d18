"""Tests which order of preference the nodes use, the switch between the two, and the ownership of request ids."""

import asyncio
from random import Random

import pytest

from kvstore.cluster.coordination.writing.ownership_lease import ASK_MS
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import Accept, Prepare
from tests.support.in_process_cluster import MANY_KEYS, Cluster, Delivery, form_cluster, until

KEYS = MANY_KEYS[:24]


def primaries(cluster: Cluster) -> list[int | None]:
    """Return the primary of each partition, on which all nodes must agree."""
    views = [list(map(node.peer_health.primary_of, cluster.topology.replica_ids)) for node in cluster.nodes]
    assert views == [views[0]] * len(views)
    return views[0]


def stored_primaries(cluster: Cluster) -> list[int]:
    return [node_ids[0] for node_ids in cluster.topology.replica_ids]


def owners(cluster: Cluster, key: bytes, created_ms: int) -> list[int]:
    return [n.node_id for n in cluster.nodes if n.fast_path.unprepared.is_owner(key, created_ms, cluster.topology)]


async def borrowed_key(cluster: Cluster) -> bytes:
    """Return a key whose requests node 0 has borrowed from node 1."""
    key = next(key for key in KEYS if cluster.topology.replicas_of(key)[0] == 1)
    await until(lambda: owners(cluster, key, cluster.nodes[0].ballots.now_ms()) == [0], 2)
    return key


async def test_all_nodes_spread_the_primaries_once_two_report_a_distant_member() -> None:
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.DELIVERED, source=1, target=2, reply_delay_s=0.06)
    await asyncio.sleep(4)
    assert primaries(cluster) == [0] * 8
    cluster.network.add_rule(Delivery.DELIVERED, source=2, target=1, reply_delay_s=0.06)
    await asyncio.sleep(4)
    assert primaries(cluster) == stored_primaries(cluster)


@pytest.mark.parametrize("first", range(3))
@pytest.mark.parametrize("to_shared_order", [False, True])
async def test_no_write_fails_although_the_nodes_switch_at_different_times(first: int, to_shared_order: bool) -> None:
    cluster = await form_cluster()
    for node in cluster.nodes:
        node.peer_health.distances.record = lambda *_: None
    cluster.nodes[(first + 2) % 3].peer_health.distances.far[first] = 0.02
    distances = cluster.nodes[first].peer_health.distances
    if to_shared_order:
        distances.far[(first + 1) % 3] = 0.02
    await asyncio.sleep(5)
    cluster.network.add_rule(Delivery.DELIVERED, Prepare, Accept, reply_delay_s=0.005)
    for source in range(3):  # A refused accept has an unknown outcome only if some replica may have granted it.
        cluster.network.add_rule(Delivery.REPLY_LOST, Accept, source=source, target=(source + 1) % 3)
    cluster.network.add_rule(Delivery.SILENT, Heartbeat, source=first, target=(first + 1) % 3)
    outcomes = []
    random = Random(first)

    async def write(via: int, key: bytes) -> None:
        while any(node.order_switch.is_shared != to_shared_order for node in cluster.nodes):
            outcomes.append(await cluster.put(via, key, b"value"))
            await asyncio.sleep(random.uniform(0.001, 0.01))

    writers = asyncio.gather(*(write(via, key) for via in range(3) for key in KEYS[:5]))
    await asyncio.sleep(0.02)
    distances.far = {} if to_shared_order else {(first + 1) % 3: 0.02}
    cluster.nodes[first].order_switch.check()
    await asyncio.sleep(0.15)
    cluster.network.heal()
    await asyncio.wait_for(writers, 1)
    assert {type(outcome) for outcome in outcomes} == {WriteOk}


@pytest.mark.parametrize("is_graceful", [False, True])
async def test_restarted_lender_starts_after_the_requests_that_it_has_lent(is_graceful: bool) -> None:
    cluster = await form_cluster()
    await borrowed_key(cluster)
    if is_graceful:
        await cluster.nodes[1].drain(1)
        await asyncio.sleep(0.01)
    _, until_ms = cluster.nodes[0].order_switch.leases.borrowed[1]
    assert until_ms > cluster.nodes[1].ballots.now_ms()
    await cluster.add(1, directory=await cluster.kill(1))
    assert cluster.nodes[1].ballots.latest_ms() >= until_ms


async def test_request_has_one_owner_although_a_cut_off_node_misses_the_restart_of_its_lender() -> None:
    cluster = await form_cluster()
    key = await borrowed_key(cluster)
    cluster.network.cut_off(0)
    await cluster.start_node(1, await cluster.kill(1))
    now_ms = cluster.nodes[0].ballots.now_ms()
    assert cluster.nodes[0].order_switch.is_shared
    assert all(len(owners(cluster, key, now_ms + ms)) <= 1 for ms in range(-2000, 5000, 10))
    assert owners(cluster, key, now_ms + 5000) == [1]


@pytest.mark.parametrize("idle_s", [3.0, 3.05, 3.1, 3.15])
async def test_first_lease_does_not_wait_for_the_regular_heartbeats(idle_s: float) -> None:
    cluster = await form_cluster()
    await asyncio.sleep(idle_s)
    key = next(key for key in KEYS if cluster.topology.replicas_of(key)[0] == 1)
    ballots = cluster.nodes[0].ballots
    assert owners(cluster, key, ballots.now_ms()) == []
    await asyncio.sleep(0.02)
    for _ in range(50):
        assert owners(cluster, key, ballots.now_ms()) == [0]
        await asyncio.sleep(0.03)


@pytest.mark.extended
async def test_lease_has_no_gaps_while_it_is_used_and_ends_afterwards() -> None:
    cluster = await form_cluster()
    key = await borrowed_key(cluster)
    ballots = cluster.nodes[0].ballots
    for _ in range(100):
        await asyncio.sleep(0.03)
        assert owners(cluster, key, ballots.now_ms() + 200) == [0]
    await asyncio.sleep(ASK_MS / 1000 + 5)
    assert owners(cluster, key, ballots.now_ms()) == []
