"""Checks that a lock has really granted the fencing token that a read or write carries.

A key permanently rejects tokens that are lower than the highest one that it has seen. So a mistyped or invented token
must not reach a key, because it could lock out every real holder of the lock. The lock's register lists the recently
granted tokens. A granted token stays granted, so each token is looked up only once.

A token that is too old to be in the register is passed on, and the key decides. The exception is a token from before
the last restore, which is rejected.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import assert_never

from kvstore.cluster.coordination.reading.listing import ReadFunction
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import decode, lock_key
from kvstore.cluster.model.requests import (
    FencingToken,
    InvalidFence,
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
)
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker

CACHED_FENCES_MAX = 10_000
"""How many granted fencing tokens a node caches. They take 5 MB if all lock names have the maximum length. Checking an
evicted token costs one read.
"""


class GrantedFences:
    """Checks fencing tokens against their lock's stored state, and caches the ones that the lock really granted."""

    def __init__(self, read: ReadFunction, majority: Callable[[], int]) -> None:
        self._read = read
        self._majority = majority
        self._granted: OrderedDict[FencingToken, None] = OrderedDict()

    async def check(
        self, fence: FencingToken, timeout_s: float
    ) -> InvalidFence | ReplicasUnavailable | NodeOverloaded | None:
        """Return the rejection for a request that carries this fencing token, or None if the token may be used."""
        if fence in self._granted:
            self._granted.move_to_end(fence)
            return None
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        if not isinstance(value := await self._read_value(lock_key(fence.lock), timeout_s), bytes | None):
            return value
        state = decode(value)
        if fence.number not in state.recent:
            remaining_s = max(deadline_s - asyncio.get_running_loop().time(), 0.001)
            if not isinstance(value := await self._read_value(RESTORE_KEY, remaining_s), bytes | None):
                return value
            if fence.number < (restore_fence := RestoreMarker.decode(value).fence):
                return InvalidFence(restore_fence, is_before_restore=True)
            if not state.may_have_granted(fence.number):
                return InvalidFence(state.fence)
        self._granted[fence] = None
        if len(self._granted) > CACHED_FENCES_MAX:
            self._granted.popitem(last=False)
        return None

    async def _read_value(self, key: bytes, timeout_s: float) -> bytes | ReplicasUnavailable | NodeOverloaded | None:
        needed = self._majority()
        outcome = await self._read(ReadRequest(key, Level.STRONG, needed, timeout_s))
        if isinstance(outcome, ReadOk):
            return outcome.record.value if outcome.record is not None else None
        if isinstance(outcome, NodeOverloaded):
            return outcome
        if isinstance(outcome, ReplicasUnavailable | TimedOut):
            reason = "the fencing token cannot be verified, because too few replicas of the lock's register replied"
            return ReplicasUnavailable(needed, outcome.got, outcome.replicas, reason)
        assert_never(outcome)
