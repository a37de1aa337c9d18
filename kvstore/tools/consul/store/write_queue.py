"""Orders the writes within one gateway, so that they do not make each other retry.

The queue only improves throughput. Correctness comes from the conditions of each write, which also hold between
gateways.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from weakref import WeakValueDictionary

from kvstore.tools.consul.errors import GatewayError


class WriteQueue:
    """Lets one write at a time use a key, and lets a listing pause the writes to its prefix."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._pauses: dict[asyncio.Event, str] = {}
        """The prefix of each pause, by the event that signals its end."""

    @asynccontextmanager
    async def writing(self, keys: Iterable[str], deadline: float) -> AsyncIterator[None]:
        """Wait until no other write of this gateway uses the keys. Raise GatewayError at the deadline."""
        ordered = sorted(set(keys))  # A fixed order prevents deadlocks.
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout_at(deadline):
                    for key in ordered:
                        await stack.enter_async_context(self._locks.setdefault(key, asyncio.Lock()))
                    for ended, prefix in [*self._pauses.items()]:
                        if any(key.startswith(prefix) for key in ordered):
                            await ended.wait()
            except TimeoutError:
                message = "Timeout: the request waited too long for other requests to its keys. Nothing was written."
                raise GatewayError(500, message) from None
            yield

    @contextmanager
    def paused(self, prefix: str) -> Iterator[None]:
        """Make new writes to keys with the prefix wait until the `with` block ends."""
        ended = asyncio.Event()
        self._pauses[ended] = prefix
        try:
            yield
        finally:
            del self._pauses[ended]
            ended.set()
