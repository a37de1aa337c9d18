"""Tests how a node that has lost its data directory, or part of it, recovers from the other replicas."""

import asyncio
from copy import deepcopy

import pytest

from kvstore.cluster.membership.directory_state import RECOVERY
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.sickness import HUNG_S
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, WriteOk
from kvstore.cluster.protocol.messages.repair import Inventory, RaisePromise
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Prepare,
    Promised,
    ReadRecord,
    Refused,
    Unhealthy,
)
from kvstore.cluster.rebalancing.partition_source import PartitionSource
from kvstore.cluster.recovery import partition_recovery
from kvstore.cluster.recovery.partition_recovery import PartitionRecovery
from kvstore.cluster.recovery.state_loss import PERSIST_CHECK_S
from kvstore.storage.ballot import NONE, ballot_of, unix_ms_of
from kvstore.storage.log_finding import LOG_IN_DOUBT_METADATA, LOG_TRUNCATED_METADATA, LogFinding
from kvstore.storage.record import Record
from tests.integration.cluster.recovery.recovery_helpers import (
    KEYS,
    WAIT_S,
    assert_replicas_equal,
    filled_cluster,
    records,
    restart_empty,
)
from tests.integration.cluster.replica_helpers import assert_hash_trees_match_rows, copy_directory, wait_until_recovered
from tests.support.in_process_cluster import MANY_KEYS, Delivery, form_cluster, until
from tests.support.tiers import quick_first
from tests.support.virtual_time import WALL_START_MS

# -- A lost or outdated data directory ---------------------------------------------------------------------------------


async def test_node_with_an_empty_data_directory_recovers_before_it_votes() -> None:
    cluster = await filled_cluster()
    cluster.network.add_rule(Delivery.SILENT, Inventory)
    node = await restart_empty(cluster, 2)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags == HealthFlag.RECOVERING
    assert "knows this member with another data directory" in node.health.reasons[0]
    for node_id in (0, 1, 2):
        for key in (KEYS[1], KEYS[2]):
            read = await cluster.get(node_id, key)
            assert isinstance(read, ReadOk)
            assert "n2" not in read.replicas
            assert isinstance(await cluster.put(node_id, b"more", b"during"), WriteOk)
    ballot = node.ballots.next_ballot()
    for request in (Prepare(KEYS[1], ballot), Accept(KEYS[1], Record(ballot, ballot, False, b"x"), NONE)):
        assert isinstance(await cluster.send(2, request), Unhealthy)
    cluster.network.heal()
    await wait_until_recovered(node)
    assert_replicas_equal(cluster)
    assert (await cluster.get(2, KEYS[3], level=Level.EVENTUAL)).record.value == b"first 3"  # type: ignore[union-attr]
    assert isinstance(await cluster.put(2, KEYS[1], b"with all three", needed=3), WriteOk)
    assert node.engine.directory.metadata[RECOVERY] == b""


async def test_old_data_directory_gets_the_missed_writes_and_keeps_its_only_copies() -> None:
    cluster = await filled_cluster()
    only_copy = Record(ballot := cluster.nodes[2].ballots.next_ballot(), ballot, True, b"weak, acknowledged by one")
    assert isinstance(await cluster.send(2, Accept(b"only copy", only_copy, NONE)), Accepted)
    old = copy_directory(cluster.nodes[2])
    for key in KEYS[1:20]:
        await cluster.put(0, key, b"second", needed=3)
    await cluster.kill(2)
    node = await cluster.start_node(2, old)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    await wait_until_recovered(node)
    for key in KEYS:
        assert records(node)[key] == records(cluster.nodes[0])[key]
    assert records(node)[b"only copy"] == only_copy
    assert_hash_trees_match_rows(node)


async def test_weak_record_displaced_by_recovery_is_merged_again() -> None:
    """The old data directory has the only copy of an acknowledged weak write. The peers have an older value under a
    newer ballot.
    """
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"old", needed=3)
    weak = Record(ballot := cluster.nodes[2].ballots.next_ballot(), ballot, True, b"weak")
    assert isinstance(await cluster.send(2, Accept(key, weak, NONE)), Accepted)
    old = copy_directory(cluster.nodes[2])
    await cluster.kill(2)
    committed = records(cluster.nodes[0])[key].with_ballot(cluster.nodes[0].ballots.next_ballot(ballot), weak=False)
    for node_id in (0, 1):
        assert isinstance(await cluster.send(node_id, Accept(key, committed, NONE)), Accepted)
    cluster.nodes[0].state_loss.peers.note_commit_sequence(
        2, cluster.nodes[2].state_loss.boot_id, old.commit_sequence + 1
    )
    node = await cluster.start_node(2, old)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    await wait_until_recovered(node)
    await until(lambda: records(cluster.nodes[0])[key].version == weak.version)


async def test_truncated_log_triggers_recovery_even_if_no_peer_notices_a_loss() -> None:
    cluster = await filled_cluster()
    directory = await cluster.kill(2)
    lost = [key for key in KEYS if key in directory.states][5:15]
    for key in lost:
        del directory.states[key]
    directory.metadata[LOG_TRUNCATED_METADATA] = b"the log ends in damage"
    node = await cluster.start_node(2, directory)
    assert node.health.flags == HealthFlag.RECOVERING
    assert "the log ends in damage" in node.health.reasons[0]
    await wait_until_recovered(node)
    assert all(records(node)[key] == records(cluster.nodes[0])[key] for key in lost)
    assert not LogFinding.load(directory.metadata).loss


async def test_node_in_doubt_does_not_recover_from_peers_that_it_knows_to_be_reverted() -> None:
    cluster = await form_cluster()
    snapshots = [copy_directory(node) for node in cluster.nodes[:2]]
    for number in range(100):
        await cluster.put(2, b"key", b"%d" % number, needed=3)
    await asyncio.sleep(WAIT_S)
    directories = [await cluster.kill(node_id) for node_id in range(3)]
    directories[2].metadata[LOG_IN_DOUBT_METADATA] = b"its last transaction is torn"
    nodes = [await cluster.start_node(*each) for each in enumerate([*snapshots, directories[2]])]
    await asyncio.sleep(WAIT_S)
    assert [node.health.flags for node in nodes] == [HealthFlag.RECOVERING, HealthFlag.RECOVERING, 0]
    assert cluster.values_on_disk(b"key") == [None, None, b"99"]


@pytest.mark.parametrize("in_doubt", quick_first(1, [1, 2, 3]))
async def test_nodes_in_doubt_about_their_logs_wait_for_all_members_and_need_no_operator(in_doubt: int) -> None:
    cluster = await filled_cluster()
    directories = [await cluster.kill(node_id) for node_id in range(3)]
    for directory in directories[:in_doubt]:
        directory.metadata[LOG_IN_DOUBT_METADATA] = b"its last transaction is torn"
    nodes = [await cluster.start_node(node_id, directories[node_id]) for node_id in (0, 1)]
    await asyncio.sleep(WAIT_S)
    assert nodes[0].health.flags == HealthFlag.UNVERIFIED
    assert "its last transaction is torn" in nodes[0].health.reasons[0]
    nodes.append(await cluster.start_node(2, directories[2]))
    await until(lambda: not any(node.health.flags for node in nodes), 20)
    assert_replicas_equal(cluster)
    assert not any(LOG_IN_DOUBT_METADATA in directory.metadata for directory in directories)


async def test_scrub_recovers_a_row_that_went_back_while_the_node_was_running() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    stale = node.engine.directory.states[KEYS[1]]
    await cluster.put(0, KEYS[1], b"second", needed=3)
    node.engine.directory.states[KEYS[1]] = stale
    await node.state_loss.scrubber.sweep()
    assert "do not match the stored hash trees" in node.health.reasons[0]
    await wait_until_recovered(node)
    assert_replicas_equal(cluster)
    await node.state_loss.scrubber.sweep()
    assert not node.health.flags


async def test_interrupted_recovery_restarts_with_the_node() -> None:
    """The data directory records the unfinished recovery, because the peers can no longer detect the loss."""
    cluster = await filled_cluster()
    directory = await cluster.kill(2)
    directory.metadata[LOG_TRUNCATED_METADATA] = b"the log ends in damage"
    cluster.network.add_rule(Delivery.SILENT, Inventory, target=0)
    node = await cluster.start_node(2, directory)
    await asyncio.sleep(WAIT_S)
    del directory.metadata[LOG_TRUNCATED_METADATA]
    await cluster.kill(2)
    node = await cluster.start_node(2, directory)
    assert node.health.flags == HealthFlag.RECOVERING
    cluster.network.heal()
    await wait_until_recovered(node)
    await cluster.kill(2)
    node = await cluster.start_node(2, directory)
    assert node.health.flags == HealthFlag.UNVERIFIED
    await wait_until_recovered(node)


async def test_original_data_directory_must_recover_after_a_replacement_has_voted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The disk is not mounted at one start, and the empty directory votes on the partitions that it has recovered.

    The original directory matches what the peers remember, but lacks an acknowledged write.
    """
    cluster = await filled_cluster()
    trees = cluster.nodes[0].trees
    key = next(key for key in MANY_KEYS if trees.partition_of(key) == 0)
    recover = PartitionRecovery._recover

    async def recover_partition_0_only(self: PartitionRecovery, partition: int) -> None:
        if partition:
            raise partition_recovery._RecoveryBlocked("for the test")
        await recover(self, partition)

    unmounted = await cluster.kill(2)
    with monkeypatch.context() as patch:
        patch.setattr(PartitionRecovery, "_recover", recover_partition_0_only)
        node = await cluster.start_node(2)
        await until(lambda: node.health.recovering and 0 not in node.health.recovering)
        cluster.network.cut_off(1)
        ballot = cluster.nodes[0].ballots.next_ballot(node.watermarks.promises[0])
        written = Record(ballot, ballot, False, b"value")
        for node_id in (0, 2):
            assert isinstance(await cluster.send(node_id, Accept(key, written, NONE)), Accepted)
        await cluster.kill(2)
    cluster.network.cut_off(0)
    cluster.network.rejoin(1)
    node = await cluster.start_node(2, unmounted)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags == HealthFlag.RECOVERING
    cluster.network.heal()
    await wait_until_recovered(node)
    found = await cluster.get(2, key)
    assert isinstance(found, ReadOk)
    assert found.record is not None
    assert (found.record.version, found.record.value) == (written.version, b"value")


async def test_stale_peer_record_does_not_send_a_recovered_member_into_recovery_again() -> None:
    """Node 2 starts on an old copy that remembers the lost data directory of node 1. Node 2 needs node 1 to recover."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    assert isinstance(await cluster.put(0, key, b"before", needed=3), WriteOk)
    await asyncio.sleep(2 * PERSIST_CHECK_S)
    directory = await cluster.kill(2)
    copy = deepcopy(directory)
    await cluster.start_node(2, directory)
    await until(lambda: not cluster.nodes[2].health.flags)
    await cluster.kill(1)
    await cluster.start_node(1)
    await until(lambda: not cluster.nodes[1].health.flags and not cluster.nodes[2].health.flags)
    await cluster.start_node(1, await cluster.kill(1))
    await until(lambda: not cluster.nodes[1].health.flags)
    assert isinstance(await cluster.put(0, key, b"after", needed=3), WriteOk)
    await cluster.kill(2)
    copy.in_use = False
    await cluster.start_node(2, copy)
    await until(lambda: bool(cluster.nodes[2].health.flags & HealthFlag.RECOVERING))
    for _ in range(200):
        assert not cluster.nodes[1].health.flags
        await asyncio.sleep(0.05)
    assert not cluster.nodes[2].health.flags
    assert cluster.values_on_disk(key) == [b"after"] * 3


@pytest.mark.extended
async def test_recovery_waits_for_unreachable_peers_and_names_them() -> None:
    cluster = await filled_cluster()
    cluster.network.cut_off(1)
    node = await restart_empty(cluster, 2)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags == HealthFlag.RECOVERING
    assert "Waiting for a heartbeat reply from n1" in node.health.reasons[0]
    cluster.network.add_rule(Delivery.SILENT, RaisePromise, target=1)
    cluster.network.rejoin(1)
    await asyncio.sleep(60)
    assert "a promise from" in node.health.reasons[0]
    assert "n1" in node.health.reasons[0]
    cluster.network.heal()
    await wait_until_recovered(node)
    assert_replicas_equal(cluster)


async def test_two_nodes_with_state_loss_do_not_recover_from_each_other() -> None:
    """The third node is not enough, because it may have missed writes."""
    cluster = await form_cluster()
    for node_id in (1, 2):
        await cluster.kill(node_id)
    nodes = [await cluster.start_node(node_id) for node_id in (1, 2)]
    await asyncio.sleep(30)
    assert [node.health.flags for node in nodes] == [HealthFlag.RECOVERING] * 2


@pytest.mark.parametrize(("count", "replicas"), [(2, 2), (4, 4), (5, 3), (5, 5)])
async def test_recovery_works_for_other_cluster_sizes(count: int, replicas: int) -> None:
    cluster = await filled_cluster(count, replicas=replicas)
    await wait_until_recovered(await restart_empty(cluster, 1))
    for key in KEYS:
        held = {records(cluster.nodes[node_id]).get(key) for node_id in cluster.topology.replicas_of(key)}
        assert len(held) == 1, key
    assert_hash_trees_match_rows(cluster.nodes[1])


async def test_recovery_among_five_replicas_tolerates_one_peer_down() -> None:
    """Three peers promise, which is a majority of five without the recovering node."""
    cluster = await filled_cluster(5, replicas=5)
    cluster.network.cut_off(0)
    node = await restart_empty(cluster, 4)
    await wait_until_recovered(node)
    cluster.network.cut_off(3)
    assert isinstance(await cluster.put(1, KEYS[1], b"three of five"), WriteOk)


async def test_single_replica_that_has_lost_commits_waits_for_the_operator() -> None:
    cluster = await form_cluster(1)
    await cluster.put(0, b"key", b"value", needed=1)
    directory = await cluster.kill(0)
    directory.metadata[LOG_TRUNCATED_METADATA] = b"the log ends in damage"
    node = await cluster.start_node(0, directory)
    await until(lambda: "--accept-data-loss" in node.health.reason_for(HealthFlag.RECOVERING))
    assert not isinstance(await cluster.get(0, b"key"), ReadOk)


async def test_recovery_handles_inventory_pages_that_end_at_different_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partition_recovery, "PAGE_ROWS", 2)
    monkeypatch.setattr(partition_recovery, "CONCURRENT_FETCHES", 3)
    cluster = await filled_cluster()
    for number in range(40):
        await cluster.accept_on_one_replica(number % 2, b"half-%d" % number, b"on one")
    node = await restart_empty(cluster, 2)
    await wait_until_recovered(node)
    assert_replicas_equal(cluster)
    assert len(records(node)) == len(KEYS) + 40


@pytest.mark.parametrize("peers_send_blocks", [True, False])
async def test_recovery_copies_all_records_in_several_blocks_or_key_by_key(
    peers_send_blocks: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partition_recovery, "FETCH_BYTES", 1)
    cluster = await filled_cluster()
    if not peers_send_blocks:
        monkeypatch.setattr(PartitionSource, "_rejection_reason", lambda *_: "a record in the partition is corrupt")
    node = await restart_empty(cluster, 2)
    await wait_until_recovered(node)
    assert_replicas_equal(cluster)
    assert len(records(node)) == len(KEYS)


# -- Safety of earlier votes -------------------------------------------------------------------------------------------


class NaiveRecovery(PartitionRecovery):
    """An unsafe recovery that copies the peers' records without making the peers promise a ballot first."""

    async def _recover(self, partition: int) -> None:
        for node_id in self._services.other_replicas(partition):
            page = await self._rounds.send(node_id, Inventory(partition, None, 1000))
            for row in page.rows:  # type: ignore[union-attr]
                held = await self._rounds.send(node_id, ReadRecord(row.key, value=True))
                await self._restorer.restore({row.key: held.record}, NONE)  # type: ignore[union-attr]


@pytest.mark.parametrize("naive", [False, True])
async def test_accept_from_before_the_state_loss_cannot_be_chosen_after_recovery(
    naive: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Node 2 accepts a value and loses its state. The same accept reaches node 1 only after the recovery."""
    if naive:
        monkeypatch.setattr("kvstore.cluster.recovery.state_loss.PartitionRecovery", NaiveRecovery)
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"v", needed=3)
    ballot = cluster.nodes[0].ballots.next_ballot()
    late = Accept(key, Record(ballot, ballot, False, b"x"), NONE)
    for node_id in (1, 2):
        await cluster.send(node_id, Prepare(key, ballot))
    assert isinstance(await cluster.send(2, late), Accepted)
    await wait_until_recovered(await restart_empty(cluster, 2))
    x_is_acknowledged = isinstance(
        await cluster.send(1, late), Accepted
    )  # The proposer already has the vote of node 2.
    cluster.network.cut_off(1)
    read = await cluster.get(0, key)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    is_lost = x_is_acknowledged and read.record.value == b"v"
    assert is_lost == naive


async def test_promise_from_before_the_state_loss_is_still_honored() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"v", needed=3)
    older = cluster.nodes[0].ballots.next_ballot()
    newer = cluster.nodes[1].ballots.next_ballot(older)
    for node_id in (0, 2):
        assert isinstance(await cluster.send(node_id, Prepare(key, older)), Promised)
    for node_id in (1, 2):
        assert isinstance(await cluster.send(node_id, Prepare(key, newer)), Promised)
    await wait_until_recovered(await restart_empty(cluster, 2))
    assert isinstance(await cluster.send(2, Accept(key, Record(older, older, False, b"10"), NONE)), Refused)


async def test_recovery_ballot_is_above_every_issued_ballot() -> None:
    """A bad clock has pushed the ballots an hour ahead, which the node with the empty data directory does not know."""
    cluster = await form_cluster()
    ahead = ballot_of(WALL_START_MS + 3_600_000, 0, 1)
    for node_id in (0, 1, 2):
        await cluster.send(node_id, Prepare(b"some key", ahead))
    node = await restart_empty(cluster, 2)
    await wait_until_recovered(node)
    assert all(promise > ahead for promise in node.watermarks.promises.values())
    assert len(node.watermarks.promises) == cluster.topology.partitions
    assert unix_ms_of(node.ballots.next_ballot()) > unix_ms_of(ahead)


async def test_purged_key_does_not_return_from_an_old_data_directory() -> None:
    cluster = await filled_cluster()
    old = copy_directory(cluster.nodes[2])
    purged = KEYS[7]
    await cluster.kill(2)
    partition = cluster.nodes[0].trees.partition_of(purged)
    watermark = cluster.nodes[0].ballots.next_ballot()
    for node_id in (0, 1):
        node = cluster.nodes[node_id]
        deletion = Record(watermark - 1024, watermark - 1024, False, None)
        assert isinstance(await cluster.send(node_id, Accept(purged, deletion, NONE)), Accepted)
        _, ticket = await node.replica.partitions.purge(partition, watermark, 0)
        await node.commits.wait(ticket)
        assert purged not in node.engine.directory.states
        node.state_loss.peers.note_commit_sequence(2, cluster.nodes[2].state_loss.boot_id, old.commit_sequence + 1)
    node = await cluster.start_node(2, old)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    await wait_until_recovered(node)
    assert purged not in records(node)
    assert node.watermarks.gc_watermarks[partition] == watermark
    assert_hash_trees_match_rows(node)
    reply = await cluster.send(2, Prepare(purged, node.ballots.next_ballot()))
    assert isinstance(reply, Promised)
    assert reply.watermark == watermark


async def test_inventory_waits_for_accepts_that_are_not_yet_committed() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    node = cluster.nodes[0]
    node.disk_ready.clear()
    ballot = node.ballots.next_ballot()
    accepting = asyncio.create_task(cluster.send(0, Accept(key, Record(ballot, ballot, False, b"x"), NONE)))
    await asyncio.sleep(HUNG_S / 4)
    listing = asyncio.create_task(cluster.send(0, Inventory(node.trees.partition_of(key), None, 10)))  # type: ignore[arg-type]
    await asyncio.sleep(HUNG_S / 4)
    assert not accepting.done()
    assert not listing.done()
    node.disk_ready.set()
    assert [row.ballot for row in (await listing).rows] == [ballot]  # type: ignore[union-attr]
    assert isinstance(await accepting, Accepted)
