"""Decides when the lease of a lock has expired, so that another client may take the lock.

Clocks of different machines are never compared, and wall clocks are not used. A process may take over a grant only
after it has itself seen that grant unrenewed for a whole lease, by its own monotonic clock. The takeover is a
conditional change that applies to exactly that grant.

The holder counts its lease from before it sent its request, and the tracker counts from after it saw the grant. So the
lease ends for the holder first, however long messages take. This follows Gray and Cheriton, "Leases" (1989), section 2,
but needs no allowance for clock offset, because only the rates of the clocks matter.
"""

from collections import OrderedDict

from kvstore.cluster.model.locks.state import GrantId, LockGrant, LockState
from kvstore.cluster.runtime.clock import Clock

RATE_MARGIN = 1.01
"""The factor by which the tracker extends each lease to allow for clock drift. Monotonic clocks drift by a few hundred
parts per million, so one percent is ample.
"""
LOCKS_MAX = 100_000
"""The maximum number of locks whose leases one process times. If a lock is evicted, its lease timers restart when the
lock is next seen.
"""
LAST_FENCES_MAX = 10_000
"""The maximum number of locks whose latest fencing token is remembered. If a caller read a lock just before its
release, the fencing token shows that the holder it saw is already gone.
"""
LAST_FENCE_S = 60.0
"""How long such a token is remembered. No read takes longer."""


class LeaseTracker:
    """Records when this process first saw each lock grant or renewal, in order to tell when its lease has expired."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._seen: OrderedDict[bytes, dict[GrantId, tuple[float, LockGrant]]] = OrderedDict()
        self._fences: OrderedDict[bytes, tuple[int, float]] = OrderedDict()
        """The latest fencing token of each lock, and when it was last seen. A holder with that token or a lower one is
        gone, unless it is in `_seen`.
        """

    @property
    def now_s(self) -> float:
        """Return the current time of the monotonic clock that measures leases."""
        return self._clock.monotonic_s()

    def observe(self, key: bytes, state: LockState) -> None:
        """Note a lock's state that this process has just read or written, and start timing any new or renewed lease."""
        before = self._seen.pop(key, {})
        self._fences.pop(key, None)
        now_s = self._clock.monotonic_s()
        self._fences[key] = state.fence, now_s
        while len(self._fences) > LAST_FENCES_MAX or next(iter(self._fences.values()))[1] < now_s - LAST_FENCE_S:
            self._fences.popitem(last=False)
        if state.is_free:
            return
        self._seen[key] = {grant.identity: before.get(grant.identity, (now_s, grant)) for grant in state.grants}
        if len(self._seen) > LOCKS_MAX:
            self._seen.popitem(last=False)

    def observe_reported(self, key: bytes, state: LockState) -> None:
        """Record a lock state that another node read earlier, unless this process has its own observation."""
        if key not in self._seen and state.fence > self._last_fence(key):
            self.observe(key, state)

    def expired_grants(self, key: bytes) -> frozenset[GrantId]:
        """Return the ids of the lock's holders that this process has seen go a whole lease without a renewal."""
        if (seen := self._seen.get(key)) is None:
            return frozenset()
        now_s = self._clock.monotonic_s()
        return frozenset(identity for identity, (since_s, grant) in seen.items() if now_s >= _expiry_s(since_s, grant))

    def next_expiry_s(self, key: bytes) -> float | None:
        """Return the seconds until the first of the lock's leases expires, or None if no grant is known."""
        expiries = [_expiry_s(since_s, grant) for since_s, grant in self._seen.get(key, {}).values()]
        return max(0.0, min(expiries) - self._clock.monotonic_s()) if expiries else None

    def remaining_s(self, key: bytes, grant: LockGrant) -> float:
        """Return the seconds until the grant's lease expires if it is not renewed, or 0 if the grant has ended."""
        full_lease_s = _expiry_s(0.0, grant)
        for (fence, renewals), (since_s, latest) in self._seen.get(key, {}).items():
            if fence == grant.fence:
                return max(0.0, _expiry_s(since_s, latest) - self.now_s) if renewals >= grant.renewals else full_lease_s
        return 0.0 if grant.fence <= self._last_fence(key) else full_lease_s

    def _last_fence(self, key: bytes) -> int:
        return self._fences.get(key, (-1, 0.0))[0]


def _expiry_s(since_s: float, grant: LockGrant) -> float:
    return since_s + grant.ttl_ms / 1000 * RATE_MARGIN
