"""When a grant may be taken over: once it was watched, unrenewed, for the whole lease, and no moment sooner."""

from __future__ import annotations

import pytest

from kvstore.cluster.model.locks import lease_tracker
from kvstore.cluster.model.locks.lease_tracker import RATE_MARGIN, LeaseTracker
from kvstore.cluster.model.locks.state import LockGrant, LockState
from tests.support.memory_register import FakeClock

KEY = b"k"
LEASE_S = 10 * RATE_MARGIN


def held(*grants: tuple[int, int, float]) -> LockState:
    """The state with these grants: fence, renewals and seconds of lease of each."""
    return LockState(
        9, 3, tuple(LockGrant("o", b"t", fence, int(ttl_s * 1000), count) for fence, count, ttl_s in grants)
    )


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def watch(clock: FakeClock) -> LeaseTracker:
    return LeaseTracker(clock)


def test_the_whole_lease_must_pass(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe(KEY, held((1, 0, 10)))
    clock.advance(LEASE_S - 0.001)
    assert watch.expired_grants(KEY) == frozenset()
    clock.advance(0.002)
    assert watch.expired_grants(KEY) == {(1, 0)}


def test_looking_often_makes_no_lease_longer_or_shorter(clock: FakeClock, watch: LeaseTracker) -> None:
    for _ in range(10):
        watch.observe(KEY, held((1, 0, 10)))
        assert not watch.expired_grants(KEY)
        clock.advance(1)
    clock.advance(0.2)
    assert watch.expired_grants(KEY) == {(1, 0)}


def test_a_renewal_begins_anew(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe(KEY, held((1, 0, 10)))
    clock.advance(9)
    watch.observe(KEY, held((1, 1, 10)))
    clock.advance(9)
    assert watch.expired_grants(KEY) == frozenset()
    clock.advance(2)
    assert watch.expired_grants(KEY) == {(1, 1)}


def test_a_state_that_comes_late_makes_no_lease_shorter(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe(KEY, held((1, 1, 10)))
    clock.advance(9)
    watch.observe(KEY, held((1, 0, 10)))  # read before the renewal, and answered after it
    watch.observe(KEY, held((1, 1, 10)))
    clock.advance(9)
    assert watch.expired_grants(KEY) == frozenset()


def test_each_grant_has_its_own_time(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe(KEY, held((1, 0, 10)))
    clock.advance(5)
    watch.observe(KEY, held((1, 0, 10), (2, 0, 3)))
    assert watch.next_expiry_s(KEY) == pytest.approx(3 * RATE_MARGIN)
    assert watch.remaining_s(KEY, held((1, 0, 10)).grants[0]) == pytest.approx(LEASE_S - 5)
    clock.advance(3.1)
    assert watch.expired_grants(KEY) == {(2, 0)}
    assert watch.next_expiry_s(KEY) == 0


def test_locks_have_nothing_to_do_with_one_another(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe(b"a", held((1, 0, 1)))
    clock.advance(2)
    assert watch.expired_grants(b"b") == frozenset()
    assert watch.next_expiry_s(b"b") is None
    assert watch.remaining_s(b"b", held((1, 0, 1)).grants[0]) == pytest.approx(RATE_MARGIN)


def test_a_free_lock_is_forgotten(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe(KEY, held((1, 0, 1)))
    watch.observe(KEY, LockState(1))
    clock.advance(5)
    assert watch.expired_grants(KEY) == frozenset()
    assert watch.next_expiry_s(KEY) is None


def test_a_grant_that_others_read_before_it_ended_does_not_come_back(clock: FakeClock, watch: LeaseTracker) -> None:
    first, second, renewed = (held(one).grants[0] for one in ((8, 0, 10), (9, 0, 10), (9, 1, 10)))
    watch.observe(KEY, held((8, 0, 10), (9, 0, 10)))
    clock.advance(5)
    watch.observe(KEY, held((9, 1, 10)))
    assert watch.remaining_s(KEY, first) == 0
    assert watch.remaining_s(KEY, second) == pytest.approx(LEASE_S)  # it is renewed, which its reader could not know
    watch.observe(KEY, LockState(9))
    watch.observe_reported(KEY, held((9, 1, 10)))
    assert watch.remaining_s(KEY, renewed) == 0
    assert watch.next_expiry_s(KEY) is None


def test_what_others_have_seen_counts_from_when_it_was_told(clock: FakeClock, watch: LeaseTracker) -> None:
    watch.observe_reported(KEY, held((1, 0, 10)))
    clock.advance(9)
    watch.observe_reported(KEY, held((1, 1, 10)))  # nothing that this process has seen
    clock.advance(2)
    assert watch.expired_grants(KEY) == {(1, 0)}


def test_of_too_many_locks_those_seen_last_are_remembered(
    clock: FakeClock, watch: LeaseTracker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_tracker, "LOCKS_MAX", 2)
    for key in (b"a", b"b", b"a", b"c"):
        watch.observe(key, held((1, 0, 1)))
    clock.advance(2)
    assert [bool(watch.expired_grants(key)) for key in (b"a", b"b", b"c")] == [True, False, True]
