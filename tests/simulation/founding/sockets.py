"""Simulated TCP between the processes of a SimulationLoop. No real socket is opened, and an address is only a port."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

from tests.simulation.loop import Lifetime, SimulationLoop, current_lifetime

DELAYS_S = (0.0005, 0.0005, 0.005, 0.05)
"""Each connection gets up to one of these delays, so that connections overtake each other."""


class SocketEnd(asyncio.Transport):
    """One end of a connection. Bytes arrive in order, and wait while either process is isolated."""

    other: SocketEnd

    def __init__(self, loop: SocketLoop, owner: Lifetime, protocol: asyncio.Protocol, delay_s: float) -> None:
        super().__init__({"peername": ("127.0.0.1", 0)})
        self.owner = owner
        self._loop = loop
        self._protocol = protocol
        self._delay_s = delay_s
        self._is_closed = False
        self._unsent: list[bytes] = []

    def write(self, data: Any) -> None:
        if not self._is_closed:
            self._unsent.append(bytes(data))
            self.flush()

    def close(self) -> None:
        if not self._is_closed:
            self.write(b"")  # An empty chunk ends the stream.
            self._is_closed = True
            self._loop.call_soon(self._protocol.connection_lost, None, context=self.owner.context)

    abort = close

    def flush(self) -> None:
        if self._loop.isolated.isdisjoint((self.owner.name, self.other.owner.name)):
            for data in self._unsent:
                self._loop.call_later(self._delay_s, self.other._receive, data, context=self.other.owner.context)
            self._unsent.clear()

    def _receive(self, data: bytes) -> None:
        if not data:
            self.close()
        elif not self._is_closed:
            self._protocol.data_received(data)

    def is_closing(self) -> bool:
        return self._is_closed

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because the send buffer has no limit."""

    def get_write_buffer_size(self) -> int:
        return sum(map(len, self._unsent))


class SocketLoop(SimulationLoop):
    """An event loop with virtual time, on which processes can listen and connect."""

    def __init__(self, random: Random) -> None:
        super().__init__()
        self._random = random
        self._listeners: dict[int, tuple[Lifetime, Callable[[], asyncio.Protocol]]] = {}
        self._ends: list[SocketEnd] = []
        self.isolated: set[str] = set()
        """The names of the processes that no packet reaches or leaves."""
        self.undiallable: set[str] = set()
        """The names of the processes that can dial but cannot be dialled, as with a stale DNS entry."""

    async def create_server(self, protocol_factory: Any, host: Any, port: int) -> None:
        self._listeners[port] = _running_process(), protocol_factory

    async def create_connection(self, protocol_factory: Any, host: str, port: int) -> None:
        caller = _running_process()
        delay_s = self._random.choice(DELAYS_S) * (1 + self._random.random()) / 2
        await asyncio.sleep(2 * delay_s)
        listener, accept = self._listeners.get(port, (None, None))
        if caller.name in self.isolated or (listener and listener.name in self.isolated | self.undiallable):
            await self.create_future()  # The caller's timeout ends the wait.
        if listener is None or accept is None or not listener.is_alive:
            raise ConnectionRefusedError("Connection refused")
        dialling, accepting = protocol_factory(), listener.context.run(accept)
        near, far = SocketEnd(self, caller, dialling, delay_s), SocketEnd(self, listener, accepting, delay_s)
        near.other, far.other = far, near
        self._ends += near, far
        listener.context.run(accepting.connection_made, far)
        dialling.connection_made(near)

    def kill(self, process: Lifetime) -> None:
        """Kill a process, and close its connections as its kernel would."""
        process.kill()
        for end in self._ends:
            if end.owner is process:
                end.close()

    def reconnect(self, name: str) -> None:
        """End the network faults of a process, and deliver the bytes that have waited."""
        self.isolated.discard(name)
        self.undiallable.discard(name)
        for end in self._ends:
            end.flush()


def _running_process() -> Lifetime:
    process = current_lifetime()
    assert process is not None
    return process
