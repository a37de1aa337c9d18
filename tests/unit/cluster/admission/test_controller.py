"""Tests in simulated time that admission control admits bursts and closed-loop clients, and rejects overload."""

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from kvstore.cluster.admission.controller import (
    BURST,
    BYTES_MIN,
    COUNT_MIN,
    LONG_WAIT_S,
    SHORT_QUEUE,
    STALE_S,
    STANDING_QUEUE_WINDOWS,
    TARGET_S,
    WINDOW_S,
    AdmissionController,
)
from tests.unit.cluster.admission.model_server import ModelServer, arrival_times

SETTLING_S = 1.0
"""The time within which the server works off the excess that it admitted at the start of an overload."""


@pytest.mark.parametrize("clients", [1, 512, BURST])
def test_burst_is_admitted_in_full(clients: int) -> None:
    server = ModelServer(AdmissionController(), rate=2_000)
    server.arrive_all([10.0] * clients)
    assert not server.rejected_s


@settings(max_examples=25)
@given(st.integers(1, 512), st.floats(0.02, 0.7))
@pytest.mark.extended
def test_closed_loop_clients_are_not_rejected_below_the_target_latency(clients: int, share: float) -> None:
    """The latency stays well below the target because the controller's estimate is not exact."""
    server = ModelServer(AdmissionController(), rate=clients / (TARGET_S * share))
    server.closed_loop(clients, 5.0, 3.0)
    assert not server.rejected_s


@settings(max_examples=25)
@given(st.integers(1, COUNT_MIN), st.floats(20, 5_000))
def test_few_closed_loop_clients_are_not_rejected_by_a_slow_server(clients: int, rate: float) -> None:
    """This holds as long as the queueing delay stays below `LONG_WAIT_S`."""
    assume(clients <= 0.8 * LONG_WAIT_S * rate)
    server = ModelServer(AdmissionController(), rate)
    server.closed_loop(clients, 5.0, 3.0)
    assert not server.rejected_s


@pytest.mark.extended
@settings(max_examples=20)
@given(st.floats(1.3, 8.0), st.sampled_from([1_500.0, 3_000.0]))
def test_overload_keeps_throughput_high_and_latency_bounded(load_factor: float, rate: float) -> None:
    server = ModelServer(AdmissionController(), rate)
    server.arrive_all(arrival_times(rate * load_factor, 5.0, 5.0))
    settled = [(arrival_s, took_s) for arrival_s, took_s in server.completed if arrival_s > 5.0 + SETTLING_S]
    longest_s = max(TARGET_S, COUNT_MIN / rate)
    assert server.rejected_s
    assert server.rejected_s[0] < 5.0 + SETTLING_S / (load_factor - 1)
    assert max(took_s for _, took_s in settled) < 2 * longest_s
    last_s = max(arrival_s for arrival_s, _ in settled)
    assert len(settled) > 0.9 * rate * (last_s - 5.0 - SETTLING_S)


def test_limit_is_lifted_when_the_overload_ends() -> None:
    server = ModelServer(AdmissionController(), rate=1_000)
    server.arrive_all(arrival_times(4_000, 5.0, 3.0))
    assert server.admission.is_overloaded
    assert server.arrive(8.0 + 2 * TARGET_S)
    server.arrive_all(arrival_times(100, 9.0, 2 * STALE_S))
    assert (server.admission.is_overloaded, server.admission.limit) == (False, BURST)


@pytest.mark.parametrize("took_s", [0.0005, 0.005])
def test_hanging_requests_do_not_block_fast_requests(took_s: float) -> None:
    """Requests hang when the replicas of their keys do not reply. Requests for other keys must still be admitted."""
    admission = AdmissionController()
    server = ModelServer(admission, rate=1 / took_s)
    hanging = 0
    for number, time_s in enumerate(arrival_times(0.4 / took_s, 5.0, 4_000 * took_s)):
        server.arrive(time_s)
        if number % 2 == 0:
            admission.begin()
            hanging += 1
    assert hanging > BURST
    assert not server.rejected_s


def test_no_overload_is_detected_while_no_request_completes() -> None:
    admission = AdmissionController()
    for time_s in arrival_times(BURST / 5, 5.0, 5.0):
        assert not admission.is_full(time_s)
        admission.begin()
    assert not admission.is_overloaded
    assert admission.can_finish_within(0.001)


def test_node_rejects_nothing_after_a_pause() -> None:
    """The requests in flight took as long as the pause, which does not predict the latency of new requests."""
    server = ModelServer(AdmissionController(), rate=2_000)
    server.arrive_all(arrival_times(1_500, 5.0, 2.0))
    for _ in range(200):
        server.admission.begin()
    for _ in range(200):
        server.admission.end(8.0, True)
    server.busy_until_s = 15.0
    server.arrive_all(arrival_times(1_500, 15.0, 2.0))
    assert not server.rejected_s


def test_failed_and_instant_requests_do_not_affect_the_estimate() -> None:
    admission = AdmissionController()
    admission.advance(5.0)
    for took_s, is_done in ((30.0, False), (0.0, True)):
        admission.begin()
        admission.end(took_s, is_done)
    admission.advance(5.0 + WINDOW_S)
    assert (admission.expected_s(), admission.in_flight) == (0.0, 0)


def test_latency_before_a_long_idle_period_is_forgotten() -> None:
    admission = AdmissionController()
    admission.advance(5.0)
    admission.begin()
    admission.end(1.0, True)
    admission.advance(60.0)
    assert admission.can_finish_within(0.01)


def test_timeouts_before_a_long_idle_period_are_forgotten() -> None:
    """All requests hung on a paused peer, and no new requests arrived for a while."""
    admission = AdmissionController()
    admission.advance(5.0)
    admission.begin(3 * SHORT_QUEUE)
    for _ in range(2 * SHORT_QUEUE):
        admission.end(5.0, False, is_late=True)
    admission.advance(60.0)
    assert admission.in_flight >= SHORT_QUEUE
    assert admission.can_finish_within(0.01)


def under_load(took_s: float, in_flight: int) -> AdmissionController:
    """Return a controller with `in_flight` open requests that has measured the latency `took_s` for several windows."""
    admission = AdmissionController()
    for _ in range(in_flight):
        admission.begin()
    for window in range(STANDING_QUEUE_WINDOWS + 2):
        admission.advance(5.0 + window * WINDOW_S)
        admission.begin()
        admission.end(took_s, True)
    return admission


@pytest.mark.parametrize(("timeout_s", "can_finish"), [(0.01, False), (0.1, False), (0.2, True), (5.0, True)])
def test_request_is_rejected_if_its_timeout_is_too_short_for_the_expected_latency(
    timeout_s: float, can_finish: bool
) -> None:
    assert under_load(0.1, 20).can_finish_within(timeout_s) is can_finish


def test_timed_out_requests_count_towards_the_estimate() -> None:
    """Half of the requests time out. An estimate from only the other half would be too low."""
    admission = AdmissionController()
    admission.advance(5.0)
    for _ in range(SHORT_QUEUE):
        admission.begin()
    for took_s, is_late in ((0.09, False), (0.1, True)) * 50:
        admission.begin()
        admission.end(took_s, not is_late, is_late)
    admission.advance(5.0 + WINDOW_S)
    assert admission.expected_s() == pytest.approx(0.095)
    assert not admission.can_finish_within(0.1)


def test_timeouts_are_ignored_when_few_requests_are_in_flight() -> None:
    """A paused peer is not overload, and the next request may not need that peer."""
    admission = AdmissionController()
    admission.advance(5.0)
    for _ in range(SHORT_QUEUE):
        admission.begin()
    for _ in range(SHORT_QUEUE):
        admission.end(0.3, False, is_late=True)
    admission.advance(5.0 + WINDOW_S)
    assert admission.expected_s() == 0.0


def test_past_latency_causes_no_rejection_when_few_requests_are_in_flight() -> None:
    """After the requests that waited for a paused peer have finished, the idle node must accept short timeouts."""
    assert under_load(5.0, SHORT_QUEUE - 1).can_finish_within(0.01)
    assert not under_load(5.0, SHORT_QUEUE).can_finish_within(0.01)


def test_batch_counts_as_in_flight_from_the_moment_it_begins() -> None:
    """Four clients send batches and the disk stalls, so the controller takes no sample until the first batch ends.

    The controller must not conclude that the latency was measured with far fewer requests in flight.
    """
    admission = AdmissionController()
    admission.advance(1.0)
    for _ in range(4):
        admission.begin_batch(60, 1.01)
    for _ in range(60):
        admission.end(0.3, is_done=True)
    admission.advance(1.31)
    assert admission.expected_s() < 0.5
    assert admission.can_finish_within(1.0)


def test_requests_that_hang_until_their_timeout_are_not_overload() -> None:
    admission = AdmissionController()
    for window in range(100):
        assert not admission.is_full(5.0 + window * WINDOW_S)
        for took_s, is_late in ((0.01, False), (5.0, True)):
            admission.begin()
            admission.end(took_s, not is_late, is_late)
    assert not admission.is_overloaded
    assert admission.expected_s() < TARGET_S


def test_expected_latency_grows_with_the_requests_in_flight() -> None:
    admission = under_load(0.1, 200)
    assert admission.expected_s() == pytest.approx(0.1)
    for _ in range(200):
        admission.begin()
    assert admission.expected_s() == pytest.approx(0.2)
    assert not admission.can_finish_within(0.2)


def test_event_loop_lag_is_added_to_the_expected_latency() -> None:
    admission = AdmissionController(lag_s=lambda: 0.05)
    admission.advance(5.0)
    admission.begin()
    admission.end(0.1, True)
    admission.advance(5.0 + WINDOW_S)
    assert admission.expected_s() == pytest.approx(0.15)


def test_large_bodies_lower_the_byte_limit() -> None:
    """A few large requests can take a second, so a limit on their number is not enough."""
    bytes_in_flight = 512 << 20
    admission = AdmissionController(bytes_in_flight=lambda: bytes_in_flight)
    server = ModelServer(admission, rate=50)
    server.closed_loop(64, 5.0, 2.0)
    assert BYTES_MIN <= admission.bytes_limit < bytes_in_flight / 2
    assert not server.rejected_s


@settings(max_examples=20)
@given(st.floats(1.5, 6.0), st.floats(10, 80))
def test_slow_server_admits_only_what_it_can_finish_before_the_timeout(load_factor: float, rate: float) -> None:
    """With expensive requests such as large values, even a short queue takes longer than the clients' timeout."""
    server = ModelServer(AdmissionController(), rate, timeout_s=5.0)
    server.arrive_all(arrival_times(rate * load_factor, 5.0, 50.0))
    server.advance_to(80.0)
    in_time = sum(arrival_s > 25.0 for arrival_s, _ in server.completed)
    late = sum(arrival_s > 25.0 for arrival_s in server.timed_out_s)
    assert server.rejected_s
    assert in_time > 0.8 * rate * 30.0
    assert late < 0.1 * in_time


def test_server_recovers_from_a_stall_under_continued_overload() -> None:
    """The disk hangs for ten seconds and the queued requests time out. Requests admitted later must finish in time."""
    server = ModelServer(AdmissionController(), rate=30, timeout_s=5.0)
    server.arrive_all(arrival_times(20, 5.0, 5.0))
    server.busy_until_s = 20.0
    server.arrive_all(arrival_times(45, 10.0, 40.0))
    server.advance_to(60.0)
    assert server.timed_out_s
    assert max(server.timed_out_s) < 30.0
    assert sum(arrival_s > 30.0 for arrival_s, _ in server.completed) > 0.8 * 30 * 20.0


@pytest.mark.parametrize(("stall_s", "is_admitted"), [(0.0, False), (3.5, True)])
def test_time_in_which_the_disks_stalled_is_no_queueing_delay(stall_s: float, is_admitted: bool) -> None:
    controller = AdmissionController(stall_s=lambda: stall_s)
    controller.begin(64)
    for now_s in (0.0, 1.0, 2.0, 3.0, 3.5):
        controller.advance(now_s)
    controller.end(3.6, is_done=True, count=32)
    controller.begin(32)
    controller.advance(3.6)
    assert controller.can_finish_within(5.0) is is_admitted
