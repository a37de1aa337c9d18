"""A node that starts takes part in nothing until others have said that its memory is whole."""

from __future__ import annotations

import asyncio
from copy import deepcopy

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.peer_history import PEERS, PERSIST_AFTER_COMMITS, PeerHistory
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, WriteOk
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat, HeartbeatReply, RememberedState
from kvstore.cluster.protocol.messages import Accept, Forward, Prepare, ReadRecord, Unhealthy
from kvstore.cluster.recovery.startup_check import UNVERIFIED_FROM, HistoryQuality, StartupCheck, StateIntegrity
from kvstore.cluster.recovery.state_loss import PERSIST_CHECK_S
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.simulation.fault_injector import commits_heard
from tests.support.in_process_cluster import Cluster, Fate, Node, form_cluster, until
from tests.support.memory_engine import MemoryDirectory

BARS = HealthFlag.UNVERIFIED | HealthFlag.RECOVERING
LONG_S = 5.0


def verification(members: int = 3, *, began_with: int = 100) -> StartupCheck:
    return StartupCheck(
        0, lambda: range(members), lambda node_id: f"n{node_id}", incarnation="mine", initial_sequence=began_with
    )


def remembered(commit_sequence: int, incarnation: str = "mine") -> RememberedState:
    return RememberedState(incarnation, commit_sequence)


# -- what is compared --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("members", "answers"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2)])
def test_a_majority_has_to_answer(members: int, answers: int) -> None:
    asking = verification(members)
    for node_id in range(1, answers + 1):
        assert asking.evaluate() is StateIntegrity.UNVERIFIED
        asking.record_reply(node_id, None)
    assert asking.evaluate() is StateIntegrity.INTACT


def test_one_who_answers_twice_counts_once() -> None:
    asking = verification(5)
    asking.record_reply(1, None)
    assert asking.record_reply(1, None) is StateIntegrity.UNVERIFIED
    assert "n2, n3, n4" in asking.waiting_message


@pytest.mark.parametrize(
    ("answer", "standing"),
    [
        (None, StateIntegrity.INTACT),
        (remembered(100), StateIntegrity.INTACT),
        (remembered(101), StateIntegrity.LOST),
        (remembered(1, "another's"), StateIntegrity.LOST),
        (RememberedState("mine", 1, is_superseded=True), StateIntegrity.LOST),
        (RememberedState("mine", 1, was_recovering=True), StateIntegrity.LOST),
    ],
)
def test_who_remembers_more_contradicts(answer: RememberedState | None, standing: StateIntegrity) -> None:
    assert verification().record_reply(1, answer) is standing


def test_a_contradiction_counts_however_late() -> None:
    asking = verification()
    asking.record_reply(1, None)
    assert asking.record_reply(2, remembered(101)) is StateIntegrity.LOST


def test_one_that_lost_its_memory_has_no_word_about_others() -> None:
    asking = verification()
    assert asking.record_reply(1, remembered(101), HealthFlag.RECOVERING) is StateIntegrity.UNVERIFIED
    assert asking.record_reply(1, None, HealthFlag.RECOVERING) is StateIntegrity.UNVERIFIED
    assert asking.record_reply(2, None) is StateIntegrity.INTACT
    assert asking.record_reply(1, remembered(1, "another's"), HealthFlag.RECOVERING) is StateIntegrity.INTACT


def test_one_that_may_have_gone_back_in_time_is_believed_once_it_is_whole() -> None:
    asking = verification()
    assert asking.record_reply(1, remembered(101), HealthFlag.UNVERIFIED) is StateIntegrity.UNVERIFIED
    assert "n1" in asking.waiting_message
    assert asking.record_reply(1, remembered(101)) is StateIntegrity.LOST
    assert verification().record_reply(1, remembered(100), HealthFlag.UNVERIFIED) is StateIntegrity.INTACT, (
        "a cluster starts as one"
    )


def test_nothing_from_one_that_may_forget_the_question_is_no_answer() -> None:
    """It would say the same to the next folder. What it does remember counts at once."""
    asking = verification()
    assert asking.record_reply(1, None, is_history_durable=False) is StateIntegrity.UNVERIFIED
    assert "n1" in asking.waiting_message
    assert asking.record_reply(1, None, is_history_durable=True) is StateIntegrity.INTACT
    assert verification().record_reply(1, remembered(101), is_history_durable=False) is StateIntegrity.LOST


@pytest.mark.parametrize(
    ("recalls", "standing"),
    [
        ((HistoryQuality.EXACT, HistoryQuality.EXACT), StateIntegrity.INTACT),
        ((HistoryQuality.EXACT, HistoryQuality.LOWER_BOUND), StateIntegrity.LOST),
        ((HistoryQuality.UNRELIABLE, HistoryQuality.LOWER_BOUND), StateIntegrity.INTACT),  # too few could do without it
        ((HistoryQuality.LOWER_BOUND,), StateIntegrity.INTACT),
    ],
)
def test_a_copied_folder_is_older_unless_the_others_know_how_far_it_was(
    recalls: tuple[HistoryQuality, ...], standing: StateIntegrity
) -> None:
    members = range(len(recalls) + 1)
    asking = StartupCheck(
        0,
        lambda: members,
        lambda node_id: f"n{node_id}",
        incarnation="mine",
        initial_sequence=100,
        replica_sets=lambda: [members],
    )
    for node_id, recall in enumerate(recalls, 1):
        asking.record_reply(node_id, remembered(100), history_quality=recall)
    assert asking.integrity is standing


def test_after_a_recovery_only_another_process_counts() -> None:
    asking = verification()
    asking.record_reply(1, remembered(1, "another's"))
    asking.mark_recovered()
    assert asking.record_reply(2, remembered(1, "another's")) is StateIntegrity.INTACT
    assert asking.record_reply(2, RememberedState("mine", 1, was_recovering=True)) is StateIntegrity.INTACT
    assert asking.record_reply(2, RememberedState("mine", 1, is_superseded=True)) is StateIntegrity.LOST


# -- what is remembered ------------------------------------------------------------------------------------------


def test_a_run_is_told_what_was_remembered_before_it() -> None:
    """What it said itself meanwhile must neither count against it nor hide what it forgot."""
    memory = PeerHistory(None)
    assert memory.history_for(1, boot=7) is None
    memory.note_full_member(1, "folder", 7, 1000)
    assert memory.history_for(1, boot=7) is None
    assert memory.history_for(1, boot=8) == RememberedState("folder", 1000)
    memory.note_full_member(1, "folder", 8, 50)
    memory.note_commit_sequence(1, 8, 2000)
    assert memory.history_for(1, boot=8) == RememberedState("folder", 1000)
    assert PeerHistory(memory.pack()).history_for(1, boot=8) == RememberedState("folder", 1000)
    assert memory.history_for(1, boot=9) == RememberedState("folder", 2000)


def test_the_run_that_another_one_replaced_is_told_so_and_is_not_taken_for_the_newest_again() -> None:
    memory = PeerHistory(None)
    memory.note_full_member(1, "folder", 7, 10)
    memory.note_full_member(1, "folder", 8, 20)
    assert memory.history_for(1, boot=7) == RememberedState("folder", 20, is_superseded=True)
    memory.note_full_member(1, "folder", 7, 30)
    assert memory.history_for(1, boot=8) == RememberedState("folder", 10)
    assert memory.history_for(1, boot=9) == RememberedState("folder", 20)


def test_while_a_run_recovers_any_other_is_told_so_until_one_has_finished() -> None:
    """It votes for the partitions that it has done, and no folder that was remembered before knows of that."""
    memory = PeerHistory(None)
    memory.note_full_member(1, "folder", 7, 10)
    memory.note_recovering(1, 8)
    memory.note_commit_sequence(1, 8, 5000)
    assert memory.history_for(1, boot=8) == RememberedState("folder", 10)
    assert memory.should_persist(lambda _: False)
    assert PeerHistory(memory.pack()).history_for(1, boot=9) == RememberedState("folder", 10, was_recovering=True)
    memory.note_full_member(1, "folder", 7, 10)  # late
    memory.note_recovering(1, 9)
    memory.note_recovering(1, 8)  # late
    assert memory.history_for(1, boot=10) == RememberedState("folder", 10, was_recovering=True)
    memory.note_full_member(1, "new", 11, 20)
    memory.note_recovering(1, 9)  # late
    assert memory.history_for(1, boot=12) == RememberedState("new", 20)
    memory.note_recovering(1, 11)
    assert memory.history_for(1, boot=12) == RememberedState("new", 20, was_recovering=True)


def test_a_run_that_recovers_is_remembered_where_nothing_was() -> None:
    memory = PeerHistory(None)
    memory.note_recovering(1, 8)
    assert memory.history_for(1, boot=8) is None
    told = memory.history_for(1, boot=9)
    assert told is not None
    assert told.was_recovering


def test_one_of_whom_nothing_is_remembered_is_noted_when_it_asks() -> None:
    """Its sequence counts once it is full: what it commits while it asks must not be held against it."""
    memory = PeerHistory(None)
    memory.note_query(1, "folder", 7)
    assert memory.must_persist(1)
    memory.note_commit_sequence(1, 7, 30)
    assert memory.history_for(1, boot=7) is None
    assert PeerHistory(memory.pack()).history_for(1, boot=8) == RememberedState("folder", 0)
    assert not memory.must_persist(1)
    memory.note_query(1, "another", 8)
    assert memory.history_for(1, boot=9) == RememberedState("folder", 0), (
        "who asks does not hide what it is measured by"
    )
    memory.note_full_member(1, "folder", 7, 20)
    assert memory.history_for(1, boot=7) is None
    assert memory.history_for(1, boot=8) == RememberedState("folder", 30)
    assert memory.should_persist(lambda _: False)


def test_another_folder_and_a_recovery_are_news_and_growth_is_none() -> None:
    memory = PeerHistory(None)
    assert not memory.must_persist(1)
    memory.note_full_member(1, "folder", 7, 10)
    assert memory.must_persist(1)
    memory.pack()
    memory.note_full_member(1, "folder", 8, 1000)
    assert not memory.must_persist(1)
    memory.note_recovering(1, 9)
    assert memory.must_persist(1)
    memory.pack()
    memory.note_full_member(1, "another", 10, 1)
    assert memory.must_persist(1)


def test_what_a_frame_says_counts_for_its_run_only() -> None:
    memory = PeerHistory(None)
    memory.note_full_member(1, "folder", 7, 10)
    memory.note_commit_sequence(1, 7, 30)
    memory.note_commit_sequence(1, 7, 20)
    assert memory.history_for(1, boot=9) == RememberedState("folder", 30)
    memory.note_commit_sequence(1, 8, 500)
    assert memory.history_for(1, boot=9) == RememberedState("folder", 30)
    memory.note_full_member(1, "folder", 8, 40)
    assert memory.history_for(1, boot=9) == RememberedState("folder", 500)


def test_growth_is_written_now_and_then() -> None:
    memory = PeerHistory(None)

    def present(_):
        return False

    def away(_):
        return True

    assert not memory.should_persist(away)
    memory.note_full_member(1, "folder", 7, 10)
    assert memory.should_persist(present)
    memory.pack()
    assert not memory.should_persist(away)
    memory.note_commit_sequence(1, 7, 10 + PERSIST_AFTER_COMMITS - 1)
    assert not memory.should_persist(present)
    assert memory.should_persist(away)
    memory.note_commit_sequence(1, 7, 10 + PERSIST_AFTER_COMMITS)
    assert memory.should_persist(present)


# -- nodes -------------------------------------------------------------------------------------------------------


async def settled(node: Node) -> None:
    await until(lambda: not node.health.flags & BARS)


async def restart_alone(cluster: Cluster, node_id: int) -> Node:
    """The node starts anew on its folder, and nobody answers its heartbeats."""
    folder = await cluster.end(node_id)
    cluster.network.treat(Fate.SILENT, Heartbeat, source=node_id)
    return await cluster.begin(node_id, folder)


async def test_a_new_cluster_is_ready_at_once() -> None:
    began_s = asyncio.get_running_loop().time()
    cluster = await form_cluster()
    assert asyncio.get_running_loop().time() - began_s < 0.1
    assert not any(node.health.flags for node in cluster.nodes)


async def test_a_node_that_nobody_has_answered_refuses_everything() -> None:
    cluster = await form_cluster()
    key = cluster.key_led_by(2)
    await cluster.put(0, key, b"value")
    node = await restart_alone(cluster, 2)
    await asyncio.sleep(LONG_S)
    assert node.health.flags == HealthFlag.UNVERIFIED
    assert "Waiting for: n0, n1" in node.health.reasons[0]
    ballot = node.ballots.next_ballot()
    for request in (
        ReadRecord(key, value=True),
        Prepare(key, ballot),
        Accept(key, Record(ballot, ballot, False, b"x"), NONE),
        Forward(key, READ_BACK, 2, 5000),
    ):
        assert isinstance(await cluster.ask(2, request), Unhealthy), request  # type: ignore[arg-type]
    for level in (Level.STRONG, Level.EVENTUAL):
        read = await cluster.get(2, key, level=level)
        assert isinstance(read, ReadOk), level
        assert "n2" not in read.replicas
    assert isinstance(await cluster.put(0, key, b"without it"), WriteOk)
    cluster.network.heal()
    await settled(node)
    assert isinstance(await cluster.put(0, key, b"with all", needed=3), WriteOk)


async def test_one_answer_of_two_is_enough_among_three() -> None:
    cluster = await form_cluster()
    folder = await cluster.end(2)
    cluster.network.treat(Fate.SILENT, source=2, target=1)
    await settled(await cluster.begin(2, folder))


async def test_an_ordinary_restart_is_whole_however_much_it_said_of_itself() -> None:
    """The sequences it told others in this very run are above the one it began with."""
    cluster = await form_cluster()
    node = cluster.nodes[2]
    for number in range(30):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    for _ in range(3):
        folder = await cluster.end(2)
        node = await cluster.begin(2, folder)
        await settled(node)
        for number in range(30):
            await cluster.put(0, b"key-%d" % number, b"again", needed=3)
        await asyncio.sleep(LONG_S)
        assert not node.health.flags
        assert "recovery" not in node.engine.directory.metadata


async def test_what_an_unverified_run_commits_does_not_hide_that_the_folder_is_old() -> None:
    """Else a node that is started several times in vain would get past what others remember."""
    cluster = await form_cluster()
    old = deepcopy(cluster.nodes[2].engine.directory)
    old.in_use = False
    for number in range(10):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    highest = cluster.nodes[2].engine.commit_sequence
    await cluster.end(2)
    cluster.network.treat(Fate.SILENT, source=2)
    node = await cluster.begin(2, old)
    while node.engine.commit_sequence <= highest:
        await node.commits.wait(node.commits.set_metadata("some", b"fact"))
    assert int(old.metadata[UNVERIFIED_FROM]) < highest
    await cluster.end(2)
    node = await cluster.begin(2, old)
    assert node.state_loss.startup_check.integrity is StateIntegrity.UNVERIFIED
    cluster.network.heal()
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)


async def test_a_contradiction_that_comes_after_the_majority_bars_the_node_at_once() -> None:
    cluster = await form_cluster(5, replicas=5)
    old = deepcopy(cluster.nodes[4].engine.directory)
    old.in_use = False
    await cluster.end(4)
    for node_id in (0, 1):  # these two have forgotten it
        cluster.nodes[node_id].state_loss.peers = PeerHistory(None)
    cluster.nodes[2].state_loss.peers.note_commit_sequence(4, cluster.nodes[4].state_loss.boot_id, 10_000)
    cluster.network.cut_off(2)
    cluster.network.cut_off(3)
    node = await cluster.begin(4, old)
    await settled(node)
    cluster.network.rejoin(2)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    assert "n2 has seen 10000 commits" in " ".join(node.health.reasons)
    cluster.network.rejoin(3)
    await settled(node)


async def test_who_lost_its_memory_does_not_overwrite_what_is_remembered_of_it() -> None:
    cluster = await form_cluster()
    for number in range(10):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    boot, sequence = cluster.nodes[2].state_loss.commit_position()
    await cluster.end(2)
    cluster.network.cut_off(1)  # a recovery needs both
    node = await cluster.begin(2)
    await asyncio.sleep(LONG_S)
    assert node.health.flags == HealthFlag.RECOVERING
    told = cluster.nodes[0].state_loss.peers.history_for(2, boot + 1)
    assert told is not None
    assert told.commit_sequence >= sequence
    assert told.incarnation != node.engine.incarnation


async def test_two_processes_on_copies_of_one_folder_are_noticed() -> None:
    """The copy begins with the sequence that is remembered; the first one hears that another came after it."""
    cluster = await form_cluster()
    first = cluster.nodes[2]
    copy = deepcopy(first.engine.directory)
    copy.in_use = False
    await cluster.add(2, folder=copy)
    await cluster.nodes[2].load()
    await cluster.nodes[2].start()
    await until(lambda: first.health.flags & HealthFlag.RECOVERING)
    assert "another process running as this member" in " ".join(first.health.reasons)


async def test_what_is_remembered_is_on_disk_and_idle_nodes_come_to_rest() -> None:
    cluster = await form_cluster()
    for number in range(3 * PERSIST_AFTER_COMMITS):
        await cluster.put(0, b"key-%d" % number, b"value", needed=3)
    await asyncio.sleep(3 * PERSIST_CHECK_S)
    for node in cluster.nodes:
        written = PeerHistory(node.engine.directory.metadata[PEERS])
        for other in cluster.nodes:
            if other is not node:
                assert commits_heard(written, other.node_id) > other.engine.commit_sequence - 2 * PERSIST_AFTER_COMMITS
    before = [node.engine.directory.metadata[PEERS] for node in cluster.nodes]
    await asyncio.sleep(600)
    assert [node.engine.directory.metadata[PEERS] for node in cluster.nodes] == before


async def test_one_that_goes_away_is_written_down() -> None:
    cluster = await form_cluster()
    await asyncio.sleep(2 * PERSIST_CHECK_S)
    await cluster.put(0, b"key", b"value", needed=3)
    highest = cluster.nodes[2].engine.commit_sequence
    await cluster.end(2)
    await asyncio.sleep(2 * PERSIST_CHECK_S)
    assert commits_heard(PeerHistory(cluster.nodes[0].engine.directory.metadata[PEERS]), 2) >= highest


async def test_every_acknowledgement_is_covered_by_what_is_remembered() -> None:
    """Not only by a heartbeat, which comes a fifth of a second later."""
    cluster = await form_cluster()
    key = cluster.key_led_by(0)
    for node in cluster.nodes:
        cluster.network.treat(Fate.SILENT, Heartbeat, source=node.node_id)
    for number in range(5):
        before = cluster.nodes[2].engine.commit_sequence
        await cluster.put(0, key, b"%d" % number, needed=3)
        assert commits_heard(cluster.nodes[0].state_loss.peers, 2) > before


async def test_a_single_member_verifies_itself() -> None:
    cluster = await form_cluster(1)
    await cluster.put(0, b"key", b"value", needed=1)
    folder = await cluster.end(0)
    await settled(await cluster.begin(0, folder))


# -- a folder that is lost soon after it was new -----------------------------------------------------------------


async def killed(cluster: Cluster, node_id: int) -> MemoryDirectory:
    """Kill -9: the folder with what is committed at this moment, and nothing of what was about to be."""
    folder = deepcopy(cluster.nodes[node_id].engine.directory)
    folder.in_use = False
    await cluster.end(node_id)
    return folder


async def test_a_folder_that_is_lost_at_once_is_noticed_by_one_that_was_killed_at_once() -> None:
    """n1 and n2 die as soon as they are formed; n0, which remembers, is cut off. n2's folder is gone."""
    cluster = await form_cluster()
    cluster.network.cut_off(0)
    await killed(cluster, 2)
    await cluster.begin(1, await killed(cluster, 1))
    node = await cluster.begin(2)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    assert "n1 knows this member with another data directory" in node.health.reasons[0]
    cluster.network.rejoin(0)
    await settled(node)


async def test_the_question_is_answered_once_it_is_on_disk_who_asked() -> None:
    """n0's disk hangs: killed now, it would say "nothing" to the next folder of n1 as well."""
    cluster = await form_cluster(2)
    for node_id in (0, 1):
        await cluster.end(node_id)
    for node_id in (0, 1):
        await cluster.add(node_id)
    cluster.network.heal()
    cluster.nodes[0].disk.clear()
    for node in cluster.nodes:
        await node.load()
        await node.start()
    await asyncio.sleep(LONG_S)
    assert cluster.nodes[1].health.flags == HealthFlag.UNVERIFIED
    assert "Waiting for: n0" in cluster.nodes[1].health.reasons[0]
    cluster.nodes[0].disk.set()
    for node in cluster.nodes:
        await settled(node)


async def test_whoever_forgot_its_peers_is_whole_only_once_it_knows_them_again() -> None:
    """n2 hears no beat of n1 while it recovers. Whole, it would say "nothing" if n1 lost its folder now."""
    cluster = await form_cluster()
    await cluster.end(2)
    cluster.network.treat(Fate.SILENT, Heartbeat, source=1, target=2)
    node = await cluster.begin(2)
    await asyncio.sleep(LONG_S)
    assert node.health.flags == HealthFlag.RECOVERING
    assert "for a heartbeat reply from n1" in node.health.reasons[0]
    cluster.network.heal()
    await settled(node)
    cluster.network.cut_off(0)
    await killed(cluster, 1)
    await cluster.begin(2, await killed(cluster, 2))
    lost = await cluster.begin(1)
    await until(lambda: lost.health.flags & HealthFlag.RECOVERING)


async def test_the_answer_to_a_beat_from_before_a_recovery_says_nothing_of_the_run_after_it() -> None:
    """It was overtaken by the first beat of that run, and says that another run came: this one."""
    cluster = await form_cluster()
    await cluster.end(2)
    node = await cluster.begin(2)
    before = node.state_loss.boot_id
    await until(lambda: node.state_loss.boot_id != before and not node.health.flags)
    superseded = HeartbeatReply(node.clock.wall_ms(), 1, 0, RememberedState("other", 1, is_superseded=True))
    node.state_loss.on_heartbeat_reply(0, superseded, node.clock.monotonic_s(), before)
    assert not node.health.flags
    node.state_loss.on_heartbeat_reply(0, superseded, node.clock.monotonic_s(), node.state_loss.boot_id)
    assert node.health.flags & HealthFlag.RECOVERING
