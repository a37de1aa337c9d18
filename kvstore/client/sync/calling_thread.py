"""Runs a synchronous call for a key on the caller's own thread, as long as nothing slow happens.

Handing a call to the background event loop costs more processor time than the request itself. So if no other thread is
making such a call on this client, the caller's thread runs the call's coroutine, and the client's backend sends the
first attempt over a blocking socket. Concurrent calls go to the event loop from the start, where they are combined into
fewer HTTP requests.

The backend may find that it needs the event loop after all, for a timer, a liveness probe or a retry. It then suspends
the coroutine with `await asyncio.sleep(0)`, and the event loop continues that same coroutine.

The caller's thread holds no lock during the call. A signal handler may therefore use the client, and a thread that is
paused, for example in a debugger, does not delay lease renewals. In return, whatever a backend does before it suspends
must be safe while the event loop runs in another thread.
"""

from __future__ import annotations

import asyncio
import os
import select
import weakref
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from kvstore.backends.store import Store
from kvstore.backends.unpatched import is_patched
from kvstore.client.async_client import AsyncClient
from kvstore.client.methods.keys import AsyncKeys
from kvstore.client.sync.background_loop import BackgroundLoop, closed_during_call
from kvstore.values import Consistency

Result = TypeVar("Result")

_instances: weakref.WeakSet[CallingThread] = weakref.WeakSet()


class CallingThread:
    """Decides whether each single-key call of a synchronous client runs on the caller's thread or in the background."""

    def __init__(
        self, client: AsyncClient, background: BackgroundLoop, store: Store, consistency: Consistency | None
    ) -> None:
        self._client = client
        self._background = background
        self._keys = _KeysOfOpenStore(store, consistency)
        self._is_supported = getattr(store, "can_start_on_calling_thread", False)
        self.calls: set[object] = set()
        """One placeholder per synchronous call in progress, which shows whether other threads are using the client."""
        _instances.add(self)

    def run(self, work: Callable[[AsyncKeys], Coroutine[Any, Any, Result]]) -> Result:
        """Run a call on the caller's thread if possible, or else on the background loop, and return its result."""
        marker = object()
        try:
            self.calls.add(marker)
            if len(self.calls) > 1 or not self._may_start_here():
                return self._background.run(lambda: work(self._client))
            coroutine = work(self._keys)
            try:
                coroutine.send(None)
            except StopIteration as done:
                result: Result = done.value
                return result
            return self._continue_on_loop(coroutine)
        finally:
            self.calls.discard(marker)

    def _may_start_here(self) -> bool:
        """Return True if a call may start on the caller's thread.

        That requires a backend that is already open. It is never the case under gevent, where poll() would block all
        greenlets, or on Windows, which lacks poll().
        """
        if not self._is_supported or is_patched() or not hasattr(select, "poll"):
            return False
        loop = self._background.loop
        return loop is not None and self._client._is_open_on(loop) and asyncio._get_running_loop() is not loop  # noqa: SLF001

    def _continue_on_loop(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        suspended = _Suspended(coroutine)
        try:
            return self._background.run(suspended.resume)
        except RuntimeError:
            if suspended.is_resumed:
                raise
            coroutine.close()
            raise closed_during_call() from None  # The first attempt may have been sent.


class _KeysOfOpenStore(AsyncKeys):
    """The methods of AsyncKeys for a backend that is already open, so that they can start without an event loop."""

    def __init__(self, store: Store, consistency: Consistency | None) -> None:
        super().__init__(consistency)
        self._store = store

    async def _open_store(self) -> Store:
        return self._store


class _Suspended(Generic[Result]):
    """Makes a coroutine that has already started awaitable. Python refuses a plain `await` of it."""

    def __init__(self, coroutine: Coroutine[Any, Any, Result]) -> None:
        self._coroutine = coroutine
        self.is_resumed = False

    def __await__(self) -> Generator[Any, None, Result]:
        return self._coroutine.__await__()

    async def resume(self) -> Result:
        """Run the rest of the coroutine."""
        self.is_resumed = True
        return await self


def _forget_calls() -> None:
    """Forget the calls of the parent's threads in a forked child, where they never end."""
    for instance in _instances:
        instance.calls.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_calls)
