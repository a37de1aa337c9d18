"""Tests weak and eventual writes against replicas that are slow, down, or bound by a promise."""

import asyncio
from functools import partial

import pytest

from kvstore.cluster.coordination.driver import BACKOFF_S_MAX, SLOW_REPLICA_S
from kvstore.cluster.model.changes import FORCED_READ_BACK
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, Forward, Prepare
from kvstore.cluster.runtime.ballot_clock import BALLOT_MS_SHIFT
from tests.integration.cluster.request_helpers import SubmitCounter, reject_as_overloaded
from tests.support.in_process_cluster import Delivery, form_cluster

KEY = b"key"
ONE_HOUR = 3_600_000 << BALLOT_MS_SHIFT


async def test_weak_write_that_times_out_waiting_for_the_clock_ceiling_is_never_sent() -> None:
    cluster = await form_cluster()
    cluster.nodes[0].disk_ready.clear()
    outcome = await cluster.put(0, KEY, b"ghost", level=Level.WEAK, timeout_s=0.2)
    cluster.nodes[0].disk_ready.set()
    await asyncio.sleep(2)
    assert isinstance(outcome, ReplicasUnavailable | Unknown)
    assert cluster.values_on_disk(KEY) == [None, None, None]


@pytest.mark.parametrize("coordinator", ["a replica of the key", "another node"])
async def test_weak_write_whose_merge_may_have_arrived_is_not_reported_as_not_applied(coordinator: str) -> None:
    """Promises reject the write and the primary merges it. Its reply is lost, and then the other links break."""
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    primary, *others = cluster.topology.replicas_of(key)
    via = others[0] if coordinator == "a replica of the key" else 3
    await cluster.put(primary, key, b"strong")
    cluster.nodes[via].hints.bytes_max = 0  # Otherwise the write is displaced, and unknown for that reason.
    network = cluster.network
    break_links = partial(network.add_rule, Delivery.UNSENT, Accept, source=via)
    network.add_rule(Delivery.REPLY_LOST, Forward, source=via, on_match=break_links)
    outcome = await cluster.put(via, key, b"merged", level=Level.WEAK, timeout_s=1.5)
    network.heal()
    await asyncio.sleep(2)
    assert b"merged" in cluster.values_on_disk(key)
    assert isinstance(outcome, Unknown | WriteOk)


@pytest.mark.parametrize("level", [Level.WEAK, Level.EVENTUAL])
async def test_weak_write_over_a_strong_value_does_not_wait_for_a_paused_replica(level: Level) -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"strong")
    cluster.network.add_rule(Delivery.SILENT, target=2)
    began_s = asyncio.get_running_loop().time()
    outcome = await cluster.put(0, key, b"weak", level=level)
    assert isinstance(outcome, WriteOk)
    assert asyncio.get_running_loop().time() - began_s < 5 * SLOW_REPLICA_S


@pytest.mark.parametrize("reply_delay_s", [0.8 * SLOW_REPLICA_S, 3 * SLOW_REPLICA_S])
async def test_weak_write_counts_acks_from_replicas_beyond_the_slow_replica_threshold(reply_delay_s: float) -> None:
    """Otherwise every write with w=2 would time out on a network with a round trip above 0.1 s."""
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.DELIVERED, reply_delay_s=reply_delay_s)
    outcome = await cluster.put(0, KEY, b"value", level=Level.WEAK, needed=3)
    assert isinstance(outcome, WriteOk)
    assert outcome.acks == 3


async def test_rejected_write_whose_merge_is_overloaded_is_stored_as_displaced() -> None:
    cluster = await form_cluster(4)
    non_replica = cluster.nodes[3]
    key = cluster.key_without_replica_on(3)
    for node_id in cluster.topology.replicas_of(key):
        await cluster.send(node_id, Prepare(key, cluster.nodes[node_id].ballots.next_ballot() + ONE_HOUR))
    non_replica.context.submit = reject_as_overloaded
    outcome = await cluster.put(3, key, b"refused", level=Level.WEAK, needed=2, timeout_s=1)
    assert isinstance(outcome, Unknown)
    assert [record.value for record in non_replica.engine.directory.displaced_writes.values()] == [b"refused"]


async def test_write_to_all_replicas_runs_one_forced_read_back_at_a_time() -> None:
    """Two of five replicas accept nothing. Unlimited retries would queue thousands of rounds on the primary."""
    cluster = await form_cluster(5, replicas=5)
    primary, *_, fourth, fifth = cluster.topology.replicas_of(KEY)
    for node_id in (fourth, fifth):
        cluster.network.add_rule(Delivery.LOST, Accept, Prepare, target=node_id)
    read_backs = SubmitCounter(cluster.nodes[primary].context, only=FORCED_READ_BACK)
    outcome = await cluster.put(primary, KEY, b"value", needed=5, timeout_s=3)
    assert isinstance(outcome, Unknown)
    assert read_backs.max_in_flight == 1
    assert read_backs.started < 2 * 3 / BACKOFF_S_MAX
