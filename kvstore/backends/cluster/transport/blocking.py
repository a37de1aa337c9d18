"""The small HTTP client (small_client.py) for blocking calls, which run on their caller's thread.

A call takes a connection out of the pool, and puts it back only after a complete response. The pool needs no lock, and
a connection whose exchange was interrupted is never used again.
"""

import ssl
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from typing import Any

from kvstore.api.bodies.shared_calls import Call
from kvstore.backends.cluster.transport.blocking_connection import BlockingConnection
from kvstore.backends.cluster.transport.connection_errors import NOT_HTTP, lost_response_error
from kvstore.backends.cluster.transport.messages import ExchangeResult, Pending, encode_request
from kvstore.backends.cluster.transport.response_parser import ResponseParser, response_of
from kvstore.backends.cluster.transport.small_client import SLOW_S, SmallClient
from kvstore.backends.cluster.transport.sockets import IDLE_TIMEOUT_S
from kvstore.backends.tls_errors import certificate_error, certificate_failure
from kvstore.process.interruptions import raise_if_interruption
from kvstore.process.unpatched import monotonic
from kvstore.scheduling.blocking_call import CURRENT_CALL, READABLE, WRITABLE, suspend

IDLE_CONNECTIONS_MAX = 32
"""The most idle connections to all endpoints that a client keeps when it opens another connection.

Without a limit, a burst of calls would leave a connection per call at every node, and use up the file descriptors.
"""


class BlockingTransport(SmallClient[BlockingConnection]):
    """Pools the connections of one client's blocking calls. Any number of threads and greenlets may use it."""

    def send(self, endpoint: str, call: Call, slow_s: float = SLOW_S) -> BlockingExchange:
        """Start to send an API call on an idle connection. Its result is Pending.NOT_SENT if there is none."""
        credentials = self._credentials.headers()
        return BlockingExchange(self, endpoint, self._take_idle(endpoint), call, credentials, True)

    def put_back(self, connection: BlockingConnection) -> None:
        """Keep a connection for a later request, and close one that has been idle for too long."""
        idle = self._idle[connection.endpoint]
        idle.append(connection)
        if self.is_closed:
            self.close_idle_connections()
        try:
            if connection.last_used_s - idle[0].last_used_s > IDLE_TIMEOUT_S:
                idle.popleft().close()
        except IndexError:  # Other threads have taken the connections.
            pass

    def close(self) -> None:
        """Close the idle connections, and each busy one when its request ends."""
        self.is_closed = True
        self.close_idle_connections()

    def close_idle_connections(self) -> None:
        for idle in list(self._idle.values()):
            with suppress(IndexError):
                while True:
                    idle.pop().close()

    def _close_surplus_connections(self) -> None:
        pools = list(self._idle.values())
        with suppress(IndexError):  # Other threads have taken the connections.
            for _ in range(sum(map(len, pools)) - IDLE_CONNECTIONS_MAX):
                max(pools, key=len).popleft().close()

    async def _open_at(self, endpoint: str, address_info: Any) -> BlockingConnection:
        context = self._credentials.context() if endpoint.startswith("https:") else None
        self._close_surplus_connections()
        connection = await BlockingConnection.open(endpoint, context, address_info)
        connection.is_accepted = self.open_ports.is_open(endpoint)
        return connection

    def _write_alone(self, connection: BlockingConnection, call: Call) -> BlockingExchange:
        return BlockingExchange(self, connection.endpoint, connection, call, {}, False)


class BlockingExchange:
    """One HTTP request of a blocking call. It owns its connection until the response is complete."""

    __slots__ = ("_connection", "_is_reported", "_outcome", "_parser", "_transport", "call", "endpoint", "is_written")

    def __init__(
        self,
        transport: BlockingTransport,
        endpoint: str,
        connection: BlockingConnection | None,
        call: Call,
        credentials: Mapping[str, str],
        is_reported: bool,
    ) -> None:
        """Queue the request on the connection. If `is_reported`, the response also goes to `transport.on_response`."""
        self._transport = transport
        self._connection = connection
        self._is_reported = is_reported
        self._parser = ResponseParser()
        self._outcome: ExchangeResult = Pending.NOT_SENT
        self.endpoint = endpoint
        self.call = call
        self.is_written = connection is not None
        if connection is not None:
            self._outcome = Pending.SLOW
            connection.queue(encode_request(call, connection.base_path, connection.fixed_headers, credentials))
            connection.last_used_s = monotonic()

    @property
    def result(self) -> Awaitable[ExchangeResult]:
        """The caller may catch only KvstoreError around this wait, as a signal handler's exception passes through."""
        call = CURRENT_CALL.get()
        return self.wait(monotonic() + SLOW_S, call is not None and call.may_block())

    async def wait(self, deadline_s: float, may_block: bool = False) -> ExchangeResult:
        """Send the request and read the response. Return Pending.SLOW at the deadline."""
        if (connection := self._connection) is not None and connection.unsent:
            self._transfer(connection, False)
        while (connection := self._connection) is not None:
            if may_block and not connection.unsent:
                is_ready = connection.wait_for_input(SLOW_S * 1000)
            else:
                is_ready = await suspend(deadline_s, connection.fd, READABLE | (WRITABLE if connection.unsent else 0))
            if is_ready:
                self._transfer(connection, True)
            if self._connection is not None and monotonic() >= deadline_s:
                break
        return self._outcome

    def abandon(self) -> None:
        """Close the connection if the response is still missing."""
        if (connection := self._connection) is not None:
            self._connection = None
            connection.close()

    def _transfer(self, connection: BlockingConnection, may_read: bool) -> None:
        """Read and write as much as is possible without waiting."""
        try:
            if may_read:
                self._read(connection)
            if connection.unsent and self._connection is not None:
                connection.flush()
        except OSError as error:
            raise_if_interruption(error)
            if not may_read and isinstance(error, ConnectionError):  # An error or a TLS alert may have come first.
                self._transfer(connection, True)
            else:
                self._fail(connection, str(error), error)

    def _read(self, connection: BlockingConnection) -> None:
        if (data := connection.receive()) is None:
            return
        parser = self._parser
        try:
            parser.feed(data) if data else parser.feed_eof(connection.may_be_cut_off)
        except ValueError, IndexError:
            self._outcome = lost_response_error(self.call.method, NOT_HTTP)
            self.abandon()
            return
        if parser.is_complete:
            self._complete(connection)
        elif not data:
            self._fail(connection, "Server disconnected")

    def _complete(self, connection: BlockingConnection) -> None:
        parser = self._parser
        transport = self._transport
        now_s = monotonic()
        self._outcome = response_of(self.call.method, parser, self.endpoint)
        transport.open_ports.note_response(self.endpoint, parser.headers, connection.last_used_s)
        if self._is_reported:
            transport.on_response(self.endpoint, parser.headers, now_s - connection.last_used_s)
        if parser.is_reusable and not connection.unsent:  # A response may arrive before a large request is written.
            self._connection = None
            connection.is_accepted = True
            connection.last_used_s = now_s
            transport.put_back(connection)
        else:
            self.abandon()

    def _fail(self, connection: BlockingConnection, reason: str, error: OSError | None = None) -> None:
        # In TLS 1.3, the refusal of a client certificate arrives after the request has been written.
        if isinstance(error, ssl.SSLError) and (tls_reason := certificate_failure(error)):
            self._outcome = certificate_error(tls_reason)
        elif connection.unsent:  # A node does not run a request that it has not received in full.
            self._outcome = Pending.NOT_SENT
        else:
            self._outcome = lost_response_error(self.call.method, reason)
        self.abandon()
