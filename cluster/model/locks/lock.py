"""The lock: mutual exclusion over a register. One step at a time; who waits, and for how long, is its caller's.

    messages         keeper.py: the primary of the lock's key keeps a queue of those who wait
    shared memory    kvstore/embedded: each process tries again and again

At most one holder: a grant is made by a change of the register that applies only where there is a permit left, or to
grants that the watch (lease_watch.py) knows to be over. Herlihy, "Wait-Free Synchronization" (1991): a register with
such a change is as strong as any object there is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.register import MayBeChanged, Register
from kvstore.cluster.model.locks.state import (
    GrantId,
    LockGrant,
    LockRequest,
    LockState,
    after_acquire,
    after_expiry,
    after_release,
    after_renew,
    decode,
    encode,
)

RETRY_DELAY_S = 0.02
"""Between two tries of a step, after one of which nobody knows what became."""
ATTEMPT_S_MIN = 0.001

StateTransition = Callable[[LockState, int], LockState | None]


class _ReleasedGrant:
    """The grant that a token gives back, as the last look found it; a try in doubt may have given it back already."""

    def __init__(self, token: bytes, only: GrantId | None) -> None:
        self._token = token
        self._only = only
        self._latest: LockGrant | None = None
        self._before: LockGrant | None = None

    def observe(self, state: LockState) -> None:
        grant = state.grant_for_token(self._token)
        self._latest = grant if grant is not None and self._only in (None, grant.identity) else None

    def note_unknown_outcome(self) -> None:
        """Nobody knows what became of the try that looked last."""
        self._before = self._latest or self._before

    @property
    def grant(self) -> LockGrant | None:
        return self._latest or self._before


class RegisterLock:
    """One lock, as one process sees it."""

    def __init__(self, key: bytes, register: Register, leases: LeaseTracker) -> None:
        """key: what the watch knows the lock by."""
        self.key = key
        self._register = register
        self._leases = leases
        self.state: LockState | None = None
        """As it was when it was last read or changed here; None before the first time."""

    async def acquire(self, request: LockRequest, timeout_s: float) -> LockGrant | None:
        """Takes the lock if it is free, or over; None while others hold it. Raises RegisterError.

        After MayBeChanged the wish may be granted, now or later: acquire() again, or release().
        """
        expired = self._leases.expired_grants(self.key)
        state = await self._apply(lambda state, now_ms: after_acquire(state, request, expired, now_ms), timeout_s)
        return state.grant_for_token(request.token)

    async def renew(self, token: bytes, timeout_s: float) -> LockGrant | None:
        """Begins the token's lease anew; None if it holds nothing any more. Raises RegisterError."""
        state = await self._apply(lambda state, _: after_renew(state, token), timeout_s)
        return state.grant_for_token(token)

    async def release(self, token: bytes, timeout_s: float, only: GrantId | None = None) -> LockGrant | None:
        """Gives the token's grant back, and tells which it was; None if it held nothing any more.

        only: this very grant, not renewed since, or none. Raises RegisterError.
        """
        released, _ = await self.release_to_next(token, None, timeout_s, only)
        return released

    async def release_to_next(
        self, token: bytes, next_waiter: LockRequest | None, timeout_s: float, only: GrantId | None = None
    ) -> tuple[LockGrant | None, LockGrant | None]:
        """Releases and grants to who is next in one change: what the token gave back, and what the heir was granted.

        heir: None where nobody is next. only: as in release(). Raises RegisterError.
        """
        expired = self._leases.expired_grants(self.key)
        released = _ReleasedGrant(token, only)

        def transition(state: LockState, now_ms: int) -> LockState | None:
            released.observe(state)
            remaining = after_release(state, token, only)
            return (
                remaining
                if remaining is None or next_waiter is None
                else after_acquire(remaining, next_waiter, expired, now_ms) or remaining
            )

        state = await self._apply(transition, timeout_s, released.note_unknown_outcome)
        return released.grant, None if next_waiter is None else state.grant_for_token(next_waiter.token)

    async def expire(self, timeout_s: float) -> LockState:
        """Takes away the grants that are over, if there are any; the state then. Raises RegisterError."""
        expired = self._leases.expired_grants(self.key)
        return await self._apply(lambda state, _: after_expiry(state, expired), timeout_s)

    async def read_state(self, timeout_s: float) -> LockState:
        """The state now. Raises NotChanged."""
        return self._observe(decode(await self._register.read(timeout_s)))

    async def _apply(
        self, transition: StateTransition, timeout_s: float, on_unknown: Callable[[], None] | None = None
    ) -> LockState:
        """The state after the step. Each of them may be tried again when nobody knows whether it was done: on_doubt."""

        def function(value: bytes | None, now_ms: int) -> bytes | None:
            before = decode(value)
            after = transition(before, now_ms)
            return None if after is None or after == before else encode(after)

        deadline_s = self._leases.now_s + timeout_s
        while True:
            try:
                changed = await self._register.change(function, max(deadline_s - self._leases.now_s, ATTEMPT_S_MIN))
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
