"""An event loop for a real thread, which uses neither greenlets nor a thread pool. threads.py explains the latter.

Under monkey-patching, asyncio would wait through a greenlet of its thread. A thread that is inside a greenlet can crash
the interpreter at exit.
"""

import asyncio
import select
import selectors
from functools import partial
from typing import Any

from kvstore.process.unpatched import is_patched, monotonic, unpatched
from kvstore.scheduling.blocking_call import READABLE, WRITABLE
from kvstore.scheduling.threads import WorkerThread


class NativeEventLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__(_UnpatchedSelector() if is_patched() and hasattr(select, "POLLIN") else None)

    def time(self) -> float:
        return monotonic()

    async def getaddrinfo(  # type: ignore[override]
        self, host: str | None, port: int | None, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> Any:
        """Resolve a host name on a thread that ends with the lookup."""
        look_up = partial(unpatched("socket", "getaddrinfo"), host, port, family, type, proto, flags)
        return await WorkerThread("kvstore resolver").submit(look_up)


class _UnpatchedSelector(selectors.SelectSelector):
    """Waits with the real poll(). It inherits from the only selector class that monkey-patching leaves in place."""

    def __init__(self) -> None:
        super().__init__()
        self._poll = unpatched("select", "poll")()

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        reads, writes = events & selectors.EVENT_READ, events & selectors.EVENT_WRITE
        self._poll.register(key.fd, (READABLE if reads else 0) | (WRITABLE if writes else 0))
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self._poll.unregister(key.fd)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for fd, events in self._poll.poll(None if timeout is None else max(timeout, 0) * 1000):
            key = self.get_key(fd)  # An error or a hang-up wakes both the reader and the writer.
            reads = selectors.EVENT_READ if events & ~WRITABLE else 0
            writes = selectors.EVENT_WRITE if events & ~READABLE else 0
            ready.append((key, (reads | writes) & key.events))
        return ready
