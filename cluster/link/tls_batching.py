"""A faster TLS layer for a port with many connections and small messages, used by the HTTP server.

The kernel, OpenSSL and the interpreter evict each other from the CPU caches. Switching between them for every request
makes TLS about 50% more expensive. This layer therefore runs each step, such as decrypting, for all connections of one
event loop iteration before it starts the next step. A connection holds back at most one small message in each
direction.

This module extends the private methods of TlsLayer, which is why it is next to tls.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.cluster.link.tls import TlsProvider, TlsServerLayer
from kvstore.cluster.link.tls_failures import TlsFailure

BATCHED_BYTES_MAX = 4_096
"""The largest message whose encryption or decryption is delayed so that it can be batched with other connections.

The size is far below that at which a socket applies back-pressure.
"""


class _BatchedSteps:
    """Runs deferred TLS work, such as decrypting, for many connections at the end of an event loop iteration."""

    def __init__(self, *steps: Callable[[BatchingTlsLayer], None]) -> None:
        self._steps = steps
        self._loop = asyncio.get_running_loop()
        self._layers: list[BatchingTlsLayer] = []

    def add(self, layer: BatchingTlsLayer) -> None:
        """Add a connection with a deferred message to the TLS batch at the end of this event loop iteration."""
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
                    self._loop.call_exception_handler(
                        {"message": "unexpected error on a TLS connection", "exception": error}
                    )
                    layer.abort()


class BatchingTlsFactory:
    """The protocol factory for a port with batched TLS. It holds the queues that the port's connections share."""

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
        """Create the TLS layer and the upper protocol for a new connection."""
        return BatchingTlsLayer(self, self._make_protocol())


class BatchingTlsLayer(TlsServerLayer):
    """A server-side TLS layer that defers small reads and writes to the end of the event loop iteration."""

    def __init__(self, factory: BatchingTlsFactory, upper: asyncio.Protocol) -> None:
        super().__init__(factory.tls, upper, factory.plaintext_response)
        self._reading = factory.reading
        self._writing = factory.writing
        self._received = b""
        self._to_send = b""

    def data_received(self, data: bytes) -> None:
        """Hold back small input to be decrypted in a batch, and decrypt any other input at once."""
        if self._is_open and not self._received and len(data) <= BATCHED_BYTES_MAX:
            self._received = data
            self._reading.add(self)
        else:
            self._decrypt_held()
            super().data_received(data)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Hold back small output to be encrypted in a batch, and send any other output at once."""
        is_first = self._is_open and not self._to_send and not self._socket.get_write_buffer_size()
        if is_first and type(data) is bytes and len(data) <= BATCHED_BYTES_MAX:
            self._to_send = data
            self._writing.add(self)
        else:
            self._encrypt_held()
            super().write(data)

    def eof_received(self) -> None:
        """Process all data that was deferred for TLS batching now, because the socket closes after this call."""
        self._decrypt_held()
        self._deliver()
        self._encrypt_held()
        self._flush()

    def refuse(self, failure: TlsFailure) -> None:
        """Discard the output that was deferred for batching, and close the connection. OpenSSL cannot encrypt after a
        failure.
        """
        self._to_send = b""
        super().refuse(failure)

    def close(self) -> None:
        """Send the output that was deferred for TLS batching, then close the connection."""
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
