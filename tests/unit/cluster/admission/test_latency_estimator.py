"""Tests of the latency estimate that admission control uses."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.admission.latency_estimator import GROUP, IDLE_DECAY, IDLE_DECAY_S, LatencyEstimator

WAITS_S = st.floats(0.001, 10.0)
COUNTS = st.integers(0, 5_000)


def estimator_after(*waits_s: float, in_flight: int = 100, rate: float = 1_000.0) -> LatencyEstimator:
    """Return an estimator that has measured each of the given latencies in turn."""
    estimator = LatencyEstimator()
    for wait_s in waits_s:
        for _ in range(20):  # enough windows for the moving average of the rate to settle
            estimator.record_window(wait_s, in_flight, rate)
    return estimator


def test_estimate_is_zero_without_samples() -> None:
    assert (LatencyEstimator().low_estimate_s(5_000), LatencyEstimator().high_estimate_s(5_000)) == (0.0, 0.0)


def test_last_two_windows_give_the_low_and_high_estimates() -> None:
    estimator = estimator_after(0.1)
    estimator.record_window(0.3, 100, 1_000.0)
    assert (estimator.low_estimate_s(100), estimator.high_estimate_s(100)) == pytest.approx((0.1, 0.3))


def test_each_extra_request_adds_one_service_time() -> None:
    estimator = estimator_after(0.2, in_flight=100, rate=1_000)
    assert estimator.high_estimate_s(300) == pytest.approx(0.2 + 200 / 1_000, rel=0.01)


def test_estimate_grows_at_most_in_proportion_to_the_requests_in_flight() -> None:
    """A lightly loaded server finishes few requests per second, but that rate is not its capacity."""
    estimator = estimator_after(0.01, in_flight=100, rate=10)
    assert estimator.high_estimate_s(200) == pytest.approx(0.02)


def test_requests_within_one_commit_group_add_no_latency() -> None:
    estimator = estimator_after(0.1, in_flight=3)
    assert estimator.high_estimate_s(GROUP) == pytest.approx(0.1)


@given(WAITS_S, COUNTS, COUNTS, COUNTS)
def test_estimate_is_monotonic_in_the_requests_in_flight(
    wait_s: float, measured_at: int, fewer: int, more: int
) -> None:
    estimator = estimator_after(wait_s, in_flight=measured_at)
    fewer, more = sorted((fewer, more))
    assert 0 < estimator.high_estimate_s(fewer) <= estimator.high_estimate_s(more)
    assert estimator.high_estimate_s(measured_at) == pytest.approx(wait_s)


def test_estimate_decays_without_samples() -> None:
    """An estimate that rejects every request gets no new samples, so it would otherwise stay high forever."""
    estimator = estimator_after(IDLE_DECAY_S)
    for _ in range(20):
        estimator.record_empty_window()
    assert estimator.high_estimate_s(100) == pytest.approx(IDLE_DECAY_S * IDLE_DECAY**20)
    assert IDLE_DECAY**20 < 0.05
    estimator.forget()
    assert estimator.high_estimate_s(100) == 0.0


def test_high_latency_decays_more_slowly() -> None:
    """At a latency of two seconds most windows have no samples, which does not mean that the latency has fallen."""
    estimator = estimator_after(2.0)
    for _ in range(20):
        estimator.record_empty_window()
    assert 1.0 < estimator.high_estimate_s(100) < 2.0
    for _ in range(400):
        estimator.record_empty_window()
    assert estimator.high_estimate_s(100) < 0.05
