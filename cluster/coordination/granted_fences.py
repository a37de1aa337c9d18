"""Granted fences: whether a lock ever granted the fence that a write or a read bears.

A key refuses for good what comes under a lower fence than it has seen. So a number that was only mistyped, or made up,
must not get to a key: it could close it to all who hold the lock in truth. What the lock has granted lately stands in
its register. That a fence was granted is true for ever, so it is looked up once. One from long ago, which the register
remembers no more, gets to the key, and the key decides, unless it is from before a restore.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import decode, lock_key
from kvstore.cluster.model.requests import (
    FencingToken,
    InvalidFence,
    NodeOverloaded,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
)
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker

CACHED_FENCES_MAX = 10_000
"""Fences that a node knows to have been granted: 5 MB where all names are of the longest kind. One that has fallen out
costs a read."""

Read = Callable[[ReadRequest], Awaitable[ReadOutcome]]


class GrantedFences:
    """What one node knows of them."""

    def __init__(self, read: Read, majority: Callable[[], int]) -> None:
        self._read = read
        self._majority = majority
        self._granted: OrderedDict[FencingToken, None] = OrderedDict()

    async def check(
        self, fence: FencingToken, timeout_s: float
    ) -> InvalidFence | ReplicasUnavailable | NodeOverloaded | None:
        """Why a request must not bear this fence; None when the lock has granted it."""
        if fence in self._granted:
            self._granted.move_to_end(fence)
            return None
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        if not isinstance(value := await self._value(lock_key(fence.lock), timeout_s), bytes | None):
            return value
        state = decode(value)
        if fence.number not in state.recent:
            left_s = max(deadline_s - asyncio.get_running_loop().time(), 0.001)
            if not isinstance(value := await self._value(RESTORE_KEY, left_s), bytes | None):
                return value
            if fence.number < (restored := RestoreMarker.decode(value).fence):
                return InvalidFence(restored, is_before_restore=True)
            if not state.may_have_granted(fence.number):
                return InvalidFence(state.fence)
        self._remember(fence)
        return None

    async def _value(self, register: bytes, timeout_s: float) -> bytes | ReplicasUnavailable | NodeOverloaded | None:
        needed = self._majority()
        outcome = await self._read(ReadRequest(register, Level.STRONG, needed, timeout_s))
        if isinstance(outcome, ReadOk):
            return outcome.record.value if outcome.record is not None else None
        if isinstance(outcome, NodeOverloaded):
            return outcome
        reason = "too few replicas of the lock's register answer, so that nobody can say whether it granted the fence"
        return ReplicasUnavailable(needed, outcome.got, outcome.replicas, reason)

    def _remember(self, fence: FencingToken) -> None:
        self._granted[fence] = None
        if len(self._granted) > CACHED_FENCES_MAX:
            self._granted.popitem(last=False)
