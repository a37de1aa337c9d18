"""Tests of how a node decides from heartbeat replies whose wall clock is wrong."""

import pytest

from kvstore.cluster.membership.wall_clocks import SAMPLES_MAX, ClockStatus, WallClocks

ALLOWED_MS = 5_000
HOUR_MS = 3_600_000
BASE_MS = 1_790_000_000_000.0
"""The local wall clock minus the local monotonic clock."""


def record_reply(
    clocks: WallClocks, node_id: int, ahead_ms: float, *, at_s: float = 100.0, one_way_s: float = 0.001
) -> None:
    """Record a heartbeat reply from a peer whose wall clock is `ahead_ms` ahead of the local one."""
    clocks.record_sample(node_id, int(BASE_MS + at_s * 1000 + ahead_ms), at_s - one_way_s, at_s + one_way_s)


def assess(*ahead_ms: float | None, own_step_ms: float = 0) -> tuple[ClockStatus, set[int]]:
    """Return the status of the local clock and the ids of the peers that differ from it.

    Each positional argument is the clock offset of one peer, starting at node id 1. None means that the peer has not
    replied.
    """
    clocks = WallClocks(ALLOWED_MS)
    for node_id, ahead in enumerate(ahead_ms, start=1):
        if ahead is not None:
            record_reply(clocks, node_id, ahead)
    assessment = clocks.assess(BASE_MS + own_step_ms, range(1, len(ahead_ms) + 1))
    return assessment.status, set(assessment.differing_ms)


@pytest.mark.parametrize(
    ("peers", "own_step_ms", "status", "differing"),
    [
        pytest.param((0, 0), 0, ClockStatus.RIGHT, set(), id="all agree"),
        pytest.param((0, 0), HOUR_MS, ClockStatus.WRONG, {1, 2}, id="local clock is ahead"),
        pytest.param((0, 0), -HOUR_MS, ClockStatus.WRONG, {1, 2}, id="local clock is behind"),
        pytest.param((4_900, -4_900), 0, ClockStatus.RIGHT, set(), id="within the allowed offset in both directions"),
        pytest.param((5_100, 0), 0, ClockStatus.RIGHT, {1}, id="one peer differs from the majority"),
        pytest.param((HOUR_MS, HOUR_MS), HOUR_MS, ClockStatus.RIGHT, set(), id="the majority defines the right time"),
        pytest.param((-HOUR_MS, HOUR_MS), 0, ClockStatus.WRONG, {1, 2}, id="all three clocks differ"),
        pytest.param((None, None), HOUR_MS, ClockStatus.UNKNOWN, set(), id="no peer has replied"),
        pytest.param((0, None), HOUR_MS, ClockStatus.UNKNOWN, {1}, id="the silent third node could agree with either"),
        pytest.param((0, None), 0, ClockStatus.RIGHT, set(), id="two of three agree"),
        pytest.param((HOUR_MS,), 0, ClockStatus.WRONG, {1}, id="both of two members differ"),
        pytest.param((None,), 0, ClockStatus.UNKNOWN, set(), id="the only peer is silent"),
        pytest.param(
            (0, 0, None, None), HOUR_MS, ClockStatus.UNKNOWN, {1, 2}, id="two of five differ from the local clock"
        ),
        pytest.param(
            (0, 0, 0, None), HOUR_MS, ClockStatus.WRONG, {1, 2, 3}, id="three of five differ from the local clock"
        ),
        pytest.param((0, HOUR_MS, HOUR_MS), 0, ClockStatus.WRONG, {2, 3}, id="two against two"),
        pytest.param((), HOUR_MS, ClockStatus.RIGHT, set(), id="single node"),
    ],
)
def test_local_clock_is_right_if_a_majority_agrees_with_it(
    peers: tuple[float | None, ...], own_step_ms: float, status: ClockStatus, differing: set[int]
) -> None:
    assert assess(*peers, own_step_ms=own_step_ms) == (status, differing)


@pytest.mark.parametrize(
    ("peers", "own_step_ms", "wrong"),
    [
        pytest.param((HOUR_MS, 0), 0, {1}, id="one peer differs"),
        pytest.param((0, 0), HOUR_MS, set(), id="only the local clock differs"),
        pytest.param((4_000, -4_000), 0, set(), id="two peers differ only from each other"),
        pytest.param((-4_000, -8_000), 0, set(), id="a peer differs only from the local clock"),
        pytest.param((HOUR_MS, None), 0, set(), id="the silent third node could agree with the peer"),
        pytest.param((HOUR_MS,), 0, {1}, id="two members that differ"),
        pytest.param((HOUR_MS, HOUR_MS, 0, 0), 0, {1, 2}, id="two of five"),
        pytest.param((HOUR_MS, HOUR_MS, HOUR_MS, 0), 0, {4}, id="two of five including the local clock"),
    ],
)
def test_peer_clock_is_wrong_only_if_no_majority_can_agree_with_it(
    peers: tuple[float | None, ...], own_step_ms: float, wrong: set[int]
) -> None:
    """Three clocks that are four seconds apart are all right, so the first and the last must not reject each other."""
    clocks = WallClocks(ALLOWED_MS)
    for node_id, ahead in enumerate(peers, start=1):
        if ahead is not None:
            record_reply(clocks, node_id, ahead)
    assessment = clocks.assess(BASE_MS + own_step_ms, range(1, len(peers) + 1))
    assert set(assessment.wrong_ms) == wrong


def test_offset_is_measured_at_the_midpoint_of_the_round_trip() -> None:
    clocks = WallClocks(ALLOWED_MS)
    record_reply(clocks, 1, 0, one_way_s=2.0)
    assert clocks.offset_ms(1, BASE_MS) == pytest.approx(0, abs=1)


def test_offset_comes_from_the_recent_sample_with_the_shortest_round_trip() -> None:
    """The error of a sample can be as large as half of its round trip."""
    clocks = WallClocks(ALLOWED_MS)
    record_reply(clocks, 1, 100)
    for number in range(SAMPLES_MAX - 1):
        record_reply(clocks, 1, 1_500, at_s=101.0 + number, one_way_s=1.5)
    assert clocks.offset_ms(1, BASE_MS) == pytest.approx(100, abs=1)
    record_reply(clocks, 1, 1_500, at_s=110.0, one_way_s=1.5)
    assert clocks.offset_ms(1, BASE_MS) == pytest.approx(1_500, abs=1), "an old sample must expire"


def test_reply_with_a_very_long_round_trip_is_ignored() -> None:
    """After a pause, a node reads buffered replies with old timestamps, although no clock is wrong."""
    clocks = WallClocks(ALLOWED_MS)
    record_reply(clocks, 1, 0)
    clocks.record_sample(1, int(BASE_MS + 101_000), 101.0, 161.0)
    assert clocks.offset_ms(1, BASE_MS) == pytest.approx(0, abs=1)
    assert clocks.assess(BASE_MS, [1]).status is ClockStatus.RIGHT
    fresh = WallClocks(ALLOWED_MS)
    fresh.record_sample(1, int(BASE_MS + 101_000), 101.0, 161.0)
    assert fresh.assess(BASE_MS, [1]).status is ClockStatus.UNKNOWN


def test_clock_step_of_a_peer_is_detected_with_the_first_sample() -> None:
    """Earlier samples with shorter round trips must not hide the step."""
    clocks = WallClocks(ALLOWED_MS)
    for number in range(SAMPLES_MAX):
        record_reply(clocks, 1, 0, at_s=100.0 + number, one_way_s=0.0001)
    record_reply(clocks, 1, HOUR_MS, at_s=110.0, one_way_s=0.01)
    assert clocks.offset_ms(1, BASE_MS) == pytest.approx(HOUR_MS, abs=1)
    record_reply(clocks, 1, 0, at_s=110.2, one_way_s=0.01)
    assert clocks.offset_ms(1, BASE_MS) == pytest.approx(0, abs=1)
