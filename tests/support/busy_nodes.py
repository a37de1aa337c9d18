"""Gives each node in a VirtualEnvironment a slow processor of its own. Clients keep their full speed.

A node's callbacks wait in a queue. Each takes a fixed time, and more for each byte that it sends.
"""

import asyncio
from contextvars import Context

from tests.specification.stores.network import PEER_PORT
from tests.specification.stores.virtual import VirtualEnvironment

CALLBACK_S = 40e-6
BYTE_S = 1e-6
"""With these costs, a transaction takes about as long as on a small machine."""


class BusyNodes:
    def __init__(self, environment: VirtualEnvironment, slowdown: float) -> None:
        self.slowdown = slowdown
        self._loop = loop = environment.loop
        self._queues: dict[int, list[asyncio.Handle]] = {}
        self._queued: set[int] = set()
        self._sent_bytes = 0
        self._run, self._write, self._poll = asyncio.Handle._run, loop.write_or_lose, environment.poll
        environment.replace(asyncio.Handle, "_run", lambda handle: self._enqueue(handle))  # noqa: PLW0108 - a method
        environment.replace(loop, "write_or_lose", self._count_and_write)
        environment.replace(environment, "poll", self._new_events)

    def _new_events(self) -> list:
        """Leave out the sockets whose callbacks are already queued, because they would keep the clock from moving."""
        return [(key, events) for key, events in self._poll() if self._queued.isdisjoint(map(id, key.data))]

    def _count_and_write(self, transport: asyncio.Transport, data: bytes) -> None:
        self._sent_bytes += len(data)
        self._write(transport, data)

    def _enqueue(self, handle: asyncio.Handle) -> None:
        if (port := handle._context.get(PEER_PORT)) is None:
            self._run(handle)
            return
        self._queued.add(id(handle))
        if port in self._queues:
            self._queues[port].append(handle)
        else:
            self._queues[port] = [handle]
            self._run_iteration(port)

    def _run_iteration(self, port: int) -> None:
        if not (handles := self._queues.pop(port)):
            return
        self._queues[port] = []
        self._sent_bytes = 0
        for handle in handles:
            self._queued.discard(id(handle))
            if not handle.cancelled():
                self._run(handle)
        took_s = self.slowdown * (len(handles) * CALLBACK_S + self._sent_bytes * BYTE_S)
        self._loop.call_later(took_s, self._run_iteration, port, context=Context())
