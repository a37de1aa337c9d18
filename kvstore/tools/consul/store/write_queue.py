"""Orders the writes within one gateway, so that they do not make each other retry.

The queue only improves throughput. Correctness comes from the conditions of each write, which also hold between
gateways.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from kvstore.api.failures.outages import OUTAGES
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.tools.consul.errors import GatewayError

OUTAGE_QUEUE_S = 7.0
"""How long a write queues while the writes before it fail. Consul waits this long for a leader."""


def is_outage(error: BaseException | None) -> bool:
    return isinstance(error, OUTAGES) and not is_rate_limited(error)


class _ReadWriteLock:
    """A lock that is granted in the order of arrival, so that neither readers nor writers starve."""

    def __init__(self) -> None:
        self._entrance = asyncio.Lock()
        self._readers = 0
        self._readers_left = asyncio.Event()

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        async with self._entrance:
            if self._readers:
                await self._readers_left.wait()
            yield

    @asynccontextmanager
    async def shared(self) -> AsyncIterator[None]:
        async with self._entrance:
            self._readers += 1
            self._readers_left.clear()
        try:
            yield
        finally:
            self._readers -= 1
            if not self._readers:
                self._readers_left.set()


class WriteQueue:
    """Gives a key to one request that writes it, or to any number of requests that only check it."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[str, _ReadWriteLock] = WeakValueDictionary()
        self._is_failing = False
        """True if the most recent write failed because kvstore was unavailable."""

    @asynccontextmanager
    async def turn(self, written: Collection[str], checked: Collection[str], deadline: float) -> AsyncIterator[None]:
        """Wait for the earlier requests of this gateway that conflict. Raise GatewayError at the deadline."""
        ordered = sorted({*written, *checked})  # A fixed order prevents deadlocks.
        now = asyncio.get_running_loop().time
        arrival = now()
        message = "Timeout: the request waited too long for other requests to its keys. Nothing was written."
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout_at(deadline):
                    for key in ordered:
                        lock = self._locks.setdefault(key, _ReadWriteLock())
                        await stack.enter_async_context(lock.exclusive() if key in written else lock.shared())
                    if self._is_failing and now() - arrival > OUTAGE_QUEUE_S:
                        raise GatewayError(500, message)
            except TimeoutError:
                raise GatewayError(500, message) from None
            try:
                yield
            except OUTAGES as error:
                self._is_failing = is_outage(error)
                raise
            self._is_failing = False
