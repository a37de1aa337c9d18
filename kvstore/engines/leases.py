"""What a client remembers of an engine's leases."""

from __future__ import annotations

import time

from kvstore.cluster.protocol.intents import VERDICT_KEPT_MS
from kvstore.engines.calls import Call
from kvstore.errors import Unsupported
from kvstore.limits import TTL_S_MIN

SHARED_S = 10.0
"""So long the marks of writes are bound to the same lease. Longer, and the engine would delete too many in one step."""


class Leases:
    """Those of one engine."""

    def __init__(self) -> None:
        self._shortest_s = 0.0
        self._shared, self._shared_until_s = 0, 0.0

    async def check(self, call: Call, ttl_ms: int) -> None:
        """Raises Unsupported for a time to live that is shorter than any lease."""
        self._shortest_s = self._shortest_s or (await call.ask(call.engine.lease, TTL_S_MIN)).ttl_s
        if ttl_ms < self._shortest_s * 1000:
            raise Unsupported(
                f"A ttl of {ttl_ms / 1000:g}s is not supported by this {call.name}, whose shortest lease is "
                f"{self._shortest_s:g}s; nothing was done. Ask for that, or more.",
                feature="ttl",
                limit=self._shortest_s,
            )

    async def for_marks(self, call: Call) -> int:
        """One that lasts as long as an idempotency key is to be remembered."""
        if (now_s := time.monotonic()) >= self._shared_until_s:
            lease = await call.ask(call.engine.lease, VERDICT_KEPT_MS / 1000 + SHARED_S)
            self._shared, self._shared_until_s = lease.id, now_s + SHARED_S
        return self._shared

    def doubt(self) -> None:
        """Somebody may have revoked that one."""
        self._shared_until_s = 0.0
