"""A TLS layer between a socket and an asyncio protocol, used on both the HTTP port and the peer port.

OpenSSL does the cryptography. The event loop's own TLS layer is not used because it needs 256 KB per connection, closes
connections without sending the alert that says why, and cannot share a port with plaintext connections.

This layer buffers nothing in either direction, so the protocol sees the socket's back-pressure directly. A listening
protocol gets its connection before the TLS handshake, so its connection limits and idle timeouts also apply to
handshakes.
"""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol, cast

from kvstore.cluster.link.tls_failures import (
    HANDSHAKE_ABORTED,
    HTTP_PORT,
    INCOMING_HANDSHAKE_ABORTED,
    NO_TLS,
    TlsFailure,
    classify_error,
)
from kvstore.cluster.runtime.tasks import set_result_once

CONNECT_TIMEOUT_S = 2.0
"""The timeout of TCP's handshake. A new attempt finds a network that has returned sooner than TCP's own retries do."""
TLS_FIRST_BYTES = (b"\x16", b"\x15")
"""The first byte of a TLS handshake record and of a TLS alert. Neither HTTP nor a peer handshake starts with them."""
RECORD_BYTES = 16_384
"""The largest payload of a TLS record. OpenSSL is given no more than this at once, because its buffers never shrink."""
LINGER_S = 2.0
"""How long a connection stays open after a TLS failure, discarding its input.

Closing a socket with unread input resets the connection, and the other side would lose the alert with the reason.
"""


class TlsProvider(Protocol):
    """Supplies the current certificates and trusted CAs of one port, and keeps track of the port's TLS connections."""

    allows_plaintext: bool

    def context(self, *, listens: bool) -> ssl.SSLContext:
        """Return the SSL context for a new connection: the server context if `listens`, and else the client context."""

    def opened(self, layer: TlsLayer, session: ssl.SSLObject) -> None:
        """Record that a connection has completed its TLS handshake."""

    def closed(self, layer: TlsLayer) -> None:
        """Record that a connection has closed, whether or not its TLS handshake was complete."""

    def failed(self, layer: TlsLayer, failure: TlsFailure) -> None:
        """Record that TLS failed on a connection because one side rejected the other."""

    def check_node_certificate(self, layer: TlsLayer, name: str) -> str | None:
        """Return None if the remote certificate belongs to the node `name`, and otherwise an error message."""

    def is_outdated(self, layer: TlsLayer) -> bool:
        """Return True if an outgoing connection uses certificates that have been replaced or are no longer valid."""


class TlsConnectionError(ConnectionError):
    """A TLS connection failed. The message gives the cause and what to do about it."""


async def connect(protocol: asyncio.Protocol, addresses: Sequence[str], port: int, tls: TlsProvider | None) -> None:
    """Connect to the first of these IP addresses that accepts. Raises OSError.

    The connection is in plaintext without `tls`, or if `tls` allows plaintext and the other side has no TLS.
    """
    for address in addresses[:-1]:
        try:
            return await _connect_to(protocol, address, port, tls)
        except TlsConnectionError:
            raise
        except OSError:
            continue
    return await _connect_to(protocol, addresses[-1], port, tls)


async def _connect_to(protocol: asyncio.Protocol, host: str, port: int, tls: TlsProvider | None) -> None:
    if tls is not None:
        layer = _TlsClientLayer(tls, protocol)
        try:
            await _open_socket(layer, host, port)
            failure = await layer.outcome
        except asyncio.CancelledError:
            layer.cancel()
            raise
        if failure is None:
            return
        if failure is not NO_TLS or not tls.allows_plaintext:
            raise TlsConnectionError(failure.message)
    await _open_socket(protocol, host, port)


async def _open_socket(protocol: asyncio.Protocol, host: str, port: int) -> None:
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        await asyncio.get_running_loop().create_connection(lambda: protocol, host, port)


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """Encrypts and decrypts one TLS connection, between the socket and the application's asyncio protocol."""

    _socket: asyncio.Transport
    host: str
    """The IP address of the other end of the connection."""

    def __init__(self, tls: TlsProvider, upper: asyncio.Protocol) -> None:
        super().__init__()
        self._tls = tls
        self._upper = upper
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session: ssl.SSLObject | None = None
        self._has_received = False
        self._is_open = False
        self._is_plain = False
        self._failure: TlsFailure | None = None

    def _on_first_bytes(self, data: bytes) -> None:
        """Inspect the first bytes received, which show whether the other side uses TLS."""
        raise NotImplementedError

    # -- Called by the socket ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the socket and the remote address of the new connection."""
        self._socket = cast(asyncio.Transport, transport)
        self.host = (transport.get_extra_info("peername") or "?")[0]

    def data_received(self, data: bytes) -> None:
        """Decrypt all complete TLS records, and pass their plaintext to the upper protocol in one call."""
        if not self._has_received:
            self._has_received = True
            self._on_first_bytes(data)
        if self._is_plain:
            self._upper.data_received(data)
            return
        chunks: list[bytes] = []
        has_peer_closed = self._decrypt(data, chunks)
        if chunks and self._is_open and not self._socket.is_closing():
            self._upper.data_received(b"".join(chunks))
        if has_peer_closed and not self.eof_received():
            self.close()

    def eof_received(self) -> bool:
        """Return True if the upper protocol keeps the connection open, although the other side will send no more."""
        return (self._is_open or self._is_plain) and bool(self._upper.eof_received())

    def _decrypt(self, data: bytes, chunks: list[bytes]) -> bool:
        """Append the plaintext of all complete records to `chunks`. Return True if the other side has closed TLS."""
        session = self._session
        incoming = self._incoming
        for start in range(0, len(data), RECORD_BYTES):
            if session is None or self._failure is not None:
                return False
            incoming.write(data[start : start + RECORD_BYTES])
            try:
                if not self._is_open:
                    session.do_handshake()
                    self._opened(session)
                while incoming.pending and self._is_open:
                    if not (chunk := session.read(RECORD_BYTES)):
                        return True
                    chunks.append(chunk)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                self.refuse(classify_error(error))
                return False
        self._flush()
        return False

    def _opened(self, session: ssl.SSLObject) -> None:
        self._is_open = True
        self._tls.opened(self, session)

    def pause_writing(self) -> None:
        """Tell the application protocol above TLS that the socket's send buffer is full."""
        self._upper.pause_writing()

    def resume_writing(self) -> None:
        """Tell the application protocol above TLS that the socket's send buffer has drained."""
        self._upper.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the TLS session and tell the application protocol that the socket has closed."""
        if self._session is not None and not self._is_open and self._failure is None:
            self._failed(INCOMING_HANDSHAKE_ABORTED if self._session.server_side else HANDSHAKE_ABORTED)
        self._tls.closed(self)
        # Drop both references now. The cycle collector runs rarely and does not see OpenSSL's memory.
        upper = self._upper
        self._upper = asyncio.Protocol()
        self._session = None
        upper.connection_lost(exc if self._failure is None else TlsConnectionError(self._failure.message))

    def refuse(self, failure: TlsFailure) -> None:
        """Close the connection after a TLS failure, leaving the other side time to read the reason."""
        if not self.is_closing():
            self._failed(failure)
            self._flush()
            with suppress(OSError):
                self._socket.write_eof()
            asyncio.get_running_loop().call_later(LINGER_S, self._socket.abort)

    def _failed(self, failure: TlsFailure) -> None:
        self._failure = failure
        self._is_open = False
        self._tls.failed(self, failure)

    def _flush(self) -> None:
        if self._outgoing.pending and not self._socket.is_closing():
            self._socket.write(self._outgoing.read())

    # -- Called by the upper protocol --------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send data. Data written before the TLS handshake has finished is discarded."""
        session = self._session
        if self._is_plain:
            self._socket.write(data)
        elif session is None or not self._is_open or self._socket.is_closing():
            return
        elif len(data) <= RECORD_BYTES:
            session.write(data)
            self._socket.write(self._outgoing.read())
        else:
            view = memoryview(data)
            records = []
            for start in range(0, len(view), RECORD_BYTES):
                session.write(view[start : start + RECORD_BYTES])
                records.append(self._outgoing.read())
            self._socket.write(b"".join(records))

    def close(self) -> None:
        """Send pending data and a TLS close_notify, then close the socket without waiting for one in return."""
        if self._session is not None and self._is_open:
            with suppress(ssl.SSLError):
                self._session.unwrap()
            self._flush()
        self._socket.close()

    def abort(self) -> None:
        """Close the socket immediately and discard unsent data."""
        self._socket.abort()

    def is_closing(self) -> bool:
        """Return True if the connection has failed or is closing, so that no more data will be sent."""
        return self._failure is not None or self._socket.is_closing()

    def check_node_certificate(self, name: str) -> str | None:
        """Return None if the remote certificate belongs to the node `name`, and otherwise an error message.

        A plaintext connection, where those are allowed, has no certificate and always passes.
        """
        return None if self._is_plain else self._tls.check_node_certificate(self, name)

    @property
    def is_outdated(self) -> bool:
        """Return True if this outgoing connection uses certificates that have been replaced or are no longer valid."""
        return self._tls.is_outdated(self)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return "sslcontext" and "peercert" from the TLS session, and all other information from the socket."""
        if name == "sslcontext" and self._session is not None:
            return self._session.context
        if name == "peercert" and self._session is not None and self._is_open:
            return self._session.getpeercert()
        return self._socket.get_extra_info(name, default)

    def is_reading(self) -> bool:
        return self._socket.is_reading()

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._socket.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Return the number of unsent bytes in the underlying socket's buffer."""
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the flow control limits of the underlying socket's send buffer."""
        self._socket.set_write_buffer_limits(high, low)


class TlsServerLayer(TlsLayer):
    """The TLS layer of an accepted connection. It also accepts plaintext if the port allows that."""

    def __init__(self, tls: TlsProvider, upper: asyncio.Protocol, plaintext_response: Callable[[bytes], bytes]) -> None:
        """Create the layer. `plaintext_response` builds the error for a caller that must use TLS but does not."""
        super().__init__(tls, upper)
        self._plaintext_response = plaintext_response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Hand the new connection to the application protocol at once, before the TLS handshake."""
        super().connection_made(transport)
        self._upper.connection_made(self)

    def _on_first_bytes(self, data: bytes) -> None:
        if data.startswith(TLS_FIRST_BYTES):
            self._session = self._tls.context(listens=True).wrap_bio(self._incoming, self._outgoing, server_side=True)
        elif self._tls.allows_plaintext:
            self._is_plain = True
        else:
            self._socket.write(self._plaintext_response(data))
            self.refuse(NO_TLS)


class _TlsClientLayer(TlsLayer):
    """The TLS layer of an outgoing connection.

    The upper protocol is attached only after a successful TLS handshake, so after a failure it can be reused for
    another connection.
    """

    def __init__(self, tls: TlsProvider, protocol: asyncio.Protocol) -> None:
        super().__init__(tls, asyncio.Protocol())
        self._protocol = protocol
        self.outcome: asyncio.Future[TlsFailure | None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._session = self._tls.context(listens=False).wrap_bio(self._incoming, self._outgoing)
        with suppress(ssl.SSLWantReadError):
            self._session.do_handshake()
        self._flush()

    def cancel(self) -> None:
        if self._session is not None:
            self._session = None
            self.abort()

    def _on_first_bytes(self, data: bytes) -> None:
        if data.startswith(TLS_FIRST_BYTES):
            return
        if self._tls.allows_plaintext:
            set_result_once(self.outcome, NO_TLS)
            self.cancel()
        else:
            self.refuse(HTTP_PORT if data.startswith(b"HTTP/") else NO_TLS)

    def _opened(self, session: ssl.SSLObject) -> None:
        super()._opened(session)
        self._upper = self._protocol
        self._upper.connection_made(self)
        set_result_once(self.outcome, None)

    def _failed(self, failure: TlsFailure) -> None:
        super()._failed(failure)
        set_result_once(self.outcome, failure)
