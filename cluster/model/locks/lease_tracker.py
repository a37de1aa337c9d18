"""The lease watch: when a grant may be taken over.

No clock is compared across machines, and none that people can set is looked at. A contender may take a grant over
only after it has itself seen the same grant, unrenewed, for the whole lease, by its own monotonic clock; and it does
so by a change that applies to exactly that grant. The holder counts its lease from before it asked for it, the watcher
from after it saw it, so the holder's ends first, however long messages take. (Gray and Cheriton, "Leases", 1989,
section 2, without the clock error that they have to add, for only rates of clocks matter here.)
"""

from __future__ import annotations

from collections import OrderedDict

from kvstore.cluster.model.locks.state import GrantId, LockGrant, LockState
from kvstore.cluster.runtime.clock import Clock

RATE_MARGIN = 1.01
"""Two monotonic clocks run at rates that differ by some hundred millionths; one per cent is far beyond."""
LOCKS_MAX = 100_000
"""Locks whose grants are remembered; one that falls out is watched anew from when it is seen again."""
LAST_FENCES_MAX = 10_000
"""Locks whose last fence is remembered, for those who read the register a moment before."""


class LeaseTracker:
    """Since when this process has seen each grant as it stands."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._seen: OrderedDict[bytes, dict[GrantId, tuple[float, LockGrant]]] = OrderedDict()
        self._fences: OrderedDict[bytes, int] = OrderedDict()
        """The last fence of each lock: a grant up to it that is not in _seen has ended."""

    @property
    def now_s(self) -> float:
        """By the clock that leases are watched with."""
        return self._clock.monotonic_s()

    def observe(self, key: bytes, state: LockState) -> None:
        """The register of this lock was read or changed, and held this state."""
        before = self._seen.pop(key, {})
        self._fences.pop(key, None)
        self._fences[key] = state.fence
        if len(self._fences) > LAST_FENCES_MAX:
            self._fences.popitem(last=False)
        if state.is_free:
            return
        now_s = self._clock.monotonic_s()
        self._seen[key] = {grant.identity: before.get(grant.identity, (now_s, grant)) for grant in state.grants}
        if len(self._seen) > LOCKS_MAX:
            self._seen.popitem(last=False)

    def observe_reported(self, key: bytes, state: LockState) -> None:
        """Somebody else has seen this state, a while ago: what this process has seen itself is worth more."""
        if key not in self._seen and state.fence > self._fences.get(key, -1):
            self.observe(key, state)

    def expired_grants(self, key: bytes) -> frozenset[GrantId]:
        """The grants whose whole lease has passed, unrenewed, as far as was seen."""
        now_s = self._clock.monotonic_s()
        seen = self._seen.get(key, {})
        return frozenset(identity for identity, (since_s, grant) in seen.items() if now_s >= _expiry_s(since_s, grant))

    def next_expiry_s(self, key: bytes) -> float | None:
        """Seconds until the first of the lock's grants may be taken over; None if none is known."""
        expiries = [_expiry_s(since_s, grant) for since_s, grant in self._seen.get(key, {}).values()]
        return max(0.0, min(expiries) - self._clock.monotonic_s()) if expiries else None

    def remaining_s(self, key: bytes, grant: LockGrant) -> float:
        """How long this grant will still stand if nobody renews it; 0 if it is known to have ended."""
        full_lease_s = _expiry_s(0.0, grant)
        for (fence, renewals), (since_s, latest) in self._seen.get(key, {}).items():
            if fence == grant.fence:
                return max(0.0, _expiry_s(since_s, latest) - self.now_s) if renewals >= grant.renewals else full_lease_s
        return 0.0 if grant.fence <= self._fences.get(key, -1) else full_lease_s


def _expiry_s(since_s: float, grant: LockGrant) -> float:
    return since_s + grant.ttl_ms / 1000 * RATE_MARGIN
