"""What a client remembers of an engine's leases."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial

from kvstore.api.limits import TTL_S_MIN
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.errors import Unsupported

RECORD_LEASE_REUSE_S = 10.0
"""So long the marks of writes are bound to the same lease. Longer, and the engine would delete too many in one step."""
POOL_S = 60
"""So long a pool is used, and only for values that live as long: to them a second more means little."""
LEASE_KEYS_MAX = 128
"""A lease is shared by about this many marks or values.

Since 3.4.44, 3.5.30 and 3.6.11, etcd checks a user's permission for every key of a lease at each put with that lease.
"""


class LeaseCache:
    """Those of one engine."""

    def __init__(self) -> None:
        self._shortest_s = 0.0
        self._shared = 0
        self._shared_until_s = 0.0
        self._shared_uses = 0
        self._pool = _LeasePool()

    async def check_ttl(self, call: EngineCall, ttl_ms: int) -> None:
        """Raises Unsupported for a time to live that is shorter than any lease."""
        self._shortest_s = self._shortest_s or (await call.retry(call.engine.lease, TTL_S_MIN)).ttl_s
        if ttl_ms < self._shortest_s * 1000:
            raise Unsupported(
                f"A ttl of {ttl_ms / 1000:g}s is not supported by this {call.name}, whose shortest lease is "
                f"{self._shortest_s:g}s; nothing was done. Ask for that, or more.",
                feature="ttl",
                limit=self._shortest_s,
            )

    async def for_values(self, call: EngineCall, ttls_s: Mapping[bytes, float], *, is_bulk: bool) -> dict[bytes, int]:
        """By key, one that lasts so long. is_bulk: it may last up to two seconds longer, and be that of others, too."""
        exact = {key: ttl_s for key, ttl_s in ttls_s.items() if not is_bulk or ttl_s < POOL_S}
        granted = await map_concurrently(partial(call.retry, call.engine.lease), set(exact.values()))
        if self._pool.is_stale:
            self._pool = _LeasePool()
        pooled = await self._pool.leases(call, {key: ttls_s[key] for key in ttls_s.keys() - exact.keys()})
        return pooled | {key: granted[ttl_s].id for key, ttl_s in exact.items()}

    async def for_idempotency_record(self, call: EngineCall) -> int:
        """One that lasts as long as an idempotency key is to be remembered."""
        self._shared_uses += 1
        if (now_s := time.monotonic()) >= self._shared_until_s or self._shared_uses > LEASE_KEYS_MAX:
            self._shared_uses = 1  # Concurrent writes keep using a full lease until the new one is granted.
            lease = await call.retry(call.engine.lease, OUTCOME_RETENTION_MS / 1000 + RECORD_LEASE_REUSE_S)
            self._shared = lease.id
            self._shared_until_s = now_s + RECORD_LEASE_REUSE_S
        return self._shared

    def invalidate(self) -> None:
        """Somebody may have revoked one that is remembered."""
        self._shared_until_s, self._pool = 0.0, _LeasePool()


class _LeasePool:
    """Leases by the second in which they end. A new one costs the engine as much as a commit does."""

    def __init__(self) -> None:
        self._created_s = time.monotonic()
        self._created_wall_s = wall_ms() / 1000
        self._key_counts: Counter[int] = Counter()
        self._leases: dict[tuple[int, int], int] = {}

    @property
    def is_stale(self) -> bool:
        """Whether it is old, or this machine has slept, which the leases have not."""
        age_s = time.monotonic() - self._created_s
        return age_s > POOL_S or wall_ms() / 1000 - self._created_wall_s > age_s + 1

    async def leases(self, call: EngineCall, ttls_s: Mapping[bytes, float]) -> dict[bytes, int]:
        """By key, one that lasts at least so long."""
        now_s = time.monotonic()
        buckets = {key: self._assign_bucket(math.ceil(now_s + ttl_s)) for key, ttl_s in ttls_s.items()}

        async def grant(bucket: tuple[int, int]) -> None:
            if bucket not in self._leases:
                self._leases[bucket] = (await call.retry(call.engine.lease, bucket[0] - now_s)).id

        await map_concurrently(grant, set(buckets.values()))
        return {key: self._leases[bucket] for key, bucket in buckets.items()}

    def _assign_bucket(self, end_s: int) -> tuple[int, int]:
        """For one more key: that second, and which of its leases."""
        self._key_counts[end_s] += 1
        return end_s, self._key_counts[end_s] // LEASE_KEYS_MAX
