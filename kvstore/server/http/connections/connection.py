"""One HTTP connection: its timeouts, and the choice between the fast path and aiohttp for each request.

The fast path handles a complete request for a key, a listing, a transaction or a lock if its headers are in the header
cache (header_cache.py). The request starts without aiohttp's parser, and a GET or PUT of a key does not need a task.
All other bytes go to aiohttp unchanged. On a busy node, a request first waits for its turn (admission/intake.py). Two
rules keep the requests separate and the responses in order:

- The fast path takes a request only if aiohttp has responded to all the bytes that it has received. To know that, the
  connection keeps the bytes that it passed to aiohttp until aiohttp starts the request that they belong to.
- While the fast path has a request, later bytes go to aiohttp, and their request waits in `wait_for_fast_path`.

With `--disable-http-fast-path` there is no header cache, so aiohttp parses and handles every request.
"""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import structlog
from aiohttp import web

from kvstore.api.connections.half_close import HalfCloseHandler
from kvstore.api.connections.slow_readers import StalledReaderTimer
from kvstore.api.headers.user_agent import USER_AGENT
from kvstore.server.http.admission.intake import ARRIVAL_COST, PARSER_COST, VITAL_KINDS, kind_of
from kvstore.server.http.admission.repeated_rejections import Rejection
from kvstore.server.http.connections.framing import request_size, split_pipelined
from kvstore.server.http.connections.header_cache import HeaderCache
from kvstore.server.http.connections.send_buffers import SendBufferBudget
from kvstore.server.http.connections.waiting_client import WaitingClient, enable_tcp_keepalive
from kvstore.server.http.parsing.malformed import HEADERS_MAX, LINE_BYTES_MAX, parse_error_reason
from kvstore.server.http.pipeline.context import ClientInfo
from kvstore.server.http.pipeline.dispatcher import Dispatcher
from kvstore.server.http.request_types import FastRequest
from kvstore.server.http.responses.response import Response

KEEP_ALIVE_S = 75.0
"""The idle timeout of a connection. Common proxies close sooner, so they never send a request to a closing socket."""
FIRST_REQUEST_S = 20.0
"""A new connection is closed if the headers of its first request take longer than this. Clients need milliseconds."""
LINGER_S = 2.0
"""How long the body of a rejected request is read and discarded, so that the client receives the error response."""
STALLED_S = 1.0
"""A connection whose request body has made no progress for this long may be closed to admit a new connection."""
SLOW_READER_S = 30.0
"""A client that reads nothing of a response for this long is disconnected, so that it cannot pin values in memory."""
WAITING_BYTES_MAX = 8 << 10
"""A larger request does not wait for its turn, because only the limit on request bodies accounts for its memory."""
PENDING_BYTES_MAX = 2 << 20
"""A connection stops tracking request boundaries beyond this many bytes that belong to no started request. The largest
headers fit, but the parser also skips any number of blank lines before a request, and of spaces after a header's name.
"""
NEVER_S = 1e8
"""A timeout that never expires. It disables aiohttp's keep-alive timer, which would treat a connection as idle while
its requests bypass aiohttp.
"""

log = structlog.get_logger()


class ServerConnection(HalfCloseHandler):
    """The asyncio protocol of one client connection.

    It extends aiohttp's RequestHandler with timeouts, and with a fast path that serves common requests without
    aiohttp's parser.

    The added attributes have no leading underscore, so that they cannot collide with aiohttp's private attributes.
    """

    def __init__(
        self,
        server: web.Server,
        dispatcher: Dispatcher,
        header_cache: HeaderCache | None,
        send_buffers: SendBufferBudget,
        on_open: Callable[[ServerConnection, asyncio.Transport], None],
        on_stream_start: Callable[[ServerConnection], None],
    ) -> None:
        """Create the protocol of one connection.

        If `header_cache` is None, aiohttp parses and handles every request.
        """
        loop = asyncio.get_running_loop()
        super().__init__(
            server,
            loop=loop,
            tcp_keepalive=False,
            keepalive_timeout=NEVER_S,
            lingering_time=LINGER_S,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            max_headers=HEADERS_MAX,
            auto_decompress=False,
            access_log=cast(Any, None),
        )
        self.dispatcher = dispatcher
        self.intake = dispatcher.service.overload.intake
        self.repeated = dispatcher.repeated_rejections
        self.waiting_bytes = b""
        """The start of the next request, while it waits for its turn."""
        self.header_cache = header_cache
        self.send_buffers = send_buffers
        self.on_open = on_open
        self.on_stream_start = on_stream_start
        self.loop_time = loop.time
        """The event loop's clock. It is stored because looking up the running loop costs a system call."""
        self.raw_transport: asyncio.Transport | None = None
        """The transport. aiohttp drops its own reference on close, when there may still be bytes left to write."""
        self.waiting_client: WaitingClient | None = None
        """The request on this connection that is waiting for a lock or watching keys. It is notified if the connection
        closes.
        """
        self.has_tcp_keepalive = False
        """True once a request has waited on this connection. Setting the socket options costs many system calls."""
        self.client_info = ClientInfo(connection=self)
        self.has_received_data = False
        self.is_python_client = False
        """Whether the first request on the connection came from kvstore's Python client."""
        self.refuses_requests = False
        """True once the connection has had its last response. A request that aiohttp has parsed must not run."""
        self.fast_path_busy = False
        """True while a request that bypassed aiohttp is being handled, or while its response waits for a slow client to
        read it.
        """
        self.fast_request: FastRequest | None = None
        """The request that bypassed aiohttp's parser and is waiting for its response, if there is one."""
        self.fast_path_waiter: asyncio.Future[None] | None = None
        self.aiohttp_busy = False
        """True if aiohttp has received bytes to which it has not responded yet."""
        self.aiohttp_serving = False
        self.has_started_aiohttp = False
        self.pending_bytes = bytearray()
        """The bytes that were passed to aiohttp and belong to requests that it has not started yet."""
        self.knows_boundaries = True
        """True while the connection knows where each request starts in the byte stream.

        Once this is False, every request goes through aiohttp's parser, and `pending_bytes` holds only the last read.
        """
        self.body_bytes_left = 0
        """The bytes that have yet to arrive for the body of aiohttp's current request."""
        self.body_progress_s = 0.0
        """When bytes of the current request body last arrived."""
        self.idle_since_s: float | None = None
        """When the last response was sent, or None before the first response."""
        self.idle_timer: asyncio.TimerHandle | None = None
        self.slow_reader_timer: StalledReaderTimer | None = None
        self.on_writable: Callable[[], None] | None = None
        """If the connection streams a watch, the function to call when its full write buffer has drained."""

    @property
    def is_busy(self) -> bool:
        """Whether a request is in progress on the connection."""
        return self.fast_request is not None or self.aiohttp_serving or bool(self.waiting_bytes)

    @property
    def is_stalled(self) -> bool:
        """Whether a request body is incomplete and has made no progress for STALLED_S."""
        return self.body_bytes_left > 0 and self.loop_time() - self.body_progress_s > STALLED_S

    @property
    def may_have_pipelined_bytes(self) -> bool:
        """Whether bytes may have arrived that follow aiohttp's current request."""
        return bool(self.pending_bytes) or not self.knows_boundaries

    async def start(self) -> None:
        """Run aiohttp's request loop, unless the connection has already closed, which would make that loop fail."""
        if self.transport is not None:
            await super().start()

    # -- Callbacks from asyncio --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Record the client's address, and start the timeout for the first request.

        aiohttp learns of the connection only when it has to parse a request. That halves the cost of a connection, and
        an overloaded node gets thousands of new ones.
        """
        self.transport = self.raw_transport = cast(asyncio.Transport, transport)
        self.client_info.transport = transport
        self.client_info.address = (transport.get_extra_info("peername") or ("",))[0]
        self.on_open(self, self.raw_transport)
        self.idle_timer = asyncio.get_running_loop().call_later(FIRST_REQUEST_S, self.close_if_idle)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the connection's timers, and notify any request that is waiting on the connection."""
        if self.idle_timer is not None:
            self.idle_timer.cancel()
            self.idle_timer = None
        self.clear_slow_reader()
        super().connection_lost(exc)
        self.release_fast_path()
        if self.waiting_client is not None:
            self.waiting_client.notify_disconnect()

    def owes_response(self) -> bool:
        """Return whether a client that has closed its sending side may still be waiting for a response.

        A lock waiter or a watcher counts as gone. So does the Python client, which closes only when it has given up.
        """
        if self.waiting_client is not None or self.is_python_client or USER_AGENT.encode() in self.waiting_bytes:
            return False
        return self.fast_path_busy or bool(self.waiting_bytes) or (self.has_started_aiohttp and super().owes_response())

    def data_received(self, data: bytes) -> None:
        """Handle received bytes, or keep them until their turn. aiohttp also passes no data, to resume parsing."""
        if self.waiting_bytes:
            self.waiting_bytes += data
            if len(self.waiting_bytes) > WAITING_BYTES_MAX:
                self.take_turn(False)
        elif (
            self.intake.credit > 0 or self.aiohttp_busy or self.fast_path_busy or not 0 < len(data) <= WAITING_BYTES_MAX
        ):
            self.handle_bytes(data)
        elif (
            self.repeated.known
            and self.intake.rejections_left > 0
            and (response := self.repeated.response_to(self.client_info.address, data))
        ):
            self.intake.rejections_left -= 1
            if (transport := self.transport) is not None and not transport.is_closing():
                transport.write(response)
                self.idle_since_s = self.loop_time()
                self.fast_path_busy = self.writing_paused
        else:
            self.wait_or_reject(data)

    def wait_or_reject(self, data: bytes) -> None:
        self.waiting_bytes = data
        address, kind = queue_name = self.client_info.address, kind_of(data)
        if not self.intake.is_full(queue_name):
            self.intake.wait(queue_name, self, may_shed=kind not in VITAL_KINDS)
            return
        self.intake.rejections_left -= 1
        if (rejection := self.take_turn(True)) is not None:
            self.repeated.add(address, data, rejection)

    def take_turn(self, is_overdue: bool) -> Rejection | None:
        """Handle the bytes that have waited, unless the client has given up. Return what handle_bytes() returns."""
        data, self.waiting_bytes = self.waiting_bytes, b""
        if not data or self.transport is None or self.transport.is_closing():
            return None
        self.client_info.is_overdue = is_overdue
        rejection = self.handle_bytes(data)
        self.client_info.is_overdue &= self.aiohttp_busy  # aiohttp admits its request in a later iteration.
        return rejection

    def is_cheap_to_reject(self) -> bool:
        return True

    def handle_bytes(self, data: bytes) -> Rejection | None:
        """Handle bytes directly if they are one request with cached headers, or else pass them to aiohttp.

        Return the response if it is a rejection that may be repeated.
        """
        if data:
            self.intake.credit -= ARRIVAL_COST
            if not self.has_received_data:
                self.record_certificate()
                self.is_python_client = USER_AGENT.encode() in data
            cache = self.header_cache
            if cache is not None and not (self.aiohttp_busy or self.fast_path_busy) and self.transport is not None:
                request_and_body = cache.parse(data)
                if request_and_body is not None:
                    self.fast_path_busy = True
                    self.fast_request = request_and_body[0]
                    return self.dispatcher.dispatch_fast(*request_and_body, self.client_info, self.on_fast_response)
            self.intake.credit -= PARSER_COST
            if not self.has_started_aiohttp and self.transport is not None:
                self.has_started_aiohttp = True
                super().connection_made(self.transport)
            self.track_aiohttp_input(data)
        for piece in split_pipelined(data):
            super().data_received(piece)
        if self.waiting_client is not None:
            self.close_if_not_reading()
        return None

    def pause_writing(self) -> None:
        """Handle a full write buffer: count its bytes against the node's limit, and start the slow client timeout."""
        super().pause_writing()
        if self.raw_transport is not None:
            self.send_buffers.add(self.raw_transport)
            timeout_s = SLOW_READER_S if self.on_writable is None else NEVER_S
            self.slow_reader_timer = StalledReaderTimer(self.raw_transport, timeout_s)

    def resume_writing(self) -> None:
        """Resume sending, because the client has read nearly all buffered response bytes."""
        super().resume_writing()
        self.clear_slow_reader()
        if self.on_writable is not None:
            self.on_writable()

    def record_certificate(self) -> None:
        """Record the name in the client's certificate. Any TLS handshake is complete when the first bytes arrive."""
        self.has_received_data = True
        certificate = self.raw_transport and self.raw_transport.get_extra_info("peercert")
        subject = certificate["subject"] if certificate else ()
        self.client_info.certificate = dict(pair for part in subject for pair in part).get("commonName", "")

    # -- Watches and timeouts ----------------------------------------------------------------------------------------

    def start_stream(self, on_writable: Callable[[], None]) -> None:
        """Dedicate the connection to a watch, which exempts it from the connection limit and slow reader timeout."""
        self.on_writable = on_writable
        self.on_stream_start(self)

    def end_stream(self) -> None:
        """End the watch on this connection, and abort the connection if the client has not read all events."""
        self.on_writable = None
        if self.raw_transport is not None and self.transport is not None and self.raw_transport.get_write_buffer_size():
            self.raw_transport.abort()

    def clear_slow_reader(self) -> None:
        """Cancel the slow reader timeout, because the client has caught up or has disconnected."""
        if self.slow_reader_timer is not None and self.raw_transport is not None:
            self.slow_reader_timer.cancel()
            self.slow_reader_timer = None
            self.send_buffers.discard(self.raw_transport)
            if self.fast_request is None:
                self.release_fast_path()

    def close_if_idle(self) -> None:
        """Close the connection if its idle timeout has expired, or else schedule the next check."""
        left_s = 0.0
        if self.is_busy:
            left_s = KEEP_ALIVE_S
        elif self.idle_since_s is not None:
            left_s = self.idle_since_s + KEEP_ALIVE_S - self.loop_time()
        if left_s > 0:
            self.idle_timer = asyncio.get_running_loop().call_later(left_s, self.close_if_idle)
        else:
            self.force_close()

    def close_if_not_reading(self) -> None:
        """Close the connection if nothing more is read from it while its request waits for a lock or watches keys.

        The node would not notice a disconnect. Reading stops when the client sends too much further data, or closes its
        sending side.
        """
        if self.transport is not None and (self.has_input_ended or not self.transport.is_reading()):
            self.force_close()

    # -- The fast path -----------------------------------------------------------------------------------------------

    def on_fast_response(self, response: Response) -> None:
        """Send the response to the request that bypassed aiohttp's parser. The next request waits if writing blocks."""
        request = self.fast_request
        self.fast_request = None
        if request is None:
            return
        try:
            data = response.serialize(request)
        except Exception:
            self.force_close()
            self.release_fast_path()
            raise
        transport = self.transport
        if transport is not None and not transport.is_closing():
            transport.write(data)
            self.idle_since_s = self.loop_time()
            if not response.keep_alive:
                self.force_close()
        if not self.writing_paused or transport is None:
            self.release_fast_path()

    def release_fast_path(self) -> None:
        """Record that the request that bypassed aiohttp is done, and wake up the next request on the connection."""
        self.fast_path_busy = False
        waiter = self.fast_path_waiter
        self.fast_path_waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    async def wait_for_fast_path(self) -> None:
        """Wait until the response to an earlier request that bypassed aiohttp has been sent.

        Raises ConnectionResetError if the connection closes.
        """
        if self.fast_path_busy:
            self.fast_path_waiter = asyncio.get_running_loop().create_future()
            await self.fast_path_waiter
            if self.transport is None:
                raise ConnectionResetError("The connection has closed.")

    # -- Requests that aiohttp handles -------------------------------------------------------------------------------

    def track_aiohttp_input(self, data: bytes) -> None:
        """Record bytes that are about to be passed to aiohttp's parser."""
        self.aiohttp_busy = True
        if self.body_bytes_left:
            self.body_progress_s = self.loop_time()
            size = len(data)
            data = data[self.body_bytes_left :]
            self.body_bytes_left = max(0, self.body_bytes_left - size)
        if not self.knows_boundaries or len(self.pending_bytes) > PENDING_BYTES_MAX:
            self.knows_boundaries = False
            self.pending_bytes.clear()
        self.pending_bytes += data

    def aiohttp_request_started(self, request: web.BaseRequest) -> None:
        """Drop a request that aiohttp has started handling from `pending_bytes`, and cache its parsed headers."""
        self.aiohttp_serving = True
        if self.knows_boundaries:
            pending = self.pending_bytes
            size = request_size(pending, request)
            if size is None:
                self.knows_boundaries = False
                return
            if size == len(pending) and self.header_cache is not None:
                self.header_cache.learn(bytes(pending), request)
            self.body_bytes_left = max(0, size - len(pending))
            del pending[:size]
            self.body_progress_s = self.loop_time()

    def aiohttp_request_finished(self, keep_alive: bool) -> None:
        """Record that the response to aiohttp's current request has been written."""
        self.aiohttp_serving = self.client_info.is_overdue = False
        self.refuses_requests |= not keep_alive
        self.idle_since_s = self.loop_time()
        has_more_input = bool(self.pending_bytes or self.body_bytes_left)
        self.aiohttp_busy = has_more_input or not (self.knows_boundaries and keep_alive)

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Return the response to bytes that aiohttp could not parse. aiohttp's own response would echo those bytes."""
        if isinstance(exc, ConnectionError):  # The client has disconnected, so there is nothing to log or explain.
            response = Response(400, "", b"")
        else:
            log.info("not an HTTP request", peer=str(self.peername), reason=parse_error_reason(exc))
            response = self.dispatcher.respond_to_malformed(exc, bytes(self.pending_bytes))
        response.keep_alive = False
        return cast(web.StreamResponse, response)


class ClientTracker:
    """A context manager whose value tells whether the request's client is still connected.

    Its disconnect callbacks run only if `waits` is true, which means that the request may wait for a long time.
    """

    def __init__(self, connection: ServerConnection, waits: bool) -> None:
        self._connection = connection
        self._waits = waits
        self._client = WaitingClient(connection)

    def __enter__(self) -> WaitingClient:
        if self._waits:
            self._connection.waiting_client = self._client
            if not self._connection.has_tcp_keepalive:
                self._connection.has_tcp_keepalive = True
                enable_tcp_keepalive(self._connection.transport)
            self._connection.close_if_not_reading()
        return self._client

    def __exit__(self, *_: object) -> None:
        if self._waits:
            self._connection.waiting_client = None
        self._client.on_request_end()
