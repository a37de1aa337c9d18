"""Obtains leases from an engine, and shares them between keys because creating a lease costs as much as a commit."""

import math
from collections import Counter
from collections.abc import Mapping
from functools import partial

from kvstore.api.limits import TTL_S_MIN
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.errors import Unsupported
from kvstore.process.unpatched import monotonic

RECORD_LEASE_REUSE_S = 10.0
"""The time for which new idempotency records are attached to the same lease.

With a longer time, the engine would have to delete too many keys at once when the lease ends.
"""
POOL_S = 60
"""The shortest TTL for which values may share a lease, and also how long a set of shared leases is reused.

A shared lease may end slightly late, which matters little for a TTL this long.
"""
LEASE_KEYS_MAX = 128
"""The approximate number of idempotency records or values that share one lease.

Since 3.4.44, 3.5.30 and 3.6.11, etcd checks a user's permission for every key of a lease at each put with that lease.
"""


class LeaseCache:
    """The leases that one client has obtained from its engine and can attach further keys to."""

    def __init__(self) -> None:
        self._shortest_s = 0.0
        self._shared = 0
        self._shared_until_s = 0.0
        self._shared_uses = 0
        self._pool = _LeasePool()

    async def check_ttl(self, call: EngineCall, ttl_ms: int) -> None:
        """Raise Unsupported if a TTL is shorter than the shortest lease that the engine grants."""
        self._shortest_s = self._shortest_s or (await call.retry(call.engine.lease, TTL_S_MIN)).ttl_s
        if ttl_ms < self._shortest_s * 1000:
            raise Unsupported(
                f"Unsupported TTL: {ttl_ms / 1000:g}s is too short for this {call.name}, whose shortest lease is "
                f"{self._shortest_s:g}s. Nothing was done. Use a TTL of at least {self._shortest_s:g}s.",
                feature="ttl",
                limit=self._shortest_s,
            )

    async def for_values(self, call: EngineCall, ttls_s: Mapping[bytes, float], *, is_bulk: bool) -> dict[bytes, int]:
        """Return, for each key, the id of a lease that lasts at least the key's TTL.

        With `is_bulk`, a lease may be shared with other writes and may last up to two seconds longer.
        """
        exact = {key: ttl_s for key, ttl_s in ttls_s.items() if not is_bulk or ttl_s < POOL_S}
        granted = await map_concurrently(partial(call.retry, call.engine.lease), set(exact.values()))
        if self._pool.is_stale:
            self._pool = _LeasePool()
        pooled = await self._pool.leases(call, {key: ttls_s[key] for key in ttls_s.keys() - exact.keys()})
        return pooled | {key: granted[ttl_s].id for key, ttl_s in exact.items()}

    async def for_idempotency_record(self, call: EngineCall) -> int:
        """Return the id of a lease that lasts at least as long as an idempotency record must be kept."""
        self._shared_uses += 1
        if (now_s := monotonic()) >= self._shared_until_s or self._shared_uses > LEASE_KEYS_MAX:
            self._shared_uses = 1  # Concurrent writes keep using a full lease until the new one is granted.
            lease = await call.retry(call.engine.lease, OUTCOME_RETENTION_MS / 1000 + RECORD_LEASE_REUSE_S)
            self._shared = lease.id
            self._shared_until_s = now_s + RECORD_LEASE_REUSE_S
        return self._shared

    def invalidate(self) -> None:
        """Forget all cached leases, because a failed commit suggests that one of them was revoked."""
        self._shared_until_s = 0.0
        self._pool = _LeasePool()


class _LeasePool:
    """Shared leases for values, grouped by the second in which each lease ends."""

    def __init__(self) -> None:
        self._created_s = monotonic()
        self._created_wall_s = wall_ms() / 1000
        self._key_counts: Counter[int] = Counter()
        self._leases: dict[tuple[int, int], int] = {}

    @property
    def is_stale(self) -> bool:
        """True if the pool is too old, or if this machine was suspended while the leases kept counting down."""
        age_s = monotonic() - self._created_s
        return age_s > POOL_S or wall_ms() / 1000 - self._created_wall_s > age_s + 1

    async def leases(self, call: EngineCall, ttls_s: Mapping[bytes, float]) -> dict[bytes, int]:
        """Return, for each key, the id of a shared lease that lasts at least the key's TTL."""
        now_s = monotonic()
        buckets = {key: self._assign_bucket(math.ceil(now_s + ttl_s)) for key, ttl_s in ttls_s.items()}

        async def grant(bucket: tuple[int, int]) -> None:
            if bucket not in self._leases:
                self._leases[bucket] = (await call.retry(call.engine.lease, bucket[0] - now_s)).id

        await map_concurrently(grant, set(buckets.values()))
        return {key: self._leases[bucket] for key, bucket in buckets.items()}

    def _assign_bucket(self, end_s: int) -> tuple[int, int]:
        """Assign a key that expires in the second `end_s` to a shared lease.

        Return that second, and the index of the lease among those that end in that second.
        """
        self._key_counts[end_s] += 1
        return end_s, self._key_counts[end_s] // LEASE_KEYS_MAX
