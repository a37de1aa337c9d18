"""Orders the writes within one gateway, so that they do not make each other retry.

The queue only improves throughput. Correctness comes from the conditions of each write, which also hold between
gateways.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from kvstore.errors import NoNodeReachable, OutcomeUnknown, ReadFailed, Unavailable
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.pauses import Pauses

OUTAGE_ERRORS = (Unavailable, NoNodeReachable, ReadFailed, OutcomeUnknown)
OUTAGE_QUEUE_S = 7.0
"""How long a write queues while the writes before it fail. Consul waits this long for a leader."""


class WriteQueue:
    """Lets one write at a time use a key."""

    def __init__(self, pauses: Pauses) -> None:
        self._pauses = pauses
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._is_failing = False
        """True if the most recent write failed because kvstore was unavailable."""

    @asynccontextmanager
    async def writing(self, keys: Iterable[str], deadline: float) -> AsyncIterator[None]:
        """Wait until no other write of this gateway uses the keys. Raise GatewayError at the deadline."""
        ordered = sorted(set(keys))  # A fixed order prevents deadlocks.
        now = asyncio.get_running_loop().time
        arrival = now()
        message = "Timeout: the request waited too long for other requests to its keys. Nothing was written."
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout_at(deadline):
                    for key in ordered:
                        await stack.enter_async_context(self._locks.setdefault(key, asyncio.Lock()))
                    if self._is_failing and now() - arrival > OUTAGE_QUEUE_S:
                        raise GatewayError(500, message)
                    await self._pauses.wait(ordered)
            except TimeoutError:
                raise GatewayError(500, message) from None
            try:
                yield
            except OUTAGE_ERRORS:
                self._is_failing = True
                raise
            self._is_failing = False
