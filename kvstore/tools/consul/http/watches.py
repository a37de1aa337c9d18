"""Shares one kvstore watch between all blocking queries on the same key or prefix."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.state_keys import StateKeys

LINGER_S = 5.0
"""How long a watch stays open without waiters. A client normally sends its next blocking query at once."""
OUTAGE_S_MAX = 1.0
"""After this time without a connection, waiters read again, so that a lock holder learns of the outage."""
POLL_S = 1.0
"""How often waiters read while their watch cannot be opened, or while their reads are weak."""


class Scope(NamedTuple):
    """The key or the prefix whose changes can affect a query."""

    key: str
    is_prefix: bool


class SharedWatch:
    def __init__(self) -> None:
        self.changed = asyncio.Event()
        """Set at the next possible change, and then replaced. Take it before a read, and wait for it afterwards."""
        self.opened = self.changed
        """Set once the watch has been opened, or has failed to open."""
        self.waiters = 0
        self.task: asyncio.Task[None] | None = None
        self.closing: asyncio.TimerHandle | None = None

    def notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()


class Watches:
    def __init__(self, client: AsyncClient, keys: StateKeys, waiters_max: int) -> None:
        self._client = client
        self._keys = keys
        self._waiters_max = waiters_max
        self._watches: dict[Scope, SharedWatch] = {}
        self.waiters = 0
        self.is_stopping = False

    def next_change(self, scope: Scope) -> asyncio.Event | None:
        """Return the event that signals the next change in a scope, or None if the scope has no watch."""
        return self._watches[scope].changed if scope in self._watches else None

    @contextmanager
    def subscribe(self, scope: Scope) -> Iterator[SharedWatch]:
        """Yield the watch of a scope, and open it if necessary. Raise GatewayError if there are too many waiters."""
        if self.waiters >= self._waiters_max:
            advice = "Retry later, or raise the gateway's --waiters-max."
            raise GatewayError(429, f"Too many blocking queries: the limit is {self._waiters_max:,}. {advice}")
        if (watch := self._watches.get(scope)) is None:
            watch = self._watches[scope] = SharedWatch()
            watch.task = asyncio.ensure_future(self._follow(scope, watch))
        if watch.closing is not None:
            watch.closing.cancel()
        watch.waiters += 1
        self.waiters += 1
        try:
            yield watch
        finally:
            watch.waiters -= 1
            self.waiters -= 1
            if not watch.waiters:
                linger_s = LINGER_S if len(self._watches) <= self._waiters_max else 0
                watch.closing = asyncio.get_running_loop().call_later(linger_s, self._close, scope)

    def stop(self) -> None:
        """Close all watches, and make the waiters respond with the current state."""
        self.is_stopping = True
        for scope in [*self._watches]:
            self._close(scope)

    def _close(self, scope: Scope) -> None:
        if (watch := self._watches.pop(scope, None)) and watch.task:
            watch.task.cancel()
            watch.notify()

    async def _follow(self, scope: Scope, shared: SharedWatch) -> None:
        prefix, key = (scope.key, None) if scope.is_prefix else ("", scope.key)
        includes_state = scope.key.startswith(self._keys.prefix)
        while True:
            with suppress(KvstoreError):  # The waiters get their own errors when they read.
                async with self._client.watch(prefix, key=key, max_outage=OUTAGE_S_MAX) as watch:
                    shared.notify()  # The watch does not report what changed before it was open.
                    async for event in watch:
                        if includes_state or not event.key.startswith(self._keys.prefix):
                            shared.notify()
            shared.notify()
            await asyncio.sleep(POLL_S)
