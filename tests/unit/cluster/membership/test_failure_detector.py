"""Tests of when the failure detector suspects a peer."""

from kvstore.cluster.membership.failure_detector import (
    HEARTBEAT_INTERVAL_S,
    FailureDetector,
)


def detector_after_heartbeats(interval_s: float, count: int = 100) -> tuple[FailureDetector, float]:
    """Return a detector that has received `count` heartbeats from node 1, and the time of the last one."""
    detector = FailureDetector()
    now_s = 0.0
    for _ in range(count):
        now_s += interval_s
        detector.record_activity(1, now_s)
    return detector, now_s


def test_peer_is_alive_only_after_a_message_on_its_current_connection() -> None:
    detector, now_s = detector_after_heartbeats(HEARTBEAT_INTERVAL_S)
    assert detector.is_alive(1, now_s)
    assert not detector.is_alive(2, now_s)
    detector.forget(1)
    assert not detector.is_alive(1, now_s)
    detector.record_activity(1, now_s)
    assert detector.is_alive(1, now_s)


def test_peer_is_suspected_after_three_missed_heartbeats() -> None:
    """A peer with slower heartbeats gets more time, up to a limit."""
    for interval_s, suspected_s in ((HEARTBEAT_INTERVAL_S, 0.6), (2 * HEARTBEAT_INTERVAL_S, 1.2), (60.0, 3.0)):
        detector, now_s = detector_after_heartbeats(interval_s)
        assert detector.is_alive(1, now_s + 0.99 * suspected_s)
        assert not detector.is_alive(1, now_s + 1.01 * suspected_s)


def test_burst_of_messages_does_not_shorten_the_timeout() -> None:
    """Every message counts as activity, but a thousand messages per second must not cause a 10 ms timeout."""
    detector, now_s = detector_after_heartbeats(0.001, 1000)
    assert detector.is_alive(1, now_s + 0.5)


def test_local_stall_does_not_count_as_silence_of_a_peer() -> None:
    detector, now_s = detector_after_heartbeats(HEARTBEAT_INTERVAL_S)
    detector.discount_stall(5.0, now_s + 5.0)
    assert detector.is_alive(1, now_s + 5.5)
    assert not detector.is_alive(1, now_s + 5.7)


def test_local_stall_does_not_extend_the_timeout_of_a_message_read_after_it() -> None:
    """After a stall, a node reads a peer's buffered messages before it notices the stall."""
    detector, now_s = detector_after_heartbeats(HEARTBEAT_INTERVAL_S)
    detector.record_activity(1, now_s + 30.0)
    detector.discount_stall(30.0, now_s + 30.0)
    assert not detector.is_alive(1, now_s + 33.1)


def test_peer_that_gets_every_second_heartbeat_may_be_silent_for_one_more_interval() -> None:
    detector = FailureDetector()
    detector.half_rate_peers = frozenset({1})
    for beat in range(101):
        detector.record_activity(1, 2 * HEARTBEAT_INTERVAL_S * beat)
    assert not detector.is_quiet(1, 40.44)
    assert (detector.is_alive(1, 40.79), detector.is_alive(1, 40.81)) == (True, False)
