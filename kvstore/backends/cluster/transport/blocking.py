"""Sends one short request from the calling thread, which saves a synchronous call two thread switches.

The thread blocks only briefly. If the response takes longer, the event loop takes over the same socket, so the request
is not sent again. kvstore/client/sync/calling_thread.py decides which calls are sent this way.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import time
from urllib.parse import urlsplit

from kvstore.api.shared_calls import Call
from kvstore.backends.cluster.transport.connection_errors import CLOSED_BEFORE_REQUEST, NOT_HTTP, lost_response_error
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import ExchangeResult, NodeResponse, Pending, encode_request
from kvstore.backends.cluster.transport.pipeline import SLOW_S, Pipeline
from kvstore.backends.cluster.transport.response_parser import ResponseParser
from kvstore.backends.cluster.transport.sockets import (
    IDLE_TIMEOUT_S,
    close_in_forked_child,
    is_unusable,
    new_keepalive_socket,
)
from kvstore.backends.credentials import Credentials
from kvstore.backends.tls_errors import certificate_error, certificate_failure

CONNECT_S = 0.1
"""The timeout of the TCP handshake, and of the TLS handshake. A slower node is contacted from the event loop instead.
"""
RECONNECT_S = 5.0
"""After a failed or wasted handshake, calls that need a new connection to that endpoint use the event loop for this
long.
"""
_READ_BYTES = 64 << 10
"""The size of a socket read. It exceeds a TLS record, so that no decrypted bytes stay buffered where poll() misses
them.
"""
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class BlockingConnection:
    """A socket on which one thread at a time sends a request and waits for the response."""

    def __init__(self, endpoint: str, connected: socket.socket, *, is_accepted: bool) -> None:
        self.endpoint = endpoint
        self.socket = connected
        self.is_accepted = is_accepted
        """Whether the node is certain to respond on this connection even if it shuts down. See open_ports.py."""
        self.host = urlsplit(endpoint).netloc
        self.last_used_s = time.monotonic()
        self.poll = select.poll()
        self.poll.register(connected, select.POLLIN)

    def is_usable(self) -> bool:
        """Return False if this idle connection is too old, or if the other end has closed it or sent something."""
        return time.monotonic() - self.last_used_s < IDLE_TIMEOUT_S and not self.poll.poll(0)


class BlockingPool:
    """A pool of blocking sockets for synchronous callers. It keeps at most one idle connection per endpoint."""

    def __init__(self, addresses: KnownAddresses, credentials: Credentials, pipeline: Pipeline) -> None:
        self._addresses = addresses
        self.credentials = credentials
        self.pipeline = pipeline
        self._idle: dict[str, BlockingConnection] = {}
        self._not_before_s: dict[str, float] = {}
        self._is_closed = False

    def take(self, endpoint: str) -> BlockingConnection | None:
        """Return an idle or a new connection, or None if the request should go through the event loop."""
        if (connection := self._idle.pop(endpoint, None)) is not None:
            if connection.is_usable():
                return connection
            connection.socket.close()
        if self._is_closed or time.monotonic() < self._not_before_s.get(endpoint, 0.0):
            return None
        if (address := self._addresses.fresh(endpoint)) is None:  # A DNS lookup would block without a timeout.
            self.pipeline.resolve_soon(endpoint)
            return None
        try:
            connected = self._connect(endpoint, address)
        except (OSError, ValueError):  # The event loop tries again, and reports the error.
            self.pause_connecting(endpoint)
            return None
        return BlockingConnection(endpoint, connected, is_accepted=self.pipeline.open_ports.is_open(endpoint))

    def pause_connecting(self, endpoint: str) -> None:
        """Open no connection to this endpoint for the next RECONNECT_S seconds."""
        self._not_before_s[endpoint] = time.monotonic() + RECONNECT_S

    def put_back(self, connection: BlockingConnection) -> None:
        """Keep a connection for the next request, or close it if the endpoint already has an idle connection."""
        if self._idle.setdefault(connection.endpoint, connection) is not connection or self._is_closed:
            connection.socket.close()

    def close(self) -> None:
        """Close the idle connections. A connection that is in use is closed when its request ends."""
        self._is_closed = True
        for endpoint in list(self._idle):
            if (connection := self._idle.pop(endpoint, None)) is not None:
                connection.socket.close()

    def _connect(self, endpoint: str, address: tuple[str, int]) -> socket.socket:
        family = socket.AF_INET6 if len(address) > 2 else socket.AF_INET
        sock = new_keepalive_socket((family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", address))
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.settimeout(CONNECT_S)
            sock.connect(address)
            if (url := urlsplit(endpoint)).scheme == "https":
                context = self.credentials.context()
                secured = context.wrap_socket(sock, server_hostname=url.hostname, do_handshake_on_connect=False)
                sock = secured
                close_in_forked_child(secured)
                secured.do_handshake()
            sock.setblocking(False)
            if is_unusable(sock.fileno(), is_new=True):
                raise ConnectionResetError(CLOSED_BEFORE_REQUEST)
        except BaseException:
            sock.close()
            raise
        return sock


class BlockingExchange:
    """One HTTP request that is sent from the caller's thread. If the response is slow, the event loop takes over."""

    def __init__(self, pool: BlockingPool, connection: BlockingConnection, call: Call) -> None:
        self._pool = pool
        self.connection = connection
        self.endpoint = connection.endpoint
        self.call = call
        self._parser = ResponseParser()
        self._unsent = b""
        self._outcome: ExchangeResult = Pending.SLOW
        self._future: asyncio.Future[ExchangeResult] | None = None
        self._is_watched = False

    def send_and_wait(self) -> ExchangeResult:
        """Send the request, and block until the response is complete or SLOW_S has passed."""
        connection = self.connection
        if not connection.is_accepted and self._pool.pipeline.open_ports.needs_accepted_connection(self.call):
            self._pool.pause_connecting(self.endpoint)  # On a slow network, every write would waste a handshake.
            self._finish(Pending.NOT_SENT, is_reusable=False)
            return self._outcome
        self._unsent = encode_request(self.call, connection.host, self._pool.credentials.headers())
        connection.last_used_s = time.monotonic()
        deadline_s = connection.last_used_s + SLOW_S
        left_s = SLOW_S
        self._write()
        while self._outcome is Pending.SLOW and not self._unsent and left_s > 0 and connection.poll.poll(left_s * 1000):
            self._read()
            left_s = deadline_s - time.monotonic()
        return self._outcome

    @property
    def result(self) -> asyncio.Future[ExchangeResult]:
        """Return a future for the response, and hand the socket over to the event loop. Call this on the event loop."""
        if self._future is None:
            loop = self._pool.pipeline.loop
            self._future = loop.create_future()
            if self._outcome is Pending.SLOW:
                self._is_watched = True
                loop.add_reader(self.connection.socket.fileno(), self._read)
                if self._unsent:
                    loop.add_writer(self.connection.socket.fileno(), self._write)
            else:
                self._future.set_result(self._outcome)
        return self._future

    def abandon(self) -> None:
        """Stop waiting, and close the connection if the response is still missing."""
        self._fail("the request was cancelled")

    def _handle_socket_error(self, error: OSError) -> None:
        if type(error) is TimeoutError and error.errno is None:  # The error came from a signal handler.
            raise error
        self._fail(str(error), error)

    def _write(self) -> None:
        try:
            self._unsent = self._unsent[self.connection.socket.send(self._unsent) :]
        except _WOULD_BLOCK:
            return
        except (ConnectionError, ssl.SSLEOFError):  # A node does not run a request that it has not received in full.
            self._finish(Pending.NOT_SENT, is_reusable=False)
            return
        except OSError as error:
            self._handle_socket_error(error)
            return
        if self._is_watched and not self._unsent:
            self._pool.pipeline.loop.remove_writer(self.connection.socket.fileno())

    def _read(self) -> None:
        parser = self._parser
        try:
            if data := self.connection.socket.recv(_READ_BYTES):
                parser.feed(data)
            else:
                parser.feed_eof()
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self._handle_socket_error(error)
            return
        except (ValueError, IndexError):
            self._fail(NOT_HTTP)
            return
        if parser.is_complete:
            now_s = time.monotonic()
            self._pool.pipeline.on_response(self.endpoint, parser.headers, now_s - self.connection.last_used_s)
            self._pool.pipeline.open_ports.note_response(self.endpoint, parser.headers, self.connection.last_used_s)
            self.connection.is_accepted = True
            self.connection.last_used_s = now_s
            response = NodeResponse(parser.status, parser.headers, b"".join(parser.body), self.endpoint)
            self._finish(response, is_reusable=parser.is_reusable and not self._unsent)
        elif not data:
            self._fail("Server disconnected")

    def _fail(self, reason: str, error: OSError | None = None) -> None:
        if self._outcome is not Pending.SLOW:
            return
        if tls_reason := certificate_failure(
            error
        ):  # In TLS 1.3, a client certificate is refused after the request is written.
            self._finish(certificate_error(tls_reason), is_reusable=False)
        else:
            self._finish(lost_response_error(self.call.method, reason), is_reusable=False)

    def _finish(self, outcome: ExchangeResult, *, is_reusable: bool) -> None:
        self._outcome = outcome
        if self._is_watched and (fd := self.connection.socket.fileno()) >= 0:  # A fork closes the child's copy.
            self._pool.pipeline.loop.remove_reader(fd)
            self._pool.pipeline.loop.remove_writer(fd)
        if is_reusable:
            self._pool.put_back(self.connection)
        else:
            self.connection.socket.close()
        if self._future is not None and not self._future.done():
            self._future.set_result(outcome)
