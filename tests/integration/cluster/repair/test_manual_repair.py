"""Tests the repair of one partition on request."""

import asyncio
from collections import Counter

from kvstore.cluster.protocol.messages.repair import (
    CompareLeaves,
    CompareRoots,
    PartitionRepaired,
    RepairPartition,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Unhealthy,
)
from tests.integration.cluster.repair.anti_entropy_helpers import (
    INTERVAL_S,
    accept_on,
    all_hold,
    are_equal,
    count_by_type,
    form_with_anti_entropy,
    new_record,
)
from tests.support.in_process_cluster import MANY_KEYS, Delivery, form_cluster, until
from tests.support.message_recorder import record_requests_with_source


async def test_manual_repair_equalizes_a_partition_and_reports_the_counts() -> None:
    cluster = await form_cluster()
    keys = [key for key in MANY_KEYS if cluster.nodes[0].trees.partition_of(key) == 3][:12]
    repairer = cluster.topology.replica_ids[3][0]
    other, third = (node_id for node_id in range(3) if node_id != repairer)
    records = {key: new_record(cluster) for key in keys}
    for number, key in enumerate(keys):
        await accept_on(
            cluster, key, records[key], [repairer] if number < 4 else [other] if number < 9 else [other, third]
        )
    report = await cluster.nodes[2].repair(3, 60)
    assert isinstance(report, PartitionRepaired)
    assert all_hold(cluster, records)
    assert (report.differed, report.fetched, report.left, report.unreachable) == (12, 8, 0, [])
    assert report.sent == 4 * 2 + 5
    assert report.bytes_moved > 12 * 50
    again = await cluster.nodes[1].repair(3, 60)
    assert isinstance(again, PartitionRepaired)
    assert (again.differed, again.fetched, again.sent, again.left) == (0, 0, 0, 0)
    assert again.bytes_moved < 100


async def test_manual_repair_reports_unreachable_replicas_and_remaining_keys() -> None:
    cluster = await form_cluster()
    record = new_record(cluster)
    partition = cluster.nodes[0].trees.partition_of(b"key")
    await accept_on(cluster, b"key", record, [cluster.topology.replica_ids[partition][0]])
    unreachable = cluster.topology.replica_ids[partition][2]
    cluster.network.cut_off(unreachable)
    report = await cluster.nodes[cluster.topology.replica_ids[partition][1]].repair(partition, 60)
    assert isinstance(report, PartitionRepaired)
    assert (report.sent, report.left, report.unreachable) == (1, 0, [unreachable])
    cluster.network.heal()
    cluster.network.add_rule(Delivery.UNSENT, Accept, target=unreachable)
    report = await cluster.nodes[0].repair(partition, 60)
    assert isinstance(report, PartitionRepaired)
    assert (report.differed, report.sent, report.left, report.unreachable) == (1, 0, 1, [])


async def test_manual_repair_stops_when_its_time_budget_is_used_up() -> None:
    cluster = await form_cluster()
    partition = cluster.nodes[0].trees.partition_of(b"key")
    repairer = cluster.topology.replica_ids[partition][0]
    await accept_on(cluster, b"key", new_record(cluster), [repairer])
    began_s = asyncio.get_running_loop().time()
    report = await cluster.send(repairer, RepairPartition(partition, 500))
    assert asyncio.get_running_loop().time() - began_s < 0.6
    assert isinstance(report, PartitionRepaired)
    assert (report.differed, report.sent, report.left) == (1, 0, 1)
    assert isinstance(await cluster.send(repairer, RepairPartition(partition, 60_000)), PartitionRepaired)
    assert are_equal(cluster), "the first repair must not block the second"


async def test_manual_repair_reports_why_it_cannot_run() -> None:
    cluster = await form_cluster(4)
    partition = next(number for number, node_ids in enumerate(cluster.topology.replica_ids) if 3 not in node_ids)
    refused = await cluster.send(3, RepairPartition(partition, 1000))
    assert isinstance(refused, Unhealthy)
    assert "holds no replica" in refused.reason
    first = cluster.topology.replica_ids[partition][0]
    cluster.network.add_rule(Delivery.LOST, RepairPartition, target=first)
    assert "was lost" in str(await cluster.nodes[3].repair(partition, 5))
    cluster.network.add_rule(Delivery.SILENT, RepairPartition, target=first)
    assert "timeout while waiting" in str(await cluster.nodes[3].repair(partition, 5))
    for node_id in cluster.topology.replica_ids[partition]:
        cluster.network.cut_off(node_id)
    assert "no replica" in str(await cluster.nodes[3].repair(partition, 5))


async def test_manual_and_background_repair_do_not_send_a_record_twice() -> None:
    cluster = await form_with_anti_entropy()
    keys = [key for key in MANY_KEYS if cluster.nodes[0].trees.partition_of(key) == 3][:20]
    await asyncio.sleep(2 * INTERVAL_S)
    records = {key: new_record(cluster) for key in keys}
    for key in keys:
        await accept_on(cluster, key, records[key], [0, 1])
    recorded = record_requests_with_source(cluster)
    await cluster.send(0, RepairPartition(3, 60_000))
    sent = Counter(request.key for source, _, request in recorded if isinstance(request, Accept) and source == 0)
    assert sent == Counter(keys)


async def test_only_one_comparison_per_peer_runs_at_a_time() -> None:
    """The manual repair waits for a reply here, and the background loop waits for the manual repair."""
    cluster = await form_with_anti_entropy()
    await accept_on(cluster, b"key", new_record(cluster), [0, 1])
    partition = cluster.nodes[0].trees.partition_of(b"key")
    cluster.network.add_rule(Delivery.SILENT, CompareLeaves)
    repair = asyncio.create_task(cluster.send(0, RepairPartition(partition, 8_000)))
    await asyncio.sleep(0.1)
    recorded = record_requests_with_source(cluster)
    await asyncio.sleep(5 * INTERVAL_S)
    assert count_by_type((entry for entry in recorded if entry[:2] == (0, 2)), CompareRoots) == {}
    assert count_by_type((entry for entry in recorded if entry[:2] == (1, 2)), CompareRoots) != {}, (
        "other nodes must not be blocked"
    )
    cluster.network.heal()
    assert isinstance(await repair, PartitionRepaired)
    await until(lambda: are_equal(cluster), 20)
