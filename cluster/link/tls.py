"""TLS as a layer between a socket and a protocol, on both ports of a node. OpenSSL does the work.

The event loop's own layer takes 256 KB a connection, hangs up without the alert that says why, and can't
share a port with plain connections. This one holds nothing back in either direction, so the socket's back-pressure is
the protocol's; and a protocol that listens has its connection from the first moment, so its bounds on how many there
are, and how long one may be silent, hold for handshakes too.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol, cast

from kvstore.cluster.link.tls_failures import HANDSHAKE_ABORTED, HTTP_PORT, NO_TLS, TlsFailure, classify_error
from kvstore.cluster.runtime.tasks import set_result_once

TLS_FIRST_BYTES = (b"\x16", b"\x15")
"""Of a handshake, or of the alert that refuses one. Neither a greeting nor HTTP begins so."""
RECORD_BYTES = 16_384
"""The most that a record holds. OpenSSL is given no more at once, for its buffers never shrink."""
LINGER_S = 2.0
"""How long what a refused one still sends is dropped: a socket closed on it would be reset, and the reason lost."""


class TlsProvider(Protocol):
    """What one port shows, and whom it trusts, just now."""

    allows_plaintext: bool

    def context(self, *, listens: bool) -> ssl.SSLContext:
        """For the next connection."""

    def opened(self, layer: TlsLayer, session: ssl.SSLObject) -> None:
        """Its handshake is over."""

    def closed(self, layer: TlsLayer) -> None:
        """It has ended, however far it had come."""

    def failed(self, layer: TlsLayer, failure: TlsFailure) -> None:
        """One side has refused the other."""

    def check_node_certificate(self, layer: TlsLayer, name: str) -> str | None:
        """Why the certificate of its other end is not that of the node of this name."""

    def is_outdated(self, layer: TlsLayer) -> bool:
        """Whether a connection that was dialled rests on certificates that were replaced, or count no longer."""


class TlsConnectionError(ConnectionError):
    """Says why, and what to do."""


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
    loop = asyncio.get_running_loop()
    if tls is not None:
        layer = _TlsClientLayer(tls, protocol)
        try:
            await loop.create_connection(lambda: layer, host, port)
            failure = await layer.outcome
        except asyncio.CancelledError:
            layer.cancel()
            raise
        if failure is None:
            return
        if failure is not NO_TLS or not tls.allows_plaintext:
            raise TlsConnectionError(failure.message)
    await loop.create_connection(lambda: protocol, host, port)


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """A protocol to the socket below, and a transport to the protocol above."""

    _socket: asyncio.Transport
    host: str
    """Of the other end."""

    def __init__(self, tls: TlsProvider, upper: asyncio.Protocol) -> None:
        super().__init__()
        self._tls = tls
        self._upper = upper
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session: ssl.SSLObject | None = None
        self._has_received = self._is_open = self._is_plain = self._has_peer_closed = False
        self._plaintext: list[bytes] = []
        self._failure: TlsFailure | None = None

    def _on_first_bytes(self, data: bytes) -> None:
        """The first bytes have come, which show whether the other side speaks TLS."""
        raise NotImplementedError

    # -- from below --------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The socket is open."""
        self._socket = cast(asyncio.Transport, transport)
        self.host = (transport.get_extra_info("peername") or "?")[0]

    def data_received(self, data: bytes) -> None:
        """Hands on, in one piece, what the records hold that are whole by now."""
        if not self._has_received:
            self._has_received = True
            self._on_first_bytes(data)
        if self._is_plain:
            self._upper.data_received(data)
        else:
            self._decrypt(data)
            self._deliver()

    def _decrypt(self, data: bytes) -> None:
        session = self._session
        incoming = self._incoming
        for start in range(0, len(data), RECORD_BYTES):
            if session is None or self._failure is not None or self._has_peer_closed:
                return
            incoming.write(data[start : start + RECORD_BYTES])
            try:
                if not self._is_open:
                    session.do_handshake()
                    self._opened(session)
                while incoming.pending and self._is_open:
                    if not (chunk := session.read(RECORD_BYTES)):
                        self._has_peer_closed = True
                        return
                    self._plaintext.append(chunk)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                self.refuse(classify_error(error))
                return
        if self._outgoing.pending:
            self._flush()

    def _deliver(self) -> None:
        data = b"".join(self._plaintext)
        self._plaintext.clear()
        if data and self._is_open and not self._socket.is_closing():
            self._upper.data_received(data)
        if self._has_peer_closed:
            self.close()

    def _opened(self, session: ssl.SSLObject) -> None:
        self._is_open = True
        self._tls.opened(self, session)

    def pause_writing(self) -> None:
        """The socket's buffer is full."""
        self._upper.pause_writing()

    def resume_writing(self) -> None:
        """There is room again."""
        self._upper.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """The socket is closed."""
        if self._session is not None and not self._is_open and self._failure is None:
            self._failed(HANDSHAKE_ABORTED)
        self._tls.closed(self)
        # Neither is left to the collector of cycles, which comes rarely and does not see OpenSSL's memory.
        upper = self._upper
        self._upper = asyncio.Protocol()
        self._session = None
        upper.connection_lost(exc if self._failure is None else TlsConnectionError(self._failure.message))

    def refuse(self, failure: TlsFailure) -> None:
        """Ends the connection so that the other side gets to read why."""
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

    # -- from above --------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypts and sends. Before the handshake is over there is nobody to tell anything."""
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
        """Closes after what is written; says so, and does not wait to hear the same."""
        if self._session is not None and self._is_open:
            with suppress(ssl.SSLError):
                self._session.unwrap()
            self._flush()
        self._socket.close()

    def abort(self) -> None:
        """Closes at once."""
        self._socket.abort()

    def is_closing(self) -> bool:
        """Whether nothing is sent any more."""
        return self._failure is not None or self._socket.is_closing()

    def check_node_certificate(self, name: str) -> str | None:
        """See Tls. Who may speak in the clear has no certificate to be judged by."""
        return None if self._is_plain else self._tls.check_node_certificate(self, name)

    @property
    def is_outdated(self) -> bool:
        """See Tls."""
        return self._tls.is_outdated(self)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """The socket's, and "sslcontext" and "peercert" where there is TLS."""
        if name == "sslcontext" and self._session is not None:
            return self._session.context
        if name == "peercert" and self._session is not None and self._is_open:
            return self._session.getpeercert()
        return self._socket.get_extra_info(name, default)

    def is_reading(self) -> bool:
        """The socket's."""
        return self._socket.is_reading()

    def pause_reading(self) -> None:
        """The socket's."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """The socket's."""
        self._socket.resume_reading()

    def get_write_buffer_size(self) -> int:
        """The socket's."""
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """The socket's."""
        self._socket.set_write_buffer_limits(high, low)


class TlsServerLayer(TlsLayer):
    """The end that listens."""

    def __init__(self, tls: TlsProvider, upper: asyncio.Protocol, plaintext_response: Callable[[bytes], bytes]) -> None:
        """refusal: what one is answered who sends these bytes in the clear, and may not."""
        super().__init__(tls, upper)
        self._plaintext_response = plaintext_response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The socket is open."""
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
    """The end that calls. Its protocol hears nothing of a handshake that fails, and can be given another connection."""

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
