"""TLS for many connections with small messages: each step is taken for all of one turn of the loop, then the next.

Kernel, OpenSSL and interpreter push each other out of the processor's caches. Taking turns for each request, they make
TLS half as dear again. A connection has one small message held back at most, in each direction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.cluster.link.tls import TlsProvider, TlsServerLayer
from kvstore.cluster.link.tls_failures import TlsFailure

BATCHED_BYTES_MAX = 4_096
"""Far below what makes a socket push back."""


class _BatchedSteps:
    """Takes these steps at the end of the turn, for all connections that were added in it."""

    def __init__(self, *steps: Callable[[BatchingTlsLayer], None]) -> None:
        self._steps = steps
        self._loop = asyncio.get_running_loop()
        self._layers: list[BatchingTlsLayer] = []

    def add(self, layer: BatchingTlsLayer) -> None:
        """It has held something back."""
        if not self._layers:
            self._loop.call_soon(self._run)
        self._layers.append(layer)

    def _run(self) -> None:
        layers = self._layers
        self._layers = []
        for step in self._steps:
            for layer in layers:
                try:
                    step(layer)
                except Exception as error:
                    self._loop.call_exception_handler({"message": "a connection failed", "exception": error})
                    layer.abort()


class BatchingTlsFactory:
    """What the connections of one port share."""

    def __init__(
        self,
        tls: TlsProvider,
        make_protocol: Callable[[], asyncio.Protocol],
        plaintext_response: Callable[[bytes], bytes],
    ) -> None:
        self.tls = tls
        self._make_protocol = make_protocol
        self.plaintext_response = plaintext_response
        self.reading = _BatchedSteps(BatchingTlsLayer._decrypt_held, BatchingTlsLayer._deliver)
        self.writing = _BatchedSteps(BatchingTlsLayer._encrypt_held, BatchingTlsLayer._flush)

    def __call__(self) -> BatchingTlsLayer:
        """The next of them."""
        return BatchingTlsLayer(self, self._make_protocol())


class BatchingTlsLayer(TlsServerLayer):
    """One connection of that port."""

    def __init__(self, factory: BatchingTlsFactory, upper: asyncio.Protocol) -> None:
        super().__init__(factory.tls, upper, factory.plaintext_response)
        self._reading = factory.reading
        self._writing = factory.writing
        self._received = self._to_send = b""

    def data_received(self, data: bytes) -> None:
        """See TlsLayer."""
        if self._is_open and not self._received and len(data) <= BATCHED_BYTES_MAX:
            self._received = data
            self._reading.add(self)
        else:
            self._decrypt_held()
            super().data_received(data)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See TlsLayer."""
        is_first = self._is_open and not self._to_send and not self._socket.get_write_buffer_size()
        if is_first and type(data) is bytes and len(data) <= BATCHED_BYTES_MAX:
            self._to_send = data
            self._writing.add(self)
        else:
            self._encrypt_held()
            super().write(data)

    def eof_received(self) -> None:
        """The socket closes after this."""
        self._decrypt_held()
        self._deliver()
        self._encrypt_held()
        self._flush()

    def refuse(self, failure: TlsFailure) -> None:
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
