"""Checks that a lock has really granted the fencing token that a read or write carries.

A key rejects tokens that are lower than the highest one that it has seen. So a mistyped or invented token
must not reach a key, because it could lock out every real holder of the lock. The lock's register lists the recently
granted tokens. A token that passes is cached, so that its holder's next requests need no further read.

A token that is too old to be in the register is passed on, and the key decides. A token from before the last restore
is rejected, and so is one that is retired (model/locks/forgetting.py).
"""

import asyncio
from collections import OrderedDict
from typing import assert_never

from msgspec.structs import replace

from kvstore.cluster.coordination.expiry import new_read_back
from kvstore.cluster.coordination.reading.replicating_read import ReadFunction
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.changes import highest_fence_seen, live_version
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.forgetting import fence_rejection, lowest_usable_fence
from kvstore.cluster.model.locks.state import decode, lock_key
from kvstore.cluster.model.requests import (
    Conflict,
    FencingToken,
    InvalidFence,
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
)
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker
from kvstore.cluster.protocol.messages.replication import ReadBackResult

CACHED_FENCES_MAX = 10_000
"""How many granted fencing tokens a node caches. They take 5 MB if all lock names have the maximum length. Checking an
evicted token costs one read.
"""
CACHE_MS = 3_600_000
"""How long a token stays cached. This is much shorter than a lock is remembered, but makes further reads rare."""


class GrantedFences:
    """Checks fencing tokens against their lock's stored state, and caches the ones that the lock really granted."""

    def __init__(self, services: NodeServices, read: ReadFunction) -> None:
        self._services = services
        self._read = read
        self._ballots = services.context.ballots
        self._granted: OrderedDict[FencingToken, int] = OrderedDict()
        """The Unix time at which each cached token was checked, oldest first."""
        self._evictions = 0

    def is_cached(self, fence: FencingToken) -> bool:
        oldest_ms = self._ballots.now_ms() - CACHE_MS
        while self._granted and next(iter(self._granted.values())) < oldest_ms:
            self._granted.popitem(last=False)
        return fence in self._granted

    def evict_below(self, number: int) -> None:
        """Have the tokens below a number checked again, including those whose check is running."""
        self._evictions += 1
        for fence in [fence for fence in self._granted if fence.number < number]:
            del self._granted[fence]

    async def check(
        self, fence: FencingToken, timeout_s: float
    ) -> InvalidFence | ReplicasUnavailable | NodeOverloaded | None:
        """Return the rejection for a request that carries this fencing token, or None if the token may be used."""
        if self.is_cached(fence):
            return None
        evictions = self._evictions
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        if not isinstance(value := await self._read_value(lock_key(fence.lock), timeout_s), bytes | None):
            return value
        state = decode(value)
        if not state.is_current(fence.number):
            remaining_s = max(deadline_s - asyncio.get_running_loop().time(), 0.001)
            if not isinstance(value := await self._read_value(RESTORE_KEY, remaining_s), bytes | None):
                return value
            marker = RestoreMarker.decode(value)
            if fence.number < marker.restore_fence and fence.number not in state.recent:
                lowest_usable = lowest_usable_fence(state, marker.fence)
                return InvalidFence(marker.restore_fence, is_before_restore=True, lowest_usable=lowest_usable)
            if (rejection := fence_rejection(state, fence.number, marker.fence, self._ballots.latest_ms())) is not None:
                return rejection
        if evictions == self._evictions:
            self._granted[fence] = self._ballots.now_ms()
            if len(self._granted) > CACHED_FENCES_MAX:
                self._granted.popitem(last=False)
        return None

    async def shut_out(
        self, key: bytes, lowest: FencingToken, deadline_s: float, *, force_accept: bool = False
    ) -> Conflict | ReplicasUnavailable | NodeOverloaded:
        """Make a key refuse the tokens below `lowest`, and return the Conflict with which it does so.

        A stale request may be the retry of one that was applied. Only the key can tell, so the key must refuse it. The
        key must also refuse the lower tokens from now on, although a coordinator may still have one in its cache.
        With `force_accept`, the key's record gets a new ballot even if it already refuses those tokens.
        """
        read_back = replace(new_read_back(self._services.context, lowest), force_accept=force_accept)
        outcome = await self._services.propose(key, read_back, deadline_s)
        if isinstance(outcome, ReadBackResult):
            seen = max(lowest.number, highest_fence_seen(outcome.record, lowest))
            return Conflict(live_version(outcome.record), len(outcome.replicas), outcome.replicas, fence=seen)
        if isinstance(outcome, ReplicasUnavailable | NodeOverloaded):
            return outcome
        return ReplicasUnavailable(self._services.topology().majority, 0, ())

    async def _read_value(self, key: bytes, timeout_s: float) -> bytes | ReplicasUnavailable | NodeOverloaded | None:
        needed = self._services.topology().majority
        outcome = await self._read(ReadRequest(key, Level.STRONG, needed, timeout_s))
        if isinstance(outcome, ReadOk):
            return outcome.record.value if outcome.record is not None else None
        if isinstance(outcome, NodeOverloaded):
            return outcome
        if isinstance(outcome, ReplicasUnavailable | TimedOut):
            reason = "the fencing token cannot be verified, because too few replicas of the lock's register replied"
            return ReplicasUnavailable(needed, outcome.got, outcome.replicas, reason)
        assert_never(outcome)
