"""Tests of the rules by which a member decides that it is sick, and of what follows for its clients."""

import pytest

from kvstore.cluster.membership.distances import SAMPLES_MIN, Distances
from kvstore.cluster.membership.health import NodeHealth, PeerHealth
from kvstore.cluster.membership.sickness import PROBATION_S, WINDOWS_S, Sickness, SicknessJudge
from kvstore.cluster.protocol.messages.heartbeats import Delays

WELL = Delays(disk_ms=5, process_ms=2, sickness=0, lag_ms=0)
SLOW = Delays(disk_ms=300, process_ms=180, sickness=0, lag_ms=0)
STEP_S = 0.1


class Member:
    """A judge in virtual time."""

    def __init__(self, others=(WELL, WELL), is_needed=False, round_trip_s=0.0):
        self.round_trip_s = round_trip_s
        self.judge, self.others, self.is_needed, self.now_s = SicknessJudge(), others, is_needed, 0.0

    def run(self, seconds, commit_s=0.0, stall_s=0.0):
        """Commit without a pause, stall at every other step, and return the verdict after `seconds`."""
        for step in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            self.judge.process.add(self.now_s, stall_s * (step % 2))
            if self.judge.running_commit_s + STEP_S > commit_s:
                self.judge.end_commit(self.now_s)
            else:
                self.judge.running_commit_s += STEP_S
            self.judge.judge(self.now_s, self.others, self.round_trip_s, lambda: self.is_needed)
        return self.judge.sickness

    def time_to_recover(self):
        began_s = self.now_s
        while self.run(STEP_S):
            pass
        return self.now_s - began_s


@pytest.mark.parametrize(
    ("others", "fault", "verdict"),
    [
        ((WELL, WELL), {}, Sickness.NONE),
        ((WELL, WELL), {"commit_s": 0.35}, Sickness.SLOW_DISK),
        ((WELL, WELL), {"commit_s": 999}, Sickness.HUNG_DISK),
        ((WELL, WELL), {"stall_s": 0.18}, Sickness.STARVED),
        ((WELL, WELL), {"stall_s": 0.02}, Sickness.NONE),
        ((SLOW, SLOW), {"commit_s": 0.35, "stall_s": 0.18}, Sickness.NONE),
        ((SLOW, WELL), {"commit_s": 0.35}, Sickness.NONE),
        ((SLOW, WELL, WELL, WELL), {"commit_s": 0.35}, Sickness.SLOW_DISK),
        ((), {"commit_s": 0.35, "stall_s": 0.18}, Sickness.NONE),
        ((WELL, None), {"commit_s": 0.35, "stall_s": 0.18}, Sickness.NONE),
        ((WELL, None), {"commit_s": 999}, Sickness.HUNG_DISK),
    ],
)
def test_member_is_sick_only_if_it_is_much_slower_than_most_others(others, fault, verdict):
    assert Member(others).run(3, **fault) is verdict


def test_single_pause_makes_nobody_sick():
    member = Member()
    member.judge.process.add(0.0, 5.0)
    assert member.run(1) is Sickness.NONE


@pytest.mark.parametrize("round_trip_s", [0.0, 0.06, 0.3, 1.0])
@pytest.mark.parametrize(
    ("others", "commit_s", "verdict"),
    [((WELL, WELL), 0.9, Sickness.SLOW_DISK), ((WELL, WELL), 0.7, Sickness.NONE), ((SLOW, SLOW), 0.9, Sickness.NONE)],
)
def test_single_long_commit_is_judged_alike_at_any_distance(round_trip_s, others, commit_s, verdict):
    member = Member(others, round_trip_s=round_trip_s)
    member.run(commit_s, commit_s=999)
    assert member.run(2) is verdict
    member.others = (WELL, WELL)
    assert member.run(PROBATION_S + 1) is Sickness.NONE


def test_disk_that_a_majority_needs_counts_as_hung_only_when_all_writes_have_timed_out():
    member = Member([WELL], is_needed=True)
    assert member.run(8, commit_s=999) is Sickness.SLOW_DISK
    assert member.run(3, commit_s=999) is Sickness.HUNG_DISK


def test_probation_doubles_after_a_relapse():
    member = Member()
    assert member.run(3, stall_s=0.18)
    first_s = member.time_to_recover()
    assert PROBATION_S <= first_s <= PROBATION_S + WINDOWS_S[-1]
    assert member.run(3, stall_s=0.18)
    assert member.time_to_recover() == pytest.approx(first_s + PROBATION_S, abs=1)


@pytest.mark.parametrize(
    ("sick", "down", "leaving"),
    [({1}, set(), {1}), ({1, 2}, set(), {2}), ({0, 1, 2}, set(), {2}), ({1}, {0}, set())],
)
def test_clients_leave_only_a_minority_of_the_live_members(sick, down, leaving):
    def should_leave(own_id):
        health = PeerHealth(lambda node_id: node_id not in down, own_id, NodeHealth())
        for node_id in sick:
            health.note_sickness(node_id, Sickness.SLOW_DISK)
        return health.should_clients_leave(range(3))

    assert set(filter(should_leave, range(3))) == leaving


def test_cause_of_a_later_release_still_counts_as_sickness():
    health = PeerHealth(lambda node_id: True, 0, NodeHealth())
    health.note_delays(1, Delays(0, 0, 99, 0))
    assert health.writable([1, 2, 0]) == [2, 0, 1]


@pytest.mark.parametrize(("lag_s", "is_far"), [(0.0, True), (0.05, False)])
def test_peer_whose_replies_are_late_because_of_load_is_not_distant(lag_s, is_far):
    distances = Distances()
    distances.record(1, 0.001)
    for _ in range(10 * SAMPLES_MIN):
        distances.record(1, 0.2, lag_s)
    assert (1 in distances.far) is is_far
