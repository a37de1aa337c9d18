"""Tests of RejectionDelay, which delays overload rejections only if that slows down clients that retry at once."""

from heapq import heappop, heappush
from itertools import pairwise

import pytest

from kvstore.server.http.admission.rejection_delay import (
    BACKOFF_S,
    BACKOFF_S_MAX,
    DELAY_S_MAX,
    HARMLESS_PER_S,
    OBSERVE_S,
    OPENED_PER_S_MAX,
    STALE_S,
    TRIAL_DELAY_S,
    TRIAL_RATIO,
    RejectionDelay,
)
from tests.support.tiers import extended, quick_first


class SimulatedNode:
    """Drives a RejectionDelay with simulated time and simulated rates of responses and rejections."""

    def __init__(self) -> None:
        self.opened = 0
        self.now_s = 100.0
        self.rejection_delay = RejectionDelay(lambda: self.opened, lambda: int(self._responses))
        self.delays: list[tuple[float, float]] = []
        """The time and the delay of each rejection."""
        self._responses = 0.0

    def steady_load(
        self, seconds: float, rejections_per_s: float, responses_per_s: float, opened_per_s: float = 0.0
    ) -> None:
        """Simulate rejections, responses and new connections at constant rates."""
        opened = float(self.opened)
        for _ in range(int(seconds * rejections_per_s)):
            self._advance(1 / rejections_per_s, responses_per_s)
            opened += opened_per_s / rejections_per_s
            self.opened = int(opened)
            self._reject()

    def retrying_clients(self, clients: int, seconds: float, busy_s: float, responses_per_s: float) -> list[int]:
        """Simulate clients that retry as soon as they are rejected, and return the rejections in each second.

        The node needs `busy_s` seconds for each rejection.
        """
        ends_s = self.now_s + seconds
        began_s = self.now_s
        due = [(self.now_s, number) for number in range(clients)]
        counts = [0] * int(seconds)
        while self.now_s < ends_s:
            due_s, number = heappop(due)
            self._advance(max(due_s - self.now_s, busy_s), responses_per_s)
            heappush(due, (self.now_s + self._reject(), number))
            counts[min(int(self.now_s - began_s), len(counts) - 1)] += 1
        return counts

    def delays_since(self, moment_s: float) -> list[float]:
        return [delay_s for at_s, delay_s in self.delays if at_s >= moment_s]

    def _advance(self, seconds: float, responses_per_s: float) -> None:
        self.now_s += seconds
        self._responses += seconds * responses_per_s

    def _reject(self) -> float:
        delay_s = self.rejection_delay.on_rejection(self.now_s)
        self.delays.append((self.now_s, delay_s))
        return delay_s


def test_moderate_overload_is_rejected_without_delay() -> None:
    node = SimulatedNode()
    node.steady_load(20, rejections_per_s=4_000, responses_per_s=1_500)
    assert not any(node.delays_since(0))


def test_low_rejection_rate_is_not_delayed_even_without_any_responses() -> None:
    node = SimulatedNode()
    node.steady_load(20, rejections_per_s=HARMLESS_PER_S * 0.9, responses_per_s=0)
    assert not any(node.delays_since(0))


def test_small_groups_of_rejections_are_not_delayed() -> None:
    node = SimulatedNode()
    for _ in range(30):
        node.steady_load(0.01, rejections_per_s=12_000, responses_per_s=0)
        node.now_s += STALE_S * 0.95
    assert not any(node.delays_since(0))


def test_short_burst_is_not_delayed() -> None:
    node = SimulatedNode()
    for _ in range(5):
        node.steady_load(OBSERVE_S / 3, rejections_per_s=TRIAL_RATIO * 1_500, responses_per_s=1_000)
        node.steady_load(OBSERVE_S, rejections_per_s=100, responses_per_s=4_000)
    assert not any(node.delays_since(0))


@pytest.mark.parametrize("responses_per_s", quick_first(1, [500, 1_500, 2_200]))
@pytest.mark.parametrize("clients", [300, extended(800), extended(1_200), 2_500])
def test_immediate_retries_are_delayed_until_rejections_no_longer_dominate(clients: int, responses_per_s: int) -> None:
    """With very many clients, the maximum delay determines how far the rejection rate can fall."""
    node = SimulatedNode()
    rejected = node.retrying_clients(clients, 30, busy_s=0.000_07, responses_per_s=responses_per_s)
    assert rejected[0] > 10_000
    most = max(2 * responses_per_s, clients / DELAY_S_MAX, HARMLESS_PER_S)
    assert sum(rejected[10:]) / 20 < 1.5 * most
    assert max(node.delays_since(0)) <= DELAY_S_MAX


def test_delay_ends_when_the_retries_stop() -> None:
    node = SimulatedNode()
    node.retrying_clients(300, 10, busy_s=0.000_1, responses_per_s=1_500)
    assert node.rejection_delay.delay_s
    node.steady_load(20, rejections_per_s=100, responses_per_s=3_000)
    assert not node.rejection_delay.delay_s
    node.retrying_clients(300, 10, busy_s=0.000_1, responses_per_s=1_500)
    assert node.rejection_delay.delay_s
    node.now_s += 2 * STALE_S
    assert node.rejection_delay.on_rejection(node.now_s) == 0.0


def test_delay_is_suspended_if_it_does_not_reduce_the_rejection_rate() -> None:
    node = SimulatedNode()
    node.steady_load(30, rejections_per_s=8_000, responses_per_s=1_000)
    delayed_at = [at_s for at_s, delay_s in node.delays if delay_s]
    assert delayed_at, "the delay should have been tried"
    assert {delay_s for _, delay_s in node.delays} == {0.0, TRIAL_DELAY_S, DELAY_S_MAX}
    assert len(delayed_at) < 0.2 * len(node.delays)
    gaps = [later - earlier for earlier, later in pairwise(delayed_at) if later - earlier > 0.5]
    assert gaps
    assert min(gaps) >= BACKOFF_S


def test_delay_ends_at_once_if_clients_open_more_connections() -> None:
    node = SimulatedNode()
    node.retrying_clients(300, 5, busy_s=0.000_1, responses_per_s=1_500)
    assert node.rejection_delay.delay_s
    node.steady_load(1, rejections_per_s=2_000, responses_per_s=2_000, opened_per_s=OPENED_PER_S_MAX / 2)
    assert node.rejection_delay.delay_s
    node.steady_load(1, rejections_per_s=2_000, responses_per_s=2_000, opened_per_s=OPENED_PER_S_MAX * 2)
    assert not node.rejection_delay.delay_s


def test_trial_ends_at_once_if_clients_open_more_connections() -> None:
    node = SimulatedNode()
    while not node.rejection_delay.delay_s:
        node.steady_load(0.01, rejections_per_s=8_000, responses_per_s=1_000)
    node.steady_load(0.12, rejections_per_s=8_000, responses_per_s=1_000, opened_per_s=OPENED_PER_S_MAX * 4)
    assert not node.rejection_delay.delay_s


def test_trial_ends_within_a_measurement_interval_after_a_burst_of_connections() -> None:
    node = SimulatedNode()
    while not node.rejection_delay.delay_s:
        node.steady_load(0.01, rejections_per_s=8_000, responses_per_s=1_000)
    assert node.rejection_delay.on_rejection(node.now_s)
    node.opened += int(OPENED_PER_S_MAX)
    assert not node.rejection_delay.on_rejection(node.now_s)


def pauses(node: SimulatedNode, since_s: float) -> list[float]:
    """Return the pauses between consecutive trials of the delay."""
    delayed_at = [at_s for at_s, delay_s in node.delays if delay_s and at_s >= since_s]
    return [later - earlier for earlier, later in pairwise(delayed_at) if later - earlier > 0.5]


def test_pause_grows_after_each_failed_trial_and_resets_after_the_overload() -> None:
    node = SimulatedNode()
    node.steady_load(70, rejections_per_s=4_000, responses_per_s=500)
    for pause_s, least_s in zip(pauses(node, 0), [BACKOFF_S, 2 * BACKOFF_S, BACKOFF_S_MAX, BACKOFF_S_MAX], strict=True):
        assert least_s <= pause_s < least_s + 1.5 * OBSERVE_S
    node.now_s += 2 * STALE_S
    again_s = node.now_s
    node.steady_load(16, rejections_per_s=4_000, responses_per_s=500)
    assert pauses(node, again_s)[0] < BACKOFF_S + 1.5 * OBSERVE_S


def test_delay_ends_if_even_the_maximum_does_not_help() -> None:
    node = SimulatedNode()
    node.retrying_clients(300, 10, busy_s=0.000_1, responses_per_s=1_500)
    assert node.rejection_delay.delay_s
    began_s = node.now_s
    node.steady_load(4.5, rejections_per_s=8_000, responses_per_s=1_000)
    assert DELAY_S_MAX in node.delays_since(began_s)
    assert not node.rejection_delay.delay_s
