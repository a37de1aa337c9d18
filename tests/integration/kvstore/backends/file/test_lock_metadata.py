"""Tests the lease start times and the queue of waiters that the file backend stores for each lock."""

from kvstore.backends.file import lock_metadata
from kvstore.backends.file.boot_id import monotonic_clock_id
from kvstore.backends.file.lock_metadata import LockMetadata
from kvstore.cluster.model.locks.state import LockGrant, LockState, token_digest

TOKENS = [token_digest(str(number)) for number in range(4)]


def test_lease_starts_when_its_grant_is_first_recorded_and_restarts_on_renewal() -> None:
    grant = LockGrant("me", TOKENS[0], 5, 10_000)
    state = LockState(5, 1, (grant,))
    first = lock_metadata.decode_metadata(None, "this boot", 100).with_grants(state, 100)
    assert first.with_grants(state, 900) == first
    renewed = LockState(5, 1, (LockGrant("me", TOKENS[0], 5, 10_000, 1),))
    assert first.with_grants(renewed, 900).lease_starts_ms() == {(5, 1): 900}
    assert first.with_grants(LockState(5), 900).lease_starts_ms() == {}
    decoded = lock_metadata.decode_metadata(lock_metadata.encode_metadata(first), "this boot", 2_000)
    assert decoded.lease_starts_ms() == {(5, 0): 100}
    assert lock_metadata.decode_metadata(lock_metadata.encode_metadata(first), "another boot", 2_000) == LockMetadata(
        "another boot"
    )


def test_queue_keeps_its_order_and_drops_waiters_without_a_heartbeat() -> None:
    metadata = lock_metadata.decode_metadata(None, "this boot", 0)
    for index, token in enumerate(TOKENS[:3]):
        metadata = metadata.with_heartbeat(token, "", index)
    assert [metadata.position(token) for token in TOKENS] == [0, 1, 2, 3]
    assert metadata.with_heartbeat(TOKENS[0], "", lock_metadata.HEARTBEAT_MS - 1) is metadata
    later = metadata.with_heartbeat(TOKENS[1], "", lock_metadata.WAITER_TIMEOUT_MS)
    late = lock_metadata.decode_metadata(
        lock_metadata.encode_metadata(later), "this boot", lock_metadata.WAITER_TIMEOUT_MS + 3
    )
    assert [waiter.token for waiter in late.queue] == [TOKENS[1]]
    assert late.without(TOKENS[1]).queue == ()


def test_monotonic_clock_id_is_stable_within_one_boot() -> None:
    assert monotonic_clock_id() == monotonic_clock_id()
