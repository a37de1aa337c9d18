"""Tests tombstone GC: what is purged, what blocks the GC watermark, and that purged keys never return."""

import asyncio
from collections.abc import Callable
from random import Random

import pytest
from msgspec import structs

from kvstore.cluster.membership.epochs import begin_change
from kvstore.cluster.membership.steps import SetZone
from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, WriteOk
from kvstore.cluster.protocol.messages.repair import BarrierReply, ConfirmBarrier, Purge, Purged, RaiseBarrier
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Forward,
    ForwardReply,
    Prepare,
    ReadBackResult,
    Refused,
    Unhealthy,
)
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S, PURGE_AFTER_S
from kvstore.cluster.repair.tombstone_gc.safe_watermark import REQUEST_TIMEOUT_S_MAX, shortest_purge_after_s
from kvstore.cluster.replica.barriers import BARRIER_TIMEOUT_S
from kvstore.server.http.parsing.parameters import TIMEOUT_S_MAX
from kvstore.storage.ballot import NONE, ballot_of, unix_ms_of
from kvstore.storage.record import Record
from tests.integration.cluster.replica_helpers import copy_directory
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster, until
from tests.support.tiers import quick_first

pytestmark = pytest.mark.usefixtures("slow_background_checks")

PURGE_WAIT_S = PURGE_AFTER_S + 4 * PASS_INTERVAL_S
"""Enough time for a new tombstone to be purged if nothing blocks GC."""


async def delete(cluster: Cluster, via: int, key: bytes, *, level: Level = Level.STRONG) -> int:
    """Delete the key on all replicas and return the version of the deletion."""
    outcome = await cluster.put(via, key, None, level=level, needed=3)
    assert isinstance(outcome, WriteOk)
    return outcome.version


async def put(cluster: Cluster, via: int, key: bytes, value: bytes, *, level: Level = Level.STRONG) -> int:
    outcome = await cluster.put(via, key, value, level=level, needed=3)
    assert isinstance(outcome, WriteOk)
    return outcome.version


def has_row(cluster: Cluster, key: bytes) -> list[bool]:
    """Return for each node whether it has a row for the key on disk."""
    return [key in node.engine.directory.states for node in cluster.nodes]


def partition_of(cluster: Cluster, key: bytes) -> int:
    return cluster.nodes[0].trees.partition_of(key)


def gc_watermarks_of(cluster: Cluster, key: bytes) -> list[int]:
    return [node.watermarks.gc_watermarks.get(partition_of(cluster, key), NONE) for node in cluster.nodes]


def roots(cluster: Cluster, key: bytes) -> set[int]:
    return {node.trees.root(partition_of(cluster, key)) for node in cluster.nodes}


async def is_absent(cluster: Cluster, key: bytes) -> bool:
    for node_id in range(3):
        for level in Level:
            read = await cluster.get(node_id, key, level=level)
            if not isinstance(read, ReadOk) or (read.record is not None and read.record.value is not None):
                return False
    return True


def next_watermark(cluster: Cluster, node: int = 0) -> int:
    """Return the GC watermark that the node would propose now."""
    return ballot_of(cluster.nodes[node].ballots.now_ms() - int(PURGE_AFTER_S * 1000), 0, node)


async def write_delete_and_purge(cluster: Cluster, key: bytes = b"key") -> tuple[Record, int]:
    """Write and delete a key and wait for its purge. Return the old record and the version of the deletion."""
    await put(cluster, 0, key, b"old")
    state = cluster.nodes[0].engine.directory.states[key]
    assert state.record is not None
    deletion = await delete(cluster, 1, key)
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, key) == [False] * 3
    return state.record, deletion


# -- What is purged ----------------------------------------------------------------------------------------------------


async def test_purge_removes_a_deleted_key_and_keeps_its_neighbours() -> None:
    cluster = await form_cluster()
    neighbour = next(
        key
        for key in (b"n%d" % number for number in range(1000))
        if partition_of(cluster, key) == partition_of(cluster, b"key")
    )
    await put(cluster, 0, neighbour, b"stays")
    await write_delete_and_purge(cluster)

    assert min(gc_watermarks_of(cluster, b"key")) > NONE
    assert len(roots(cluster, b"key")) == 1
    assert cluster.values_on_disk(neighbour) == [b"stays"] * 3
    assert [node.gc_participant.purged for node in cluster.nodes] == [1, 1, 1]
    assert await is_absent(cluster, b"key")
    leaves = [node.engine.directory.leaves.get(node.trees.leaf_of(b"key"), 0) for node in cluster.nodes]
    assert len(set(leaves)) == 1
    assert await put(cluster, 2, b"key", b"new") > max(gc_watermarks_of(cluster, b"key"))
    assert cluster.values_on_disk(b"key") == [b"new"] * 3


async def test_tombstone_is_kept_while_an_older_request_could_be_in_flight() -> None:
    cluster = await form_cluster()
    await put(cluster, 0, b"key", b"old")
    deletion = await delete(cluster, 0, b"key")
    await asyncio.sleep(PURGE_AFTER_S - 1)
    assert has_row(cluster, b"key") == [True] * 3
    await asyncio.sleep(1 + 4 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [False] * 3
    assert min(gc_watermarks_of(cluster, b"key")) > deletion


@pytest.mark.extended
async def test_promise_without_a_record_is_purged_on_any_replica() -> None:
    """The node that runs GC for the partition finds it in a periodic full pass over the other replicas."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.send(2, Prepare(key, cluster.nodes[2].ballots.next_ballot()))
    await until(lambda: has_row(cluster, key)[2])
    await asyncio.sleep(PURGE_AFTER_S + 32 * PASS_INTERVAL_S * 1.3)
    assert has_row(cluster, key) == [False] * 3
    assert gc_watermarks_of(cluster, key)[2] > NONE


@pytest.mark.extended
async def test_expired_value_is_purged_like_a_tombstone() -> None:
    cluster = await form_cluster()
    ballot = cluster.nodes[0].ballots.next_ballot()
    record = Record(ballot, ballot, False, b"short-lived", expires_at_ms=cluster.nodes[0].ballots.now_ms() + 60_000)
    for node_id in range(3):
        await cluster.send(node_id, Accept(b"key", record, NONE))
    await asyncio.sleep(PURGE_AFTER_S + 2 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [True] * 3  # The value expired only two minutes ago.
    await asyncio.sleep(60 + 2 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [False] * 3


async def test_tombstone_with_a_fence_is_not_purged() -> None:
    cluster = await form_cluster()
    ballot = cluster.nodes[0].ballots.next_ballot()
    for node_id in range(3):
        await cluster.send(node_id, Accept(b"key", Record(ballot, ballot, False, None, fences={"lock": 7}), NONE))
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, b"key") == [True] * 3


@pytest.mark.extended
async def test_more_tombstones_than_fit_in_one_transaction_are_all_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cluster.replica.purging.PURGE_KEYS", 256)
    cluster = await form_cluster()
    ballot = cluster.nodes[0].ballots.next_ballot()
    keys = [b"many-%d" % number for number in range(10_000)]
    in_partition_0 = [key for key in keys if partition_of(cluster, key) == 0]
    assert len(in_partition_0) > 2 * 256
    for key in in_partition_0:
        for node_id in range(3):
            await cluster.send(node_id, Accept(key, Record(ballot, ballot, False, None), NONE))
    await asyncio.sleep(PURGE_WAIT_S)
    assert not any(has_row(cluster, key) != [False] * 3 for key in in_partition_0)
    assert {node.trees.root(0) for node in cluster.nodes} == {0}
    assert all(node.replica.peek(key) is None for node in cluster.nodes for key in in_partition_0)


async def test_one_purge_continues_after_its_first_list_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cluster.replica.purging.PURGEABLE_KEYS_MAX", 8)
    cluster = await form_cluster(1, replicas=1, partitions=1)
    ballot = cluster.nodes[0].ballots.next_ballot()
    for number in range(30):
        await cluster.send(0, Accept(b"%d" % number, Record(ballot, ballot, False, None), NONE))
    purged, _ = await cluster.nodes[0].replica.partitions.purge(0, ballot, 0)
    assert purged == 30


# -- Writes that arrive after the purge --------------------------------------------------------------------------------


LATE_ACCEPTS: dict[str, Callable[[Record], Accept]] = {
    "a strong accept": lambda old: Accept(b"key", old, NONE),
    "a strong accept with a next ballot": lambda old: Accept(b"key", old, old.ballot + (1 << 10)),
    "a weak accept": lambda old: Accept(b"key", Record(old.ballot, old.version, True, b"old"), NONE),
    "a weak accept that yields": lambda old: Accept(b"key", Record(old.ballot, old.version, True, b"old"), NONE, True),
}


@pytest.mark.parametrize("kind", quick_first(1, LATE_ACCEPTS))
async def test_accept_older_than_a_purged_deletion_is_rejected(kind: str) -> None:
    """Read repair, anti-entropy and hinted handoff can all send such accepts."""
    cluster = await form_cluster()
    old, _ = await write_delete_and_purge(cluster)
    for node_id in range(3):
        reply = await cluster.send(node_id, LATE_ACCEPTS[kind](old))
        assert isinstance(reply, Refused)
        assert reply.weak  # A weak writer takes this to mean "superseded".
        assert reply.version > old.version
    assert await is_absent(cluster, b"key")
    assert has_row(cluster, b"key") == [False] * 3


@pytest.mark.extended
async def test_accept_older_than_a_purged_deletion_is_rejected_after_a_restart() -> None:
    cluster = await form_cluster()
    old, _ = await write_delete_and_purge(cluster)
    await cluster.restart_all()
    for node_id in range(3):
        assert isinstance(await cluster.send(node_id, Accept(b"key", old, NONE)), Refused)
    assert await is_absent(cluster, b"key")


@pytest.mark.extended
async def test_displaced_write_older_than_a_purged_deletion_is_dropped() -> None:
    """Such a write can come from a restored copy of a data directory."""
    cluster = await form_cluster()
    old, _ = await write_delete_and_purge(cluster)
    weak = Record(old.ballot, old.version, True, b"old")
    for node in cluster.nodes:
        node.replica.states.store_displaced(b"key", weak, lambda: None)
    await asyncio.sleep(3)
    assert [len(node.displaced_writes) for node in cluster.nodes] == [0] * 3
    assert await is_absent(cluster, b"key")


@pytest.mark.extended
async def test_hint_older_than_a_purged_deletion_is_dropped() -> None:
    cluster = await form_cluster()
    old, _ = await write_delete_and_purge(cluster)
    hints = cluster.nodes[0].hints
    weak = Record(old.ballot, old.version, True, b"old")
    assert hints.add(b"key", weak, (1, 2), False, lambda: None)
    await until(lambda: len(hints) == 0)
    assert await is_absent(cluster, b"key")
    assert has_row(cluster, b"key") == [False] * 3


@pytest.mark.extended
async def test_forwarded_merge_older_than_a_purged_deletion_leaves_the_key_absent() -> None:
    cluster = await form_cluster()
    old, _ = await write_delete_and_purge(cluster)
    weak = Record(old.ballot, old.version, True, b"old")
    for node_id in range(3):
        reply = await cluster.send(node_id, Forward(b"key", Merge(weak), 2, 5_000))
        assert isinstance(reply, ForwardReply)
        assert isinstance(reply.outcome, ReadBackResult)
        assert reply.outcome.record is None
    assert await is_absent(cluster, b"key")


@pytest.mark.extended
async def test_gc_watermark_does_not_hide_a_newer_record_on_one_replica() -> None:
    cluster = await form_cluster()
    await write_delete_and_purge(cluster)
    record = await cluster.accept_on_one_replica(1, b"key", b"new")
    cluster.network.cut_off(2)  # Otherwise the two empty replicas could form the quorum.
    read = await cluster.get(0, b"key")
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.version == record.version


# -- What blocks the GC watermark --------------------------------------------------------------------------------------


def blocked_reason(cluster: Cluster, key: bytes) -> str:
    """Return the reason why GC of the key's partition is blocked."""
    reasons = [node.tombstone_gc.blocked_by.get(partition_of(cluster, key)) for node in cluster.nodes]
    return next(reason for reason in reasons if reason is not None)


async def test_member_that_is_down_blocks_gc_until_it_catches_up() -> None:
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    await put(cluster, 0, b"key", b"old")
    cluster.network.cut_off(2)
    assert isinstance(await cluster.put(0, b"key", None), WriteOk)
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, b"key") == [True] * 3
    assert "n2" in blocked_reason(cluster, b"key")
    cluster.network.rejoin(2)
    await asyncio.sleep(4 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [False] * 3
    assert await is_absent(cluster, b"key")


async def test_obstacles_are_not_reported_during_a_membership_change_or_after_it() -> None:
    cluster = await form_cluster()
    await put(cluster, 0, b"key", b"old")
    await delete(cluster, 0, b"key")
    cluster.network.cut_off(2)
    await asyncio.sleep(PURGE_WAIT_S)
    collector = next(node.tombstone_gc for node in cluster.nodes if node.tombstone_gc.obstacles())
    before = cluster.topology
    cluster.topology = begin_change(before, [SetZone("n0", "east")], [], [])
    assert collector.obstacles() == []
    await collector.run_pass()
    assert collector.blocked_by
    assert collector.obstacles() == []
    cluster.topology = structs.replace(before, epoch=cluster.topology.epoch + 1)
    assert collector.obstacles() == []
    await collector.run_pass()
    assert "n2" in collector.obstacles()[0]


@pytest.mark.extended
async def test_non_replica_member_that_is_down_blocks_gc() -> None:
    """That member may hold an old displaced write."""
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    await put(cluster, 3, key, b"old")
    await delete(cluster, 3, key)
    cluster.network.cut_off(3)
    await asyncio.sleep(PURGE_WAIT_S)
    assert key in cluster.nodes[0].engine.directory.states
    assert "n3" in blocked_reason(cluster, key)
    cluster.network.rejoin(3)
    await asyncio.sleep(2 * PASS_INTERVAL_S)
    assert key not in cluster.nodes[0].engine.directory.states


@pytest.mark.extended
async def test_replica_that_missed_a_value_blocks_gc() -> None:
    """With the watermark raised, the absent key would outvote the value of an acknowledged weak write."""
    cluster = await form_cluster()
    key = b"key"
    other = b"other"
    while partition_of(cluster, key) != partition_of(cluster, other):
        other += b"+"
    ballot = cluster.nodes[0].ballots.next_ballot()
    await cluster.send(2, Accept(other, Record(ballot, ballot, True, b"acknowledged"), NONE))
    await put(cluster, 0, key, b"old")
    await delete(cluster, 0, key)
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, key) == [True] * 3
    assert gc_watermarks_of(cluster, key) == [NONE] * 3
    assert "differs in 1 key" in blocked_reason(cluster, key)
    read = await cluster.get(0, other)
    assert isinstance(read, ReadOk)
    await cluster.get(0, other, needed=3)  # This read repairs the replicas.
    await asyncio.sleep(3 * PASS_INTERVAL_S)
    assert has_row(cluster, key) == [False] * 3
    assert cluster.values_on_disk(other) == [b"acknowledged"] * 3


async def test_displaced_write_blocks_gc_until_it_is_merged() -> None:
    cluster = await form_cluster()
    await put(cluster, 0, b"key", b"old")
    await delete(cluster, 0, b"key")
    ballot = cluster.nodes[1].ballots.next_ballot()
    cluster.network.add_rule(Delivery.SILENT, Forward)
    cluster.network.add_rule(Delivery.SILENT, Prepare)
    cluster.nodes[1].replica.states.store_displaced(b"key", Record(ballot, ballot, True, b"acknowledged"), lambda: None)
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, b"key") == [True] * 3
    assert "displaced write" in blocked_reason(cluster, b"key")
    cluster.network.heal()
    await asyncio.sleep(3 * PASS_INTERVAL_S)
    assert cluster.values_on_disk(b"key") == [b"acknowledged"] * 3


async def test_hint_blocks_gc() -> None:
    cluster = await form_cluster()
    await put(cluster, 0, b"key", b"old")
    await delete(cluster, 0, b"key")
    hints = cluster.nodes[1].hints
    ballot = cluster.nodes[1].ballots.next_ballot()
    cluster.network.add_rule(Delivery.SILENT, Accept)
    assert hints.add(b"key", Record(ballot, ballot, True, b"hinted"), (0, 2), True, lambda: None)
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, b"key") == [True] * 3
    assert "hint" in blocked_reason(cluster, b"key")


# -- Barriers ----------------------------------------------------------------------------------------------------------


async def commit_barrier(cluster: Cluster, key: bytes) -> int:
    """Commit a barrier for the key's partition on all members without purging, and return its watermark."""
    partition = partition_of(cluster, key)
    watermark = next_watermark(cluster)
    for request in (RaiseBarrier(partition, watermark), ConfirmBarrier(partition, watermark)):
        for node_id in range(3):
            reply = await cluster.send(node_id, request)
            assert isinstance(reply, BarrierReply)
            assert reply.is_clear, reply.reason
    return watermark


async def delete_and_stop_gc(cluster: Cluster, key: bytes = b"key") -> None:
    """Delete a key, stop automatic GC, and wait until the tombstone is old enough to purge."""
    await put(cluster, 0, key, b"old")
    await delete(cluster, 0, key)
    await asyncio.sleep(PURGE_AFTER_S - PASS_INTERVAL_S)
    for node in cluster.nodes:
        node.tombstone_gc.run_pass = _skip_pass  # type: ignore[method-assign]
    await asyncio.sleep(4 * PASS_INTERVAL_S)


async def _skip_pass() -> None:
    pass


async def test_write_below_an_open_barrier_breaks_it() -> None:
    """The write may be a deletion whose value another replica still holds."""
    cluster = await form_cluster()
    early = cluster.nodes[1].ballots.next_ballot()
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    watermark = next_watermark(cluster)
    other = b"other"
    while partition_of(cluster, other) != partition:
        other += b"+"
    assert isinstance(await cluster.send(1, RaiseBarrier(partition, watermark)), BarrierReply)
    assert isinstance(await cluster.send(1, Accept(other, Record(early, early, False, None), NONE)), Accepted)
    reply = await cluster.send(1, ConfirmBarrier(partition, watermark))
    assert isinstance(reply, BarrierReply)
    assert not reply.is_clear
    assert isinstance(await cluster.send(1, Purge(partition, watermark)), Unhealthy)


@pytest.mark.extended
async def test_write_above_an_open_barrier_does_not_break_it() -> None:
    cluster = await form_cluster()
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    watermark = next_watermark(cluster)
    await cluster.send(1, RaiseBarrier(partition, watermark))
    await put(cluster, 0, b"key", b"new")
    reply = await cluster.send(1, ConfirmBarrier(partition, watermark))
    assert isinstance(reply, BarrierReply)
    assert reply.is_clear, reply.reason
    assert isinstance(await cluster.send(1, Purge(partition, watermark)), Purged)
    assert cluster.values_on_disk(b"key") == [b"new"] * 3


@pytest.mark.extended
async def test_displaced_write_below_an_open_barrier_breaks_it() -> None:
    cluster = await form_cluster()
    early = cluster.nodes[1].ballots.next_ballot()
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    watermark = next_watermark(cluster)
    await cluster.send(1, RaiseBarrier(partition, watermark))
    cluster.nodes[1].replica.states.store_displaced(b"key", Record(early, early, True, b"weak"), lambda: None)
    await until(lambda: len(cluster.nodes[1].displaced_writes) == 0)  # The deletion supersedes the write.
    reply = await cluster.send(1, ConfirmBarrier(partition, watermark))
    assert isinstance(reply, BarrierReply)
    assert not reply.is_clear


@pytest.mark.extended
async def test_committed_barrier_rejects_older_accepts_for_every_key() -> None:
    """Other replicas may already have raised the watermark, and would consider such a weak write superseded."""
    cluster = await form_cluster()
    early = cluster.nodes[1].ballots.next_ballot()
    await delete_and_stop_gc(cluster)
    watermark = await commit_barrier(cluster, b"key")
    other = b"other"
    while partition_of(cluster, other) != partition_of(cluster, b"key"):
        other += b"+"
    reply = await cluster.send(1, Accept(other, Record(early, early, True, b"late"), NONE))
    assert isinstance(reply, Refused)
    assert reply.promised >= watermark
    assert isinstance(
        await cluster.send(1, Accept(other, Record(watermark + (1 << 22), watermark, True, b"new"), NONE)), Accepted
    )


@pytest.mark.extended
async def test_repeated_purge_request_is_rejected() -> None:
    """A late deletion that is not on all replicas may have arrived between the two requests."""
    cluster = await form_cluster()
    await put(cluster, 0, b"other", b"value")
    early = cluster.nodes[1].ballots.next_ballot()
    await delete_and_stop_gc(cluster, b"other2")
    key = b"key"
    partition = partition_of(cluster, key)
    watermark = await commit_barrier(cluster, key)
    assert isinstance(await cluster.send(1, Purge(partition, watermark)), Purged)
    assert isinstance(await cluster.send(1, Purge(partition, watermark)), Unhealthy)
    assert early < watermark


@pytest.mark.extended
async def test_later_barrier_replaces_an_open_barrier() -> None:
    cluster = await form_cluster()
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    first = next_watermark(cluster, 0)
    second = next_watermark(cluster, 1)
    assert first != second
    for watermark in (first, second):
        await cluster.send(2, RaiseBarrier(partition, watermark))
    replies = [await cluster.send(2, ConfirmBarrier(partition, watermark)) for watermark in (first, second)]
    assert [isinstance(reply, BarrierReply) and reply.is_clear for reply in replies] == [False, True]


@pytest.mark.extended
async def test_restart_drops_the_barrier_and_the_permission_to_purge() -> None:
    cluster = await form_cluster()
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    watermark = await commit_barrier(cluster, b"key")
    directory = await cluster.kill(1)
    node = await cluster.start_node(1, directory)
    await until(lambda: not node.health.flags)
    assert isinstance(await cluster.send(1, Purge(partition, watermark)), Unhealthy)
    reply = await cluster.send(1, ConfirmBarrier(partition, watermark))
    assert isinstance(reply, BarrierReply)
    assert not reply.is_clear


@pytest.mark.extended
async def test_interrupted_purge_is_completed_through_anti_entropy() -> None:
    """One replica has purged. The others learn its watermark and purge under their committed barriers."""
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    watermark = await commit_barrier(cluster, b"key")
    assert isinstance(await cluster.send(1, Purge(partition, watermark)), Purged)
    assert has_row(cluster, b"key") == [True, False, True]
    await asyncio.sleep(20)
    assert has_row(cluster, b"key") == [False] * 3
    assert gc_watermarks_of(cluster, b"key") == [watermark] * 3


@pytest.mark.extended
async def test_replica_that_restarts_before_its_purge_purges_with_the_next_watermark() -> None:
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    passes = [node.tombstone_gc.run_pass for node in cluster.nodes]
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    watermark = await commit_barrier(cluster, b"key")
    for node_id in (0, 1):
        assert isinstance(await cluster.send(node_id, Purge(partition, watermark)), Purged)
    directory = await cluster.kill(2)
    node = await cluster.start_node(2, directory)
    await until(lambda: not node.health.flags)
    await asyncio.sleep(20)
    assert gc_watermarks_of(cluster, b"key") == [watermark] * 3
    assert has_row(cluster, b"key") == [False, False, True]  # The restart has dropped the barrier.
    for number, run_pass in enumerate(passes[:2]):
        cluster.nodes[number].tombstone_gc._passes = 29
        cluster.nodes[number].tombstone_gc.run_pass = run_pass  # type: ignore[method-assign]
    await asyncio.sleep(3 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [False] * 3


async def test_barrier_reply_waits_until_no_lower_ballot_can_be_issued() -> None:
    """The clock ceiling must be on disk, so that this also holds after a crash."""
    cluster = await form_cluster()
    node = cluster.nodes[1]
    await asyncio.sleep(10)
    ahead = ballot_of(node.ballots.now_ms() - 1, 0, 0)
    assert isinstance(await cluster.send(1, RaiseBarrier(0, ahead)), BarrierReply)
    assert node.ballots.next_ballot() > ahead
    assert int(node.engine.directory.metadata["clock_ceiling_ms"]) > unix_ms_of(ahead)


async def test_watermark_in_the_future_or_for_an_unknown_partition_is_rejected() -> None:
    cluster = await form_cluster()
    ahead = ballot_of(cluster.nodes[1].ballots.now_ms() + 10_000, 0, 0)
    for request in (
        RaiseBarrier(0, ahead),
        ConfirmBarrier(0, ahead),
        Purge(0, ahead),
        RaiseBarrier(99, next_watermark(cluster)),
    ):
        assert isinstance(await cluster.send(1, request), Unhealthy)


def test_purge_delay_covers_the_longest_request_timeout() -> None:
    assert REQUEST_TIMEOUT_S_MAX == TIMEOUT_S_MAX
    assert shortest_purge_after_s(5.0) <= PURGE_AFTER_S


async def test_value_written_during_the_purge_of_its_tombstone_survives() -> None:
    cluster = await form_cluster()
    await delete_and_stop_gc(cluster)
    partition = partition_of(cluster, b"key")
    node = cluster.nodes[1]
    watermark = await commit_barrier(cluster, b"key")
    purgeable = node.engine.purgeable

    async def purgeable_with_concurrent_write(*arguments: int) -> dict[bytes, int]:
        node.engine.purgeable = purgeable  # type: ignore[method-assign]
        found = await purgeable(*arguments)
        assert b"key" in found
        ballot = node.ballots.next_ballot()
        assert isinstance(await cluster.send(1, Accept(b"key", Record(ballot, ballot, False, b"new"), NONE)), Accepted)
        node.replica.states.cache.remove(b"key")  # Simulate an eviction by other reads.
        return found

    node.engine.purgeable = purgeable_with_concurrent_write  # type: ignore[method-assign]
    reply = await cluster.send(1, Purge(partition, watermark))
    assert isinstance(reply, Purged)
    state = node.engine.directory.states[b"key"]
    assert state.record is not None
    assert state.record.value == b"new"


async def test_old_version_under_a_newer_ballot_blocks_gc() -> None:
    """The record is a recently merged weak write. With the watermark raised, the other replicas would consider it
    superseded.
    """
    cluster = await form_cluster()
    early = cluster.nodes[1].ballots.next_ballot()
    await put(cluster, 0, b"key", b"old")
    await delete(cluster, 0, b"key")
    await asyncio.sleep(PURGE_AFTER_S - PASS_INTERVAL_S)
    other = b"other"
    while partition_of(cluster, other) != partition_of(cluster, b"key"):
        other += b"+"
    merged = Record(cluster.nodes[1].ballots.next_ballot(), early, True, b"acknowledged")
    await cluster.send(2, Accept(other, merged, NONE))
    await asyncio.sleep(5 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [True] * 3
    assert "differs in 1 key" in blocked_reason(cluster, b"key")


@pytest.mark.extended
async def test_open_barrier_times_out() -> None:
    cluster = await form_cluster()
    await asyncio.sleep(PURGE_AFTER_S)
    watermark = next_watermark(cluster)
    await cluster.send(1, RaiseBarrier(0, watermark))
    await asyncio.sleep(BARRIER_TIMEOUT_S + 1)
    await cluster.send(1, RaiseBarrier(1, watermark))
    replies = [await cluster.send(1, ConfirmBarrier(partition, watermark)) for partition in (0, 1)]
    assert [isinstance(reply, BarrierReply) and reply.is_clear for reply in replies] == [False, True]


async def test_restored_record_revokes_the_permission_to_purge() -> None:
    """A restored record does not arrive as an accept, so the barrier has not checked it."""
    cluster = await form_cluster()
    await delete_and_stop_gc(cluster)
    watermark = await commit_barrier(cluster, b"key")
    node = cluster.nodes[1]
    await node.replica.restorer.restore({b"key": None}, node.ballots.next_ballot())
    assert isinstance(await cluster.send(1, Purge(partition_of(cluster, b"key"), watermark)), Unhealthy)


async def test_corrupt_record_blocks_gc() -> None:
    cluster = await form_cluster()
    await delete_and_stop_gc(cluster)
    cluster.nodes[1].replica.states.mark_corrupt(b"key", "its checksum is wrong")
    reply = await cluster.send(1, RaiseBarrier(partition_of(cluster, b"key"), next_watermark(cluster)))
    assert isinstance(reply, BarrierReply)
    assert not reply.is_clear


@pytest.mark.extended
async def test_old_copy_of_a_data_directory_does_not_restore_a_purged_key() -> None:
    """The copy has the value but not the deletion. The node detects its state loss and learns the watermark."""
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    await put(cluster, 0, b"key", b"old")
    copy = copy_directory(cluster.nodes[1])
    await delete(cluster, 0, b"key")
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, b"key") == [False] * 3
    await cluster.kill(1)
    node = await cluster.start_node(1, copy)
    await until(lambda: not node.health.flags, 120)
    assert has_row(cluster, b"key") == [False] * 3
    assert len(set(gc_watermarks_of(cluster, b"key"))) == 1
    assert await is_absent(cluster, b"key")


@pytest.mark.extended
async def test_paused_member_that_seems_alive_blocks_gc() -> None:
    cluster = await form_cluster()
    await put(cluster, 0, b"key", b"old")
    await delete(cluster, 0, b"key")
    await asyncio.sleep(PURGE_AFTER_S - PASS_INTERVAL_S)
    cluster.network.add_rule(Delivery.SILENT, RaiseBarrier, ConfirmBarrier, Purge, target=2)
    await asyncio.sleep(5 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [True] * 3
    if cluster.topology.replica_ids[partition_of(cluster, b"key")][0] != 2:
        assert "n2 did not reply" in blocked_reason(cluster, b"key")
    cluster.network.heal()
    await asyncio.sleep(3 * PASS_INTERVAL_S)
    assert has_row(cluster, b"key") == [False] * 3


@pytest.mark.extended
async def test_replica_that_misses_the_purge_request_purges_through_anti_entropy() -> None:
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    key = cluster.key_with_primary(0)
    await put(cluster, 0, key, b"old")
    await delete(cluster, 0, key)
    cluster.network.add_rule(Delivery.LOST, Purge, target=2)
    await asyncio.sleep(PURGE_WAIT_S)
    assert has_row(cluster, key) == [False] * 3
    assert len(roots(cluster, key)) == 1
    assert not any(node.replica.barriers.is_active for node in cluster.nodes)


@pytest.mark.extended
async def test_random_writes_and_deletions_are_all_purged_in_the_end() -> None:
    """The workload mixes all consistency levels, and its reads run while replicas purge."""
    cluster = await form_cluster(anti_entropy_interval_s=5.0)
    random = Random(7)
    keys = [b"key-%d" % number for number in range(40)]
    for _ in range(150):
        key = random.choice(keys)
        via = random.randrange(3)
        level = random.choice(list(Level))
        if random.random() < 0.3:
            assert isinstance(await cluster.get(via, key, level=level), ReadOk)
        else:
            value = random.choice((None, b"value"))
            assert isinstance(await cluster.put(via, key, value, level=level), WriteOk)
        await asyncio.sleep(random.random() * 4)
    for key in keys:
        await delete(cluster, 0, key)
    for _ in range(30):
        assert isinstance(await cluster.get(random.randrange(3), random.choice(keys)), ReadOk)
        await asyncio.sleep(10)
    await until(lambda: not any(any(has_row(cluster, key)) for key in keys), 600)
    assert {node.trees.root(partition) for node in cluster.nodes for partition in range(8)} == {0}
