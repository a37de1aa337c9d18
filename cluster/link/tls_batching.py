"""TLS for many connections with small messages: each step is taken for all of one turn of the loop, then the next.

Kernel, OpenSSL and interpreter push each other out of the processor's caches. Taking turns for each request, they make
TLS half as dear again. A connection has one small message held back at most, in each direction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.cluster.link.tls import Accepted, Tls
from kvstore.cluster.link.tls_failures import Failure

SMALL_BYTES = 4_096
"""Far below what makes a socket push back."""


class Steps:
    """Takes these steps at the end of the turn, for all connections that were added in it."""

    def __init__(self, *steps: Callable[[Gathered], None]) -> None:
        self._steps = steps
        self._loop = asyncio.get_running_loop()
        self._layers: list[Gathered] = []

    def add(self, layer: Gathered) -> None:
        """It has held something back."""
        if not self._layers:
            self._loop.call_soon(self._take)
        self._layers.append(layer)

    def _take(self) -> None:
        layers = self._layers
        self._layers = []
        for step in self._steps:
            for layer in layers:
                try:
                    step(layer)
                except Exception as error:
                    self._loop.call_exception_handler({"message": "a connection failed", "exception": error})
                    layer.abort()


class Gathering:
    """What the connections of one port share."""

    def __init__(self, tls: Tls, make_above: Callable[[], asyncio.Protocol], refusal: Callable[[bytes], bytes]) -> None:
        self.tls = tls
        self._make_above = make_above
        self.refusal = refusal
        self.reading = Steps(Gathered._decrypt_held, Gathered._hand_on)
        self.writing = Steps(Gathered._encrypt_held, Gathered._flush)

    def __call__(self) -> Gathered:
        """The next of them."""
        return Gathered(self, self._make_above())


class Gathered(Accepted):
    """One connection of that port."""

    def __init__(self, port: Gathering, above: asyncio.Protocol) -> None:
        super().__init__(port.tls, above, port.refusal)
        self._reading = port.reading
        self._writing = port.writing
        self._received = self._to_send = b""

    def data_received(self, data: bytes) -> None:
        """See TlsLayer."""
        if self._is_open and not self._received and len(data) <= SMALL_BYTES:
            self._received = data
            self._reading.add(self)
        else:
            self._decrypt_held()
            super().data_received(data)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See TlsLayer."""
        is_first = self._is_open and not self._to_send and not self._socket.get_write_buffer_size()
        if is_first and type(data) is bytes and len(data) <= SMALL_BYTES:
            self._to_send = data
            self._writing.add(self)
        else:
            self._encrypt_held()
            super().write(data)

    def eof_received(self) -> None:
        """The socket closes after this."""
        self._decrypt_held()
        self._hand_on()
        self._encrypt_held()
        self._flush()

    def refuse(self, failure: Failure) -> None:
        """See TlsLayer. After a fault OpenSSL encrypts nothing more."""
        self._to_send = b""
        super().refuse(failure)

    def close(self) -> None:
        """See TlsLayer."""
        self._encrypt_held()
        super().close()

    def _decrypt_held(self) -> None:
        data = self._received
        self._received = b""
        self._decrypt(data)

    def _encrypt_held(self) -> None:
        data = self._to_send
        self._to_send = b""
        if data and self._session is not None and not self._socket.is_closing():
            self._session.write(data)
