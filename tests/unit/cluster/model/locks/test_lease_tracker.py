"""Tests that a grant expires only after this process has observed it unrenewed for its whole lease."""

import pytest

from kvstore.cluster.model.locks import lease_tracker
from kvstore.cluster.model.locks.lease_tracker import RATE_MARGIN, LeaseTracker
from kvstore.cluster.model.locks.state import LockGrant, LockState
from tests.support.memory_register import FakeClock

KEY = b"k"
LEASE_S = 10 * RATE_MARGIN


def state_with(*grants: tuple[int, int, float]) -> LockState:
    """Return a lock state with one grant for each (fence, renewals, TTL in seconds) tuple."""
    return LockState(
        9, 3, tuple(LockGrant("o", b"t", fence, int(ttl_s * 1000), count) for fence, count, ttl_s in grants)
    )


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def tracker(clock: FakeClock) -> LeaseTracker:
    return LeaseTracker(clock)


def test_grant_expires_only_after_the_whole_lease(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe(KEY, state_with((1, 0, 10)))
    clock.advance(LEASE_S - 0.001)
    assert tracker.expired_grants(KEY) == frozenset()
    clock.advance(0.002)
    assert tracker.expired_grants(KEY) == {(1, 0)}


def test_repeated_observations_do_not_change_the_expiry(clock: FakeClock, tracker: LeaseTracker) -> None:
    for _ in range(10):
        tracker.observe(KEY, state_with((1, 0, 10)))
        assert not tracker.expired_grants(KEY)
        clock.advance(1)
    clock.advance(0.2)
    assert tracker.expired_grants(KEY) == {(1, 0)}


def test_renewal_restarts_the_lease(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe(KEY, state_with((1, 0, 10)))
    clock.advance(9)
    tracker.observe(KEY, state_with((1, 1, 10)))
    clock.advance(9)
    assert tracker.expired_grants(KEY) == frozenset()
    clock.advance(2)
    assert tracker.expired_grants(KEY) == {(1, 1)}


def test_stale_observation_does_not_shorten_the_lease(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe(KEY, state_with((1, 1, 10)))
    clock.advance(9)
    tracker.observe(KEY, state_with((1, 0, 10)))  # read before the renewal, but delivered after it
    tracker.observe(KEY, state_with((1, 1, 10)))
    clock.advance(9)
    assert tracker.expired_grants(KEY) == frozenset()


def test_each_grant_expires_independently(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe(KEY, state_with((1, 0, 10)))
    clock.advance(5)
    tracker.observe(KEY, state_with((1, 0, 10), (2, 0, 3)))
    assert tracker.next_expiry_s(KEY) == pytest.approx(3 * RATE_MARGIN)
    assert tracker.remaining_s(KEY, state_with((1, 0, 10)).grants[0]) == pytest.approx(LEASE_S - 5)
    clock.advance(3.1)
    assert tracker.expired_grants(KEY) == {(2, 0)}
    assert tracker.next_expiry_s(KEY) == 0


def test_locks_are_tracked_independently(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe(b"a", state_with((1, 0, 1)))
    clock.advance(2)
    assert tracker.expired_grants(b"b") == frozenset()
    assert tracker.next_expiry_s(b"b") is None
    assert tracker.remaining_s(b"b", state_with((1, 0, 1)).grants[0]) == pytest.approx(RATE_MARGIN)


def test_free_lock_is_forgotten(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe(KEY, state_with((1, 0, 1)))
    tracker.observe(KEY, LockState(1))
    clock.advance(5)
    assert tracker.expired_grants(KEY) == frozenset()
    assert tracker.next_expiry_s(KEY) is None


def test_stale_report_does_not_revive_an_ended_grant(clock: FakeClock, tracker: LeaseTracker) -> None:
    first, second, renewed = (state_with(grant).grants[0] for grant in ((8, 0, 10), (9, 0, 10), (9, 1, 10)))
    tracker.observe(KEY, state_with((8, 0, 10), (9, 0, 10)))
    clock.advance(5)
    tracker.observe(KEY, state_with((9, 1, 10)))
    assert tracker.remaining_s(KEY, first) == 0
    assert tracker.remaining_s(KEY, second) == pytest.approx(LEASE_S)  # renewed since it was read
    tracker.observe(KEY, LockState(9))
    tracker.observe_reported(KEY, state_with((9, 1, 10)))
    assert tracker.remaining_s(KEY, renewed) == 0
    assert tracker.next_expiry_s(KEY) is None


def test_lease_of_a_reported_grant_counts_from_the_first_report(clock: FakeClock, tracker: LeaseTracker) -> None:
    tracker.observe_reported(KEY, state_with((1, 0, 10)))
    clock.advance(9)
    tracker.observe_reported(KEY, state_with((1, 1, 10)))  # ignored: the lock is already tracked
    clock.advance(2)
    assert tracker.expired_grants(KEY) == {(1, 0)}


def test_least_recently_observed_lock_is_evicted_when_the_tracker_is_full(
    clock: FakeClock, tracker: LeaseTracker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_tracker, "LOCKS_MAX", 2)
    for key in (b"a", b"b", b"a", b"c"):
        tracker.observe(key, state_with((1, 0, 1)))
    clock.advance(2)
    assert [bool(tracker.expired_grants(key)) for key in (b"a", b"b", b"c")] == [True, False, True]
