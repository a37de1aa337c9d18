"""Lets a listing hold back the writes of all gateways to its prefix, so that the listing can finish.

A pause only helps a listing to succeed. A listing checks by itself that nothing has changed, so it stays correct if a
gateway misses a pause.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.tools.consul.store.state_keys import StateKeys

PAUSE_S_MAX = 10.0
"""No pause lasts longer, even if its gateway is killed or its end is not reported."""
RETRY_S = 1.0
RETRY_WITHOUT_PERMISSION_S = 60.0


class Pauses:
    """The pauses that this gateway has started or has heard of."""

    def __init__(self, client: AsyncClient, keys: StateKeys) -> None:
        self._client = client
        self._keys = keys
        self._active: dict[str, tuple[str, asyncio.Event]] = {}
        """The prefix of each pause and the event that signals its end, by the key that announces the pause."""

    async def follow(self) -> None:
        """Obey the pauses of other gateways until the task is cancelled."""
        while True:
            try:
                async with self._client.watch(self._keys.pauses, values=True, max_outage=RETRY_S) as watch:
                    async for event in watch:
                        if event.value is None:
                            self._end(event.key)
                        else:
                            self._begin(event.key, event.value.decode(errors="replace"), PAUSE_S_MAX)
            except KvstoreError as error:
                await asyncio.sleep(RETRY_WITHOUT_PERMISSION_S if isinstance(error, NotAllowed) else RETRY_S)

    @asynccontextmanager
    async def paused(self, prefix: str, duration_s: float) -> AsyncIterator[None]:
        """Make new writes to keys with the prefix wait until the block ends, but no longer than the duration."""
        key = f"{self._keys.pauses}{uuid.uuid4()}"
        self._begin(key, prefix, duration_s)
        with suppress(KvstoreError):  # Without the permission to write, only this gateway pauses.
            await self._client.put(key, prefix, ttl=duration_s)
        try:
            yield
        finally:
            self._end(key)
            with suppress(KvstoreError):
                await self._client.delete(key)

    async def wait(self, keys: Sequence[str]) -> None:
        """Wait for the end of the current pauses that cover any of the keys."""
        for prefix, ended in [*self._active.values()]:
            if any(key.startswith(prefix) for key in keys):
                await ended.wait()

    def _begin(self, key: str, prefix: str, duration_s: float) -> None:
        self._active.setdefault(key, (prefix, asyncio.Event()))
        asyncio.get_running_loop().call_later(duration_s, self._end, key)

    def _end(self, key: str) -> None:
        if pause := self._active.pop(key, None):
            pause[1].set()
