"""Tests the startup check. A starting node serves nothing until its peers confirm that it has lost no state."""

import asyncio

import pytest

from kvstore.cluster.membership.directory_state import PEERS, RECOVERY, UNVERIFIED_FROM
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.remembered_peers import PERSIST_AFTER_COMMITS, RememberedPeers
from kvstore.cluster.membership.topology import initial_topology
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, WriteOk
from kvstore.cluster.monitors.sickness import IDLE_PROBE_S
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply, RememberedState
from kvstore.cluster.protocol.messages.replication import Accept, Forward, Prepare, ReadRecord, Unhealthy
from kvstore.cluster.recovery.startup_check import CountQuality, StartupCheck, StateIntegrity
from kvstore.cluster.recovery.state_loss import PERSIST_CHECK_S
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.integration.cluster.replica_helpers import copy_directory, wait_until_recovered
from tests.simulation.fault_injector import commits_heard
from tests.support.in_process_cluster import Cluster, Delivery, Node, form_cluster, until
from tests.support.memory_engine import MemoryDirectory

WAIT_S = 5.0


def new_check(members: int = 3, *, initial_sequence: int = 100, is_copied: bool = False) -> StartupCheck:
    addresses = {f"n{node_id}": ("localhost", 7000 + node_id) for node_id in range(members)}
    topology = initial_topology("test", addresses, {}, replicas=members, partitions=1)
    return StartupCheck(0, lambda: topology, incarnation="mine", initial_sequence=initial_sequence, is_copied=is_copied)


def remembered(commit_sequence: int, incarnation: str = "mine") -> RememberedState:
    return RememberedState(incarnation, commit_sequence)


def reply_with(state: RememberedState | None, flags: int = 0, **fields: int) -> HeartbeatReply:
    return HeartbeatReply(0, 0, flags, state, **fields)


# -- StartupCheck ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("members", "replies"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2)])
def test_check_needs_replies_from_a_majority(members: int, replies: int) -> None:
    check = new_check(members)
    for node_id in range(1, replies + 1):
        assert check.evaluate() is StateIntegrity.UNVERIFIED
        check.record_reply(node_id, reply_with(None))
    assert check.evaluate() is StateIntegrity.INTACT


def test_held_node_counts_as_lost_once_no_member_can_verify_it() -> None:
    check = new_check(initial_sequence=0)
    check.hold_reason = lambda: "n1 has a cluster"
    assert check.record_reply(1, reply_with(None, HealthFlag.RECOVERING)) is StateIntegrity.UNVERIFIED
    assert check.record_reply(2, reply_with(None, HealthFlag.UNVERIFIED)) is StateIntegrity.LOST


def test_peer_that_replies_twice_counts_once() -> None:
    check = new_check(5)
    check.record_reply(1, reply_with(None))
    assert check.record_reply(1, reply_with(None)) is StateIntegrity.UNVERIFIED
    assert "n2, n3, n4" in check.waiting_message


@pytest.mark.parametrize(
    ("reply", "integrity"),
    [
        (None, StateIntegrity.INTACT),
        (remembered(100), StateIntegrity.INTACT),
        (remembered(101), StateIntegrity.LOST),
        (remembered(1, "another's"), StateIntegrity.LOST),
        (RememberedState("mine", 1, is_superseded=True), StateIntegrity.LOST),
        (RememberedState("mine", 1, was_recovering=True), StateIntegrity.LOST),
    ],
)
def test_state_is_lost_if_a_peer_remembers_a_later_or_different_state(
    reply: RememberedState | None, integrity: StateIntegrity
) -> None:
    assert new_check().record_reply(1, reply_with(reply)) is integrity


def test_late_reply_can_still_prove_state_loss() -> None:
    check = new_check()
    check.record_reply(1, reply_with(None))
    assert check.record_reply(2, reply_with(remembered(101))) is StateIntegrity.LOST


def test_reply_from_a_recovering_peer_is_ignored() -> None:
    check = new_check()
    assert check.record_reply(1, reply_with(remembered(101), HealthFlag.RECOVERING)) is StateIntegrity.UNVERIFIED
    assert check.record_reply(1, reply_with(None, HealthFlag.RECOVERING)) is StateIntegrity.UNVERIFIED
    assert check.record_reply(2, reply_with(None)) is StateIntegrity.INTACT
    assert check.record_reply(1, reply_with(remembered(1, "another's"), HealthFlag.RECOVERING)) is StateIntegrity.INTACT


def test_unverified_peer_can_prove_state_loss_only_after_it_is_verified() -> None:
    check = new_check()
    assert check.record_reply(1, reply_with(remembered(101), HealthFlag.UNVERIFIED)) is StateIntegrity.UNVERIFIED
    assert "n1" in check.waiting_message
    assert check.record_reply(1, reply_with(remembered(101))) is StateIntegrity.LOST
    assert new_check().record_reply(1, reply_with(remembered(100), HealthFlag.UNVERIFIED)) is StateIntegrity.INTACT, (
        "all nodes of a cluster may be unverified together"
    )


def test_empty_reply_counts_only_if_the_peer_has_stored_the_query() -> None:
    """Otherwise the peer could give the same reply to another data directory. A nonempty reply counts at once."""
    check = new_check()
    assert check.record_reply(1, reply_with(None, is_remembered_on_disk=False)) is StateIntegrity.UNVERIFIED
    assert "n1" in check.waiting_message
    assert check.record_reply(1, reply_with(None, is_remembered_on_disk=True)) is StateIntegrity.INTACT
    assert new_check().record_reply(1, reply_with(remembered(101), is_remembered_on_disk=False)) is StateIntegrity.LOST


@pytest.mark.parametrize(
    ("qualities", "integrity"),
    [
        ((CountQuality.EXACT, CountQuality.EXACT), StateIntegrity.INTACT),
        ((CountQuality.EXACT, CountQuality.LOWER_BOUND), StateIntegrity.LOST),
        (
            (CountQuality.UNRELIABLE, CountQuality.LOWER_BOUND),
            StateIntegrity.INTACT,
        ),  # Too few peers could recover it.
        ((CountQuality.LOWER_BOUND,), StateIntegrity.INTACT),
    ],
)
def test_copied_data_directory_counts_as_outdated_unless_the_peers_have_exact_counts(
    qualities: tuple[CountQuality, ...], integrity: StateIntegrity
) -> None:
    check = new_check(len(qualities) + 1, is_copied=True)
    for node_id, quality in enumerate(qualities, 1):
        check.record_reply(node_id, reply_with(remembered(100), count_quality=quality))
    assert check.integrity is integrity


def test_after_recovery_only_a_superseding_process_proves_state_loss() -> None:
    check = new_check()
    check.record_reply(1, reply_with(remembered(1, "another's")))
    check.mark_recovered()
    assert check.record_reply(2, reply_with(remembered(1, "another's"))) is StateIntegrity.INTACT
    assert check.record_reply(2, reply_with(RememberedState("mine", 1, was_recovering=True))) is StateIntegrity.INTACT
    assert check.record_reply(2, reply_with(RememberedState("mine", 1, is_superseded=True))) is StateIntegrity.LOST


# -- RememberedPeers ---------------------------------------------------------------------------------------------------


def test_run_gets_the_state_from_before_it_started() -> None:
    """The run's own reports must neither count against it nor hide what it has lost."""
    peers = RememberedPeers(None)
    assert peers.state_before(1, boot=7) is None
    peers.note_full_member(1, "directory", 7, 1000)
    assert peers.state_before(1, boot=7) is None
    assert peers.state_before(1, boot=8) == RememberedState("directory", 1000)
    peers.note_full_member(1, "directory", 8, 50)
    peers.note_commit_sequence(1, 8, 2000)
    assert peers.state_before(1, boot=8) == RememberedState("directory", 1000)
    assert RememberedPeers(peers.pack()).state_before(1, boot=8) == RememberedState("directory", 1000)
    assert peers.state_before(1, boot=9) == RememberedState("directory", 2000)


def test_superseded_run_is_told_so_and_never_becomes_the_newest_again() -> None:
    peers = RememberedPeers(None)
    peers.note_full_member(1, "directory", 7, 10)
    peers.note_full_member(1, "directory", 8, 20)
    assert peers.state_before(1, boot=7) == RememberedState("directory", 20, is_superseded=True)
    peers.note_full_member(1, "directory", 7, 30)
    assert peers.state_before(1, boot=8) == RememberedState("directory", 10)
    assert peers.state_before(1, boot=9) == RememberedState("directory", 20)


def test_unfinished_recovery_is_reported_to_every_other_run_until_one_finishes() -> None:
    """A recovering run votes on its recovered partitions, and no earlier data directory has those votes."""
    peers = RememberedPeers(None)
    peers.note_full_member(1, "directory", 7, 10)
    peers.note_recovering(1, 8)
    peers.note_commit_sequence(1, 8, 5000)
    assert peers.state_before(1, boot=8) == RememberedState("directory", 10)
    assert peers.should_persist(lambda _: False)
    assert RememberedPeers(peers.pack()).state_before(1, boot=9) == RememberedState(
        "directory", 10, was_recovering=True
    )
    peers.note_full_member(1, "directory", 7, 10)  # This message arrives late.
    peers.note_recovering(1, 9)
    peers.note_recovering(1, 8)  # This message arrives late.
    assert peers.state_before(1, boot=10) == RememberedState("directory", 10, was_recovering=True)
    peers.note_full_member(1, "new", 11, 20)
    peers.note_recovering(1, 9)  # This message arrives late.
    assert peers.state_before(1, boot=12) == RememberedState("new", 20)
    peers.note_recovering(1, 11)
    assert peers.state_before(1, boot=12) == RememberedState("new", 20, was_recovering=True)


def test_recovering_run_is_recorded_even_without_an_earlier_record() -> None:
    peers = RememberedPeers(None)
    peers.note_recovering(1, 8)
    assert peers.state_before(1, boot=8) is None
    state = peers.state_before(1, boot=9)
    assert state is not None
    assert state.was_recovering


def test_unknown_peer_is_recorded_when_it_queries() -> None:
    """The peer's commit sequence counts only once it is a full member, so commits during its check cannot count against
    it.
    """
    peers = RememberedPeers(None)
    peers.note_query(1, "directory", 7)
    assert peers.must_persist(1)
    peers.note_commit_sequence(1, 7, 30)
    assert peers.state_before(1, boot=7) is None
    assert RememberedPeers(peers.pack()).state_before(1, boot=8) == RememberedState("directory", 0)
    assert not peers.must_persist(1)
    peers.note_query(1, "another", 8)
    assert peers.state_before(1, boot=9) == RememberedState("directory", 0), "a query must not overwrite the record"
    peers.note_full_member(1, "directory", 7, 20)
    assert peers.state_before(1, boot=7) is None
    assert peers.state_before(1, boot=8) == RememberedState("directory", 30)
    assert peers.should_persist(lambda _: False)


def test_new_directory_or_recovery_must_be_persisted_at_once_but_progress_need_not() -> None:
    peers = RememberedPeers(None)
    assert not peers.must_persist(1)
    peers.note_full_member(1, "directory", 7, 10)
    assert peers.must_persist(1)
    peers.pack()
    peers.note_full_member(1, "directory", 8, 1000)
    assert not peers.must_persist(1)
    peers.note_recovering(1, 9)
    assert peers.must_persist(1)
    peers.pack()
    peers.note_full_member(1, "another", 10, 1)
    assert peers.must_persist(1)


def test_commit_sequence_counts_only_for_the_run_that_reported_it() -> None:
    peers = RememberedPeers(None)
    peers.note_full_member(1, "directory", 7, 10)
    peers.note_commit_sequence(1, 7, 30)
    peers.note_commit_sequence(1, 7, 20)
    assert peers.state_before(1, boot=9) == RememberedState("directory", 30)
    peers.note_commit_sequence(1, 8, 500)
    assert peers.state_before(1, boot=9) == RememberedState("directory", 30)
    peers.note_full_member(1, "directory", 8, 40)
    assert peers.state_before(1, boot=9) == RememberedState("directory", 500)


def test_progress_is_persisted_after_enough_commits_or_when_the_peer_goes_down() -> None:
    peers = RememberedPeers(None)

    def is_never_down(_):
        return False

    def is_always_down(_):
        return True

    assert not peers.should_persist(is_always_down)
    peers.note_full_member(1, "directory", 7, 10)
    assert peers.should_persist(is_never_down)
    peers.pack()
    assert not peers.should_persist(is_always_down)
    peers.note_commit_sequence(1, 7, 10 + PERSIST_AFTER_COMMITS - 1)
    assert not peers.should_persist(is_never_down)
    assert peers.should_persist(is_always_down)
    peers.note_commit_sequence(1, 7, 10 + PERSIST_AFTER_COMMITS)
    assert peers.should_persist(is_never_down)


# -- Whole nodes -------------------------------------------------------------------------------------------------------


async def restart_alone(cluster: Cluster, node_id: int) -> Node:
    """Restart the node on its data directory, and drop all its heartbeats."""
    directory = await cluster.kill(node_id)
    cluster.network.add_rule(Delivery.SILENT, Heartbeat, source=node_id)
    return await cluster.start_node(node_id, directory)


async def test_new_cluster_is_ready_at_once() -> None:
    began_s = asyncio.get_running_loop().time()
    cluster = await form_cluster()
    assert asyncio.get_running_loop().time() - began_s < 0.1
    assert not any(node.health.flags for node in cluster.nodes)


@pytest.mark.usefixtures("stored_order")
async def test_unverified_node_rejects_all_replica_requests() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(2)
    await cluster.put(0, key, b"value")
    node = await restart_alone(cluster, 2)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags == HealthFlag.UNVERIFIED
    assert "Waiting for: n0, n1" in node.health.reasons[0]
    ballot = node.ballots.next_ballot()
    for request in (
        ReadRecord(key, value=True),
        Prepare(key, ballot),
        Accept(key, Record(ballot, ballot, False, b"x"), NONE),
        Forward(key, READ_BACK, 2, 5000),
    ):
        assert isinstance(await cluster.send(2, request), Unhealthy), request  # type: ignore[arg-type]
    for level in (Level.STRONG, Level.EVENTUAL):
        read = await cluster.get(2, key, level=level)
        assert isinstance(read, ReadOk), level
        assert "n2" not in read.replicas
    assert isinstance(await cluster.put(0, key, b"without it"), WriteOk)
    cluster.network.heal()
    await wait_until_recovered(node)
    assert isinstance(await cluster.put(0, key, b"with all", needed=3), WriteOk)


async def test_one_reply_verifies_a_node_in_a_cluster_of_three() -> None:
    cluster = await form_cluster()
    directory = await cluster.kill(2)
    cluster.network.add_rule(Delivery.SILENT, source=2, target=1)
    await wait_until_recovered(await cluster.start_node(2, directory))


async def test_ordinary_restart_is_not_mistaken_for_state_loss() -> None:
    """The commit sequence numbers that the node reports during a run are above the number that it started with."""
    cluster = await form_cluster()
    node = cluster.nodes[2]
    for number in range(30):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    for _ in range(3):
        directory = await cluster.kill(2)
        node = await cluster.start_node(2, directory)
        await wait_until_recovered(node)
        for number in range(30):
            await cluster.put(0, b"key-%d" % number, b"again", needed=3)
        await asyncio.sleep(WAIT_S)
        assert not node.health.flags
        assert RECOVERY not in node.engine.directory.metadata


async def test_commits_of_an_unverified_run_do_not_hide_an_outdated_data_directory() -> None:
    """Otherwise repeated failed starts would push the commit sequence past what the peers remember."""
    cluster = await form_cluster()
    old = copy_directory(cluster.nodes[2])
    for number in range(10):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    highest = cluster.nodes[2].engine.commit_sequence
    await cluster.kill(2)
    cluster.network.add_rule(Delivery.SILENT, source=2)
    node = await cluster.start_node(2, old)
    while node.engine.commit_sequence <= highest:
        await node.commits.wait(node.commits.set_metadata("some", b"value"))
    assert int(old.metadata[UNVERIFIED_FROM]) < highest
    await cluster.kill(2)
    node = await cluster.start_node(2, old)
    assert node.state_loss.startup_check.integrity is StateIntegrity.UNVERIFIED
    cluster.network.heal()
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)


async def test_late_proof_of_state_loss_sends_a_verified_node_into_recovery() -> None:
    cluster = await form_cluster(5, replicas=5)
    old = copy_directory(cluster.nodes[4])
    await cluster.kill(4)
    for node_id in (0, 1):  # These two peers have lost their peers.
        cluster.nodes[node_id].state_loss.peers = RememberedPeers(None)
    cluster.nodes[2].state_loss.peers.note_commit_sequence(4, cluster.nodes[4].state_loss.boot_id, 10_000)
    cluster.network.cut_off(2)
    cluster.network.cut_off(3)
    node = await cluster.start_node(4, old)
    await wait_until_recovered(node)
    cluster.network.rejoin(2)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    assert "n2 has seen 10000 commits" in " ".join(node.health.reasons)
    cluster.network.rejoin(3)
    await wait_until_recovered(node)


async def test_node_with_state_loss_does_not_overwrite_its_record_on_peers() -> None:
    cluster = await form_cluster()
    for number in range(10):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    boot, sequence = cluster.nodes[2].state_loss.commit_position()
    await cluster.kill(2)
    cluster.network.cut_off(1)  # Recovery needs both peers.
    node = await cluster.start_node(2)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags == HealthFlag.RECOVERING
    state = cluster.nodes[0].state_loss.peers.state_before(2, boot + 1)
    assert state is not None
    assert state.commit_sequence >= sequence
    assert state.incarnation != node.engine.incarnation


async def test_two_processes_on_copies_of_one_data_directory_are_detected() -> None:
    """The copy passes the check. The first process then learns that it was superseded."""
    cluster = await form_cluster()
    first = cluster.nodes[2]
    copy = copy_directory(first)
    await cluster.add(2, directory=copy)
    await cluster.nodes[2].load()
    await cluster.nodes[2].start()
    await until(lambda: first.health.flags & HealthFlag.RECOVERING)
    assert "another process running as this member" in " ".join(first.health.reasons)


@pytest.mark.usefixtures("slow_background_checks")
@pytest.mark.extended
async def test_remembered_peers_are_persisted_and_idle_nodes_do_not_trigger_each_other() -> None:
    cluster = await form_cluster()
    for number in range(3 * PERSIST_AFTER_COMMITS):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    await asyncio.sleep(3 * PERSIST_CHECK_S)
    for node in cluster.nodes:
        written = RememberedPeers(node.engine.directory.metadata[PEERS])
        for other in cluster.nodes:
            if other is not node:
                assert commits_heard(written, other.node_id) > other.engine.commit_sequence - 2 * PERSIST_AFTER_COMMITS
    saved = set()
    for _ in range(600):
        saved.add(cluster.nodes[0].engine.directory.metadata[PEERS])
        await asyncio.sleep(1)
    disk_probes_of_peers = 2 * 600 / IDLE_PROBE_S
    assert len(saved) <= disk_probes_of_peers / PERSIST_AFTER_COMMITS


async def test_record_of_a_peer_is_persisted_when_the_peer_goes_down() -> None:
    cluster = await form_cluster()
    await asyncio.sleep(2 * PERSIST_CHECK_S)
    await cluster.put(0, b"key", b"value", needed=3)
    highest = cluster.nodes[2].engine.commit_sequence
    await cluster.kill(2)
    await asyncio.sleep(2 * PERSIST_CHECK_S)
    assert commits_heard(RememberedPeers(cluster.nodes[0].engine.directory.metadata[PEERS]), 2) >= highest


async def test_every_acknowledgement_updates_the_remembered_peers() -> None:
    """The next heartbeat would come too late."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    for node in cluster.nodes:
        cluster.network.add_rule(Delivery.SILENT, Heartbeat, source=node.node_id)
    for number in range(5):
        before = cluster.nodes[2].engine.commit_sequence
        await cluster.put(0, key, b"%d" % number, needed=3)
        assert commits_heard(cluster.nodes[0].state_loss.peers, 2) > before


async def test_single_member_verifies_itself() -> None:
    cluster = await form_cluster(1)
    await cluster.put(0, b"key", b"value", needed=1)
    directory = await cluster.kill(0)
    await wait_until_recovered(await cluster.start_node(0, directory))


# -- A data directory that is lost soon after it was created -----------------------------------------------------------


async def crash(cluster: Cluster, node_id: int) -> MemoryDirectory:
    """Kill the node as kill -9 would, and return a data directory with only what was committed at that moment."""
    directory = copy_directory(cluster.nodes[node_id])
    await cluster.kill(node_id)
    return directory


async def test_state_loss_right_after_cluster_formation_is_detected_by_a_peer_that_crashed() -> None:
    """Nodes 1 and 2 crash at once, node 2 loses its data directory, and node 0 is cut off."""
    cluster = await form_cluster()
    cluster.network.cut_off(0)
    await crash(cluster, 2)
    await cluster.start_node(1, await crash(cluster, 1))
    node = await cluster.start_node(2)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    assert "n1 knows this member with another data directory" in node.health.reasons[0]
    cluster.network.rejoin(0)
    await wait_until_recovered(node)


async def test_startup_query_counts_only_after_the_peer_has_committed_it() -> None:
    """The disk of node 0 is stalled. After a crash, node 0 would also approve another data directory of node 1."""
    cluster = await form_cluster(2)
    for node_id in (0, 1):
        await cluster.kill(node_id)
    for node_id in (0, 1):
        await cluster.add(node_id)
    cluster.network.heal()
    cluster.nodes[0].disk_ready.clear()
    for node in cluster.nodes:
        await node.load()
        await node.start()
    await asyncio.sleep(WAIT_S)
    assert cluster.nodes[1].health.flags == HealthFlag.UNVERIFIED
    assert "Waiting for: n0" in cluster.nodes[1].health.reasons[0]
    cluster.nodes[0].disk_ready.set()
    for node in cluster.nodes:
        await wait_until_recovered(node)


async def test_recovery_ends_only_after_the_node_has_relearned_its_peers() -> None:
    """Otherwise node 2 would have no record of node 1, and could not detect a state loss on node 1."""
    cluster = await form_cluster()
    await cluster.kill(2)
    cluster.network.add_rule(Delivery.SILENT, Heartbeat, source=1, target=2)
    node = await cluster.start_node(2)
    await asyncio.sleep(WAIT_S)
    assert node.health.flags == HealthFlag.RECOVERING
    assert "for a heartbeat reply from n1" in node.health.reasons[0]
    cluster.network.heal()
    await wait_until_recovered(node)
    cluster.network.cut_off(0)
    await crash(cluster, 1)
    await cluster.start_node(2, await crash(cluster, 2))
    lost = await cluster.start_node(1)
    await until(lambda: lost.health.flags & HealthFlag.RECOVERING)


async def test_reply_to_a_heartbeat_from_before_recovery_is_ignored() -> None:
    """A heartbeat of the new run overtook the old heartbeat, so the reply says that the old run is superseded."""
    cluster = await form_cluster()
    await cluster.kill(2)
    node = await cluster.start_node(2)
    before = node.state_loss.boot_id
    await until(lambda: node.state_loss.boot_id != before and not node.health.flags)
    superseded = HeartbeatReply(node.clock.wall_ms(), 1, 0, RememberedState("other", 1, is_superseded=True))
    node.state_loss.on_heartbeat_reply(0, superseded, node.clock.monotonic_s(), before)
    assert not node.health.flags
    node.state_loss.on_heartbeat_reply(0, superseded, node.clock.monotonic_s(), node.state_loss.boot_id)
    assert node.health.flags & HealthFlag.RECOVERING
