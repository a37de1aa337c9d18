"""Opens and uses the TCP and TLS connections of blocking calls.

The sockets are non-blocking, and TLS runs on memory buffers. A connection therefore waits only through its blocking
call, and works the same on any thread and under any monkey-patching.
"""

import math
import os
import socket
import ssl
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from kvstore.api.parsers.addresses import base_path
from kvstore.backends.cluster.transport.connection_errors import connect_error, early_close_error
from kvstore.backends.cluster.transport.messages import fixed_headers_for
from kvstore.backends.cluster.transport.sockets import IDLE_TIMEOUT_S, input_waiter, is_unusable, prepare_socket
from kvstore.errors import NoNodeReachable
from kvstore.process.interruptions import raise_if_interruption
from kvstore.process.unpatched import NativeSocket, monotonic
from kvstore.scheduling.blocking_call import READABLE, WRITABLE, suspend

READ_BYTES = 64 << 10
"""The size of one read from a socket. The C library needs a system call to allocate a much larger buffer."""


class BlockingConnection:
    """A connection that one blocking call at a time uses. Its methods raise OSError if the connection fails."""

    def __init__(self, endpoint: str, sock: NativeSocket) -> None:
        self.endpoint = endpoint
        self.base_path = base_path(endpoint)
        self.fixed_headers = fixed_headers_for(endpoint)
        self.fd = sock.fileno()
        self.is_accepted = False
        self.may_be_cut_off = False
        """True if the connection uses TLS and the server has not sent the alert that marks the end of its data."""
        self.last_used_s = monotonic()
        self.unsent: bytes | memoryview = b""
        """The bytes that the socket has not accepted yet."""
        self._socket = sock
        self.wait_for_input = input_waiter(self.fd)

    @staticmethod
    async def open(endpoint: str, context: ssl.SSLContext | None, address_info: Any) -> BlockingConnection:
        """Connect to one result of getaddrinfo(), with TLS if there is a `context`. Raise NoNodeReachable."""
        sock = None
        try:
            sock = NativeSocket(*address_info[:3])
            await _connect(sock, address_info[4])
            if context is None:
                connection = BlockingConnection(endpoint, sock)
            else:
                connection = _TlsConnection(endpoint, sock, context)
                await connection.shake_hands()
            if is_unusable(connection.fd, is_new=True):
                raise connection.early_close_error()
        except BaseException as error:
            if sock is not None:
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
            return early_close_error(error)
        return early_close_error()

    def close(self) -> None:
        """Close the socket without a TLS shutdown, which in a forked child would end the parent's session."""
        self._socket.close()


class _TlsConnection(BlockingConnection):
    def __init__(self, endpoint: str, sock: NativeSocket, context: ssl.SSLContext) -> None:
        super().__init__(endpoint, sock)
        self.may_be_cut_off = True
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=urlsplit(endpoint).hostname)

    async def shake_hands(self) -> None:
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
            await suspend(math.inf, self.fd, WRITABLE if self.unsent else READABLE)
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
                    self.may_be_cut_off = False
                    with suppress(OSError):
                        self._socket.shutdown(socket.SHUT_RD)  # The next read then finds the end of the stream.
                    break
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts) if parts else None


async def _connect(sock: NativeSocket, address: Any) -> None:
    prepare_socket(sock)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setblocking(False)
    with suppress(BlockingIOError):
        sock.connect(address)
    await suspend(math.inf, sock.fileno(), WRITABLE)
    if number := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))
