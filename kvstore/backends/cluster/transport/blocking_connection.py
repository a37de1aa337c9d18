"""Opens and uses the TCP and TLS connections of blocking calls.

The sockets are non-blocking, and TLS runs on memory buffers. A connection therefore waits only through its blocking
call, and works the same on any thread and under any monkey-patching.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from kvstore.backends.cluster.transport.connection_errors import CLOSED_BEFORE_REQUEST, connect_error
from kvstore.backends.cluster.transport.sockets import (
    IDLE_TIMEOUT_S,
    LOOKUP_FLAGS,
    NEXT_ADDRESS_S,
    input_waiter,
    is_unusable,
    literal_address,
    port_of,
    prepare_socket,
)
from kvstore.backends.scheduling import waits
from kvstore.backends.scheduling.blocking_call import READABLE, WRITABLE, suspend
from kvstore.backends.tls_errors import certificate_error, certificate_failure
from kvstore.errors import NoNodeReachable
from kvstore.storage.interruptions import raise_if_interruption
from kvstore.storage.unpatched import NativeSocket, monotonic

READ_BYTES = 64 << 10
"""The size of one read from a socket. The C library needs a system call to allocate a much larger buffer."""
LOOKUP_REUSE_FACTOR = 10
"""The result of a DNS lookup is reused for this many times as long as the lookup took.

A lookup blocks its call and has no timeout. This way, a slow or failing name server delays only a few calls.
"""


class Resolver:
    """Resolves the host names of endpoints on the caller's thread."""

    def __init__(self) -> None:
        self._results: dict[str, tuple[float, list[Any] | Exception]] = {}
        """For each endpoint, until when its last result may be reused, and the addresses or the error."""

    def addresses_of(self, endpoint: str) -> list[Any]:
        """Return the getaddrinfo() results for the endpoint, or raise NoNodeReachable."""
        began_s = monotonic()
        until_s, result = self._results.get(endpoint, (began_s, []))
        if began_s >= until_s:
            try:
                result = literal_address(endpoint) or socket.getaddrinfo(
                    urlsplit(endpoint).hostname, port_of(endpoint), 0, socket.SOCK_STREAM, 0, LOOKUP_FLAGS
                )
            except (OSError, UnicodeError) as error:
                raise_if_interruption(error)
                result = error.with_traceback(None)
            now_s = monotonic()
            self._results[endpoint] = now_s + (now_s - began_s) * LOOKUP_REUSE_FACTOR, result
        if isinstance(result, Exception):
            raise connect_error(result, endpoint) from result
        return result


class BlockingConnection:
    """A connection that one blocking call at a time uses. Its methods raise OSError if the connection fails."""

    def __init__(self, endpoint: str, sock: NativeSocket, address: Any) -> None:
        self.endpoint = endpoint
        self.host = urlsplit(endpoint).netloc
        self.address = address
        self.fd = sock.fileno()
        self.is_accepted = False
        self.last_used_s = monotonic()
        self.unsent: bytes | memoryview = b""
        """The bytes that the socket has not accepted yet."""
        self._socket = sock
        self.wait_for_input = input_waiter(self.fd)

    @staticmethod
    async def open(
        endpoint: str, addresses: Sequence[Any], context: ssl.SSLContext | None, deadline_s: float
    ) -> BlockingConnection:
        """Connect to one of the addresses, with TLS if there is a `context`. Raise NoNodeReachable on failure."""
        sock, address = await _connect_to_any(endpoint, addresses, deadline_s)
        try:
            if context is None:
                connection = BlockingConnection(endpoint, sock, address)
            else:
                connection = _TlsConnection(endpoint, sock, address, context)
                await connection.shake_hands(deadline_s)
            if is_unusable(connection.fd, is_new=True):
                raise connection.early_close_error()
        except BaseException as error:
            sock.close()
            if not isinstance(error, OSError | UnicodeError):
                raise
            raise_if_interruption(error)
            raise connect_error(error, endpoint) from error
        return connection

    def is_usable(self) -> bool:
        """Return False if this idle connection is too old, or if the other end has closed it or sent something."""
        return monotonic() - self.last_used_s < IDLE_TIMEOUT_S and not self.wait_for_input(0)

    def queue(self, data: bytes) -> None:
        """Make flush() send these bytes. All earlier bytes must have been sent."""
        self.unsent = data

    def flush(self) -> None:
        """Send as much as the socket accepts without waiting."""
        try:
            sent = self._socket.send(self.unsent)
        except BlockingIOError:
            return
        self.unsent = b"" if sent == len(self.unsent) else memoryview(self.unsent)[sent:]

    def receive(self) -> bytes | None:
        """Return some bytes that have arrived, None if there are none yet, or b"" at the end of the stream."""
        try:
            return self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return None

    def early_close_error(self) -> NoNodeReachable:
        """Return the error for a new connection that the server has already closed. A TLS alert may give the reason."""
        try:
            self.receive()
        except OSError as error:
            raise_if_interruption(error)
            if reason := certificate_failure(error):
                return certificate_error(reason)
        return NoNodeReachable(CLOSED_BEFORE_REQUEST, is_there=True)

    def close(self) -> None:
        """Close the socket without a TLS shutdown, which in a forked child would end the parent's session."""
        self._socket.close()


class _TlsConnection(BlockingConnection):
    def __init__(self, endpoint: str, sock: NativeSocket, address: Any, context: ssl.SSLContext) -> None:
        super().__init__(endpoint, sock, address)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=urlsplit(endpoint).hostname)

    async def shake_hands(self, deadline_s: float) -> None:
        is_done = False
        while True:
            with suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                is_done = True
            self.unsent = bytes(self.unsent) + self._outgoing.read()
            if self.unsent:
                self.flush()
            if is_done and not self.unsent:
                return
            if not await suspend(deadline_s, self.fd, WRITABLE if self.unsent else READABLE):
                raise connect_error(TimeoutError(), self.endpoint)
            if (data := super().receive()) == b"":
                raise ConnectionResetError
            self._incoming.write(data or b"")

    def queue(self, data: bytes) -> None:
        self._tls.write(data)
        self.unsent = self._outgoing.read()

    def receive(self) -> bytes | None:
        if not (data := super().receive()):
            return data
        self._incoming.write(data)
        parts = []
        try:
            while self._incoming.pending:  # Each read returns one whole record, which is smaller than READ_BYTES.
                parts.append(self._tls.read(READ_BYTES))
                if not parts[-1]:  # The server has ended the TLS session.
                    with suppress(OSError):
                        self._socket.shutdown(socket.SHUT_RD)  # The next read then finds the end of the stream.
                    break
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts) if parts else None


async def _connect_to_any(endpoint: str, addresses: Sequence[Any], deadline_s: float) -> tuple[NativeSocket, Any]:
    """Return the first socket that connects, and its address. A slow address does not hold up the next one."""
    untried = list(addresses)
    pending: list[waits.Task[tuple[NativeSocket, Any]]] = []
    try:
        while True:
            if untried:
                pending.append(waits.start(_connect(endpoint, untried.pop(0), deadline_s)))
            await waits.wait(pending, NEXT_ADDRESS_S if untried else None)
            for task in [task for task in pending if task.done()]:
                pending.remove(task)
                try:
                    return task.result()
                except NoNodeReachable:
                    if not (pending or untried):
                        raise
    finally:
        await waits.stop(pending)


async def _connect(endpoint: str, address_info: Any, deadline_s: float) -> tuple[NativeSocket, Any]:
    """Open a TCP connection to one result of getaddrinfo(). A socket that is not returned closes by itself."""
    family, kind, protocol, _, address = address_info
    try:
        sock = NativeSocket(family, kind, protocol)
        prepare_socket(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setblocking(False)
        with suppress(BlockingIOError):
            sock.connect(address)
        if monotonic() >= deadline_s or not await suspend(deadline_s, sock.fileno(), WRITABLE):
            sock.close()
            raise connect_error(TimeoutError(), endpoint)
        if number := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            sock.close()
            raise OSError(number, os.strerror(number))
    except OSError as error:
        raise_if_interruption(error)
        raise connect_error(error, endpoint) from error
    return sock, address
