"""Tests of the state that a lock's register stores, and of the pure functions that change it."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.model.locks.state import (
    RECENT_MAX,
    LockGrant,
    LockRequest,
    LockState,
    after_acquire,
    after_expiry,
    after_release,
    after_renew,
    decode,
    encode,
    lock_key,
    lock_name_of,
    token_digest,
)


def after_grants(count: int) -> tuple[LockState, list[int]]:
    """Return the state of a lock after `count` grants and releases, and the fencing tokens of those grants."""
    state = LockState()
    fences = []
    for number in range(count):
        token = b"%d" % number
        acquired = after_acquire(state, LockRequest("owner", token, 1_000), (), 10 * number + 10)
        assert acquired is not None
        fences.append(acquired.fence)
        released = after_release(acquired, token)
        assert released is not None
        state = decode(encode(released))
    return state, fences


def test_lock_recognizes_exactly_the_recent_fences_that_it_granted() -> None:
    state, fences = after_grants(RECENT_MAX - 1)
    assert [number for number in range(max(fences) + 20) if state.may_have_granted(number)] == fences


def test_new_lock_has_granted_no_fence() -> None:
    assert not any(LockState().may_have_granted(number) for number in (0, 1, 10**18))


def test_fence_older_than_the_recent_list_may_have_been_granted() -> None:
    state, fences = after_grants(RECENT_MAX + 5)
    assert state.may_have_granted(fences[0])
    assert state.may_have_granted(fences[0] + 1)
    assert not state.may_have_granted(fences[-1] + 1)
    assert not state.may_have_granted(fences[-1] - 1)


NOW_MS = 1_790_000_000_000
FREE = LockState()


def lock_request(name: str, permits: int = 1, ttl_ms: int = 10_000) -> LockRequest:
    return LockRequest(name, name.encode(), ttl_ms, permits)


def acquire_all(state: LockState, *requests: LockRequest, now_ms: int = NOW_MS) -> LockState:
    for request in requests:
        after = after_acquire(state, request, (), now_ms)
        assert after is not None
        state = after
    return state


def test_free_lock_is_granted_with_the_current_time_as_fence() -> None:
    assert acquire_all(FREE, lock_request("a")).grants == (LockGrant("a", b"a", NOW_MS, 10_000),)


@pytest.mark.parametrize("now_ms", [0, NOW_MS - 1_000_000, NOW_MS, NOW_MS + 5])
def test_fence_increases_even_if_the_clock_goes_back(now_ms: int) -> None:
    before = acquire_all(FREE, lock_request("a"))
    state = after_release(before, b"a")
    assert state is not None
    assert acquire_all(state, lock_request("b"), now_ms=now_ms).fence == max(NOW_MS + 1, now_ms)


def test_held_lock_is_not_granted() -> None:
    assert after_acquire(acquire_all(FREE, lock_request("a")), lock_request("b"), (), NOW_MS) is None


def test_expired_lock_is_granted_to_the_next_client() -> None:
    state = acquire_all(FREE, lock_request("a"))
    after = after_acquire(state, lock_request("b"), {state.grants[0].identity}, NOW_MS)
    assert after is not None
    assert [grant.owner for grant in after.grants] == ["b"]


def test_conditional_release_fails_after_a_renewal() -> None:
    state = acquire_all(FREE, lock_request("a"))
    identity = state.grants[0].identity
    again = after_renew(state, b"a")
    assert again is not None
    assert after_release(again, b"a", identity) is None
    assert (
        after_release(state, b"a", identity)
        == after_release(again, b"a")
        == after_release(again, b"a", again.grants[0].identity)
    )


def test_expiry_observed_before_a_renewal_is_ignored() -> None:
    state = acquire_all(FREE, lock_request("a"))
    expired = {state.grants[0].identity}
    again = after_renew(state, b"a")
    assert again is not None
    assert after_acquire(again, lock_request("b"), expired, NOW_MS) is None
    assert after_expiry(again, expired) is None


def test_repeated_acquire_renews_the_lease_without_taking_a_second_permit() -> None:
    state = acquire_all(FREE, lock_request("a", 2), lock_request("b", 2))
    again = acquire_all(state, lock_request("a", 2))
    assert [(grant.owner, grant.fence, grant.renewals) for grant in again.grants] == [
        ("a", NOW_MS, 1),
        ("b", NOW_MS + 1, 0),
    ]
    assert again.fence == state.fence


def test_holder_that_acquires_after_its_lease_expired_gets_a_new_fence() -> None:
    state = acquire_all(FREE, lock_request("a"))
    again = after_acquire(state, lock_request("a"), {state.grants[0].identity}, NOW_MS)
    assert again is not None
    assert again.grants == (LockGrant("a", b"a", NOW_MS + 1, 10_000),)


def test_semaphore_has_at_most_as_many_holders_as_permits() -> None:
    state = acquire_all(FREE, *(lock_request(name, 3) for name in "abc"))
    assert after_acquire(state, lock_request("d", 3), (), NOW_MS) is None
    remaining = after_release(state, b"b")
    assert remaining is not None
    assert [grant.owner for grant in acquire_all(remaining, lock_request("d", 3)).grants] == ["a", "c", "d"]


@pytest.mark.parametrize("permits", [1, 2, 4])
def test_acquire_with_a_different_permit_count_waits_until_the_lock_is_free(permits: int) -> None:
    state = acquire_all(FREE, lock_request("a", 3))
    assert after_acquire(state, lock_request("b", permits), (), NOW_MS) is None
    after = after_acquire(state, lock_request("b", permits), {state.grants[0].identity}, NOW_MS)
    assert after is not None
    assert (after.permits, len(after.grants)) == (permits, 1)


def test_unknown_token_cannot_renew_or_release() -> None:
    state = acquire_all(FREE, lock_request("a"))
    assert after_renew(state, b"b") is None
    assert after_release(state, b"b") is None
    assert after_release(FREE, b"a") is None


def test_release_keeps_the_last_fence() -> None:
    state = after_release(acquire_all(FREE, lock_request("a")), b"a")
    assert state == LockState(NOW_MS, 1, (), (NOW_MS,))
    assert state.is_free


def test_expiry_removes_only_expired_grants() -> None:
    state = acquire_all(FREE, lock_request("a", 2), lock_request("b", 2))
    assert after_expiry(state, ()) is None
    remaining = after_expiry(state, {state.grants[0].identity})
    assert remaining is not None
    assert [grant.owner for grant in remaining.grants] == ["b"]


def test_empty_register_decodes_to_a_free_lock() -> None:
    assert decode(None) == FREE


@pytest.mark.parametrize("value", [b"", b"\x00", b"\x93\x01", b"\x93\xff\x01\x90"])
def test_invalid_register_value_raises_a_decode_error(value: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode(value)


GRANTS = st.builds(
    LockGrant,
    owner=st.text(st.characters(codec="utf-8"), max_size=5),
    token=st.binary(min_size=16, max_size=16),
    fence=st.integers(0, (1 << 63) - 1),
    ttl_ms=st.integers(1_000, 3_600_000),
    renewals=st.integers(0, 1 << 40),
)


@given(st.builds(LockState, st.integers(0, (1 << 63) - 1), st.integers(1, 100), st.lists(GRANTS).map(tuple)))
def test_state_round_trips_through_its_encoding(state: LockState) -> None:
    assert decode(encode(state)) == state


@given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=50))
def test_lock_keys_cannot_collide_with_application_keys(name: str) -> None:
    assert lock_name_of(lock_key(name)) == name
    assert b"\0" in lock_key(name)


def test_token_digests_are_distinct_and_have_a_fixed_length() -> None:
    assert len({token_digest(token) for token in ("a", "b", "", "a\udcff")}) == 4
    assert len(token_digest("x" * 256)) == 16
