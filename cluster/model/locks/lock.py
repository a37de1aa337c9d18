"""Mutual exclusion on top of a linearizable register.

Each method makes one attempt. Waiting for a busy lock is the caller's job: in a cluster, the lock manager on the
primary of the lock's key keeps a queue of waiters, and with the file backend each process polls.

A lock never has too many holders, because a grant is an atomic change of the register. The change applies only if a
permit is free, or if it replaces a grant whose lease has expired (lease_tracker.py). Herlihy, "Wait-Free
Synchronization" (1991), shows that such a read-modify-write register can implement any shared object.
"""

import asyncio
from collections.abc import Callable, Collection

from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.cluster.model.locks.register import MayBeChanged, Register
from kvstore.cluster.model.locks.state import (
    GrantId,
    LockGrant,
    LockRequest,
    LockState,
    after_acquire,
    after_break,
    after_expiry,
    after_release,
    after_renew,
    decode,
    encode,
)

RETRY_DELAY_S = 0.02
"""The delay before an update of a lock's stored state is retried after an unknown outcome."""
ATTEMPT_S_MIN = 0.001
"""The minimum timeout for one attempt to update a lock, so that the timeout is never zero or negative."""

StateTransition = Callable[[LockState, int], LockState | None]


class RegisterLock:
    """Acquires, renews and releases one lock whose state is stored in a register.

    Some methods take `via`, another handle of the same register, through which they make their change.
    """

    def __init__(self, key: bytes, register: Register, leases: LeaseTracker) -> None:
        """Create the lock. `key` identifies the lock in the lease tracker."""
        self.key = key
        self._register = register
        self._leases = leases
        self.state: LockState | None = None
        """The lock's state as this object last read or wrote it, or None before the first access."""

    async def acquire(self, request: LockRequest, timeout_s: float, via: Register | None = None) -> LockGrant | None:
        """Acquire the lock if it is free or its lease has expired. Return the grant, or None if others hold the lock.

        Raises:
            NotChanged: The register was unavailable.
            MayBeChanged: The request may be granted now or later. Call acquire() again, or call release().
        """
        expired = self._leases.expired_grants(self.key)
        state = await self._apply(lambda state, now_ms: after_acquire(state, request, expired, now_ms), timeout_s, via)
        return state.grant_for_token(request.token)

    async def renew(self, token: bytes, timeout_s: float, via: Register | None = None) -> LockGrant | None:
        """Restart the lease of the lock holder that the secret `token` identifies, and return the renewed grant.

        Return None if that client does not hold the lock. Raise RegisterError if the lock's storage fails.
        """
        state = await self._apply(lambda state, _: after_renew(state, token), timeout_s, via)
        return state.grant_for_token(token)

    async def release(self, token: bytes, timeout_s: float, only: GrantId | None = None) -> LockGrant | None:
        """Release the lock for the holder that the secret `token` identifies, and return the grant that was released.

        Return None if that client does not hold the lock. If `only` is given, the grant must have exactly that id, so a
        grant that was renewed since is not released. Raise RegisterError if the lock's storage fails.
        """
        released, _ = await self.release_to_next(token, None, timeout_s, only)
        return released

    async def release_to_next(
        self,
        token: bytes,
        next_waiter: LockRequest | None,
        timeout_s: float,
        only: GrantId | None = None,
        via: Register | None = None,
    ) -> tuple[LockGrant | None, LockGrant | None]:
        """Release the lock and grant it to the next waiter in one atomic change.

        Return the released grant and the waiter's new grant; either can be None. Pass None as `next_waiter` if the
        queue is empty. `only` works as in release(). Raise RegisterError if the register fails.
        """
        expired = () if next_waiter is None else self._leases.expired_grants(self.key)
        seen: LockGrant | None = None  # The grant that the latest attempt found to release.
        in_doubt: LockGrant | None = None  # A grant that an attempt with an unknown outcome may have released.

        def transition(state: LockState, now_ms: int) -> LockState | None:
            nonlocal seen
            remaining = after_release(state, token, only)
            seen = None if remaining is None else state.grant_for_token(token)
            if remaining is None or next_waiter is None:
                return remaining
            return after_acquire(remaining, next_waiter, expired, now_ms) or remaining

        def on_unknown() -> None:
            nonlocal in_doubt
            in_doubt = seen or in_doubt

        state = await self._apply(transition, timeout_s, via, on_unknown)
        return seen or in_doubt, None if next_waiter is None else state.grant_for_token(next_waiter.token)

    async def break_holders(self, fences: Collection[int], timeout_s: float) -> BreakResult:
        """Remove the holders that have these fencing tokens, and raise the lock's fencing token if there were any.

        Raise RegisterError if the register fails.
        """
        broken: dict[int, LockGrant] = {}  # An attempt with an unknown outcome may have removed a holder that it saw.

        def transition(state: LockState, now_ms: int) -> LockState | None:
            broken.update({grant.fence: grant for grant in state.grants if grant.fence in fences})
            return after_break(state, fences, now_ms)

        state = await self._apply(transition, timeout_s)
        return BreakResult.of(state.fence, broken.values(), state.grants)

    async def expire(self, timeout_s: float) -> LockState:
        """Remove the grants whose leases have expired, and return the new state. Raise RegisterError on failure."""
        expired = self._leases.expired_grants(self.key)
        return await self._apply(lambda state, _: after_expiry(state, expired), timeout_s)

    async def read_state(self, timeout_s: float) -> LockState:
        """Read the lock's current state from the register. Raise NotChanged if the register is unavailable."""
        return self._observe(decode(await self._register.read(timeout_s)))

    async def _apply(
        self,
        transition: StateTransition,
        timeout_s: float,
        via: Register | None = None,
        on_unknown: Callable[[], None] | None = None,
    ) -> LockState:
        """Atomically update the lock's stored state with the function `transition`, and return the resulting state.

        Every such update is safe to repeat, so an unknown outcome is retried until the timeout. `on_unknown` is called
        before each retry.
        """

        def function(value: bytes | None, now_ms: int) -> bytes | None:
            before = decode(value)
            after = transition(before, now_ms)
            return None if after is None or after == before else encode(after)

        deadline_s = self._leases.now_s + timeout_s
        register = via or self._register
        while True:
            try:
                changed = await register.change(function, max(deadline_s - self._leases.now_s, ATTEMPT_S_MIN))
            except MayBeChanged:
                if self._leases.now_s + RETRY_DELAY_S >= deadline_s:
                    raise
                if on_unknown is not None:
                    on_unknown()
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                return self._observe(decode(changed.value))

    def _observe(self, state: LockState) -> LockState:
        self.state = state
        self._leases.observe(self.key, state)
        return state
