"""One connection of the lightweight HTTP client in pipeline.py.

An HTTP request on the connection may combine several API calls. The connection gives each call its own response.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Protocol, cast

import msgspec

from kvstore.api.bodies import shared_calls
from kvstore.api.bodies.shared_calls import Call, CallResponse
from kvstore.api.failures.error_origin import REJECTED_BEFORE_FORWARDING, is_node_error
from kvstore.api.parsers.addresses import base_path
from kvstore.api.paths import CALLS
from kvstore.backends.cluster.transport.connection_errors import NOT_HTTP, early_close_error, lost_response_error
from kvstore.backends.cluster.transport.messages import (
    READ_METHODS,
    ExchangeResult,
    NodeResponse,
    Pending,
    encode_request,
    fixed_headers_for,
)
from kvstore.backends.cluster.transport.open_ports import OpenPorts
from kvstore.backends.cluster.transport.response_parser import ResponseParser, parse_headers, response_of
from kvstore.backends.cluster.transport.small_client import OnResponse
from kvstore.backends.cluster.transport.sockets import IDLE_TIMEOUT_S, TLS_ALERT_WAIT_S, input_waiter, is_unusable
from kvstore.backends.tls_errors import certificate_error, certificate_failure
from kvstore.errors import NoNodeReachable
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers

_JSON = {"Content-Type": "application/json"}
_encode = msgspec.json.Encoder().encode
_decode_lines = msgspec.json.Decoder(CallResponse).decode_lines


class ConnectionOwner(Protocol):
    """The part of a Pipeline that its connections use."""

    loop: asyncio.AbstractEventLoop
    now_s: Callable[[], float]
    read_buffer: memoryview
    on_response: OnResponse
    open_ports: OpenPorts
    sharing_endpoints: set[str]
    is_closed: bool

    def release(self, connection: PipelineConnection, *, is_reusable: bool) -> None:
        """Return a connection to the pool after its request has finished, or forget the connection if it is closed."""

    def stop_sharing(self, endpoint: str) -> None:
        """Send each call to this endpoint as its own HTTP request for a while, instead of combining calls."""


class PipelineExchange:
    """One API call that is queued or in flight in the HTTP client, and the future for its response."""

    __slots__ = ("call", "connection", "endpoint", "result", "slow_s")

    def __init__(self, endpoint: str, call: Call, result: asyncio.Future[ExchangeResult], slow_s: float) -> None:
        self.endpoint = endpoint
        self.call = call
        self.result = result
        self.slow_s = slow_s
        self.connection: PipelineConnection | None = None
        """The connection to which the call was written, or None if the call has not been written yet."""

    @property
    def is_written(self) -> bool:
        return self.connection is not None

    async def wait(self, deadline_s: float) -> ExchangeResult:
        """Return the result, or Pending.SLOW at the deadline."""
        try:
            async with timers.timeout_at(deadline_s):
                while (result := await self.result) is Pending.SLOW:
                    pass
        except TimeoutError:
            return Pending.SLOW
        return result

    def resolve(self, result: ExchangeResult) -> None:
        """Set the result, unless there is one already or the caller has stopped waiting."""
        if not self.result.done():
            self.result.set_result(result)

    def report_slow(self) -> None:
        """Wake the caller with Pending.SLOW, so that it can check its deadline. It goes on waiting on a new future."""
        if not (woken := self.result).done():
            self.result = woken.get_loop().create_future()
            woken.set_result(Pending.SLOW)

    def abandon(self) -> None:
        """Stop waiting for the result. A call that is still queued is not sent, and a connection that no call needs is
        closed.
        """
        if self.result.get_loop().is_closed():  # The garbage collector is closing a call that never ended.
            return
        self.result.cancel()
        if self.connection is not None:
            self.connection.close_if_abandoned()


def resolve_all(exchanges: list[PipelineExchange], result: ExchangeResult) -> None:
    """Complete all these pending calls with the same result."""
    for exchange in exchanges:
        exchange.resolve(result)


class PipelineConnection(asyncio.BufferedProtocol):
    """A connection that carries one HTTP request at a time. That request may combine several API calls."""

    _transport: asyncio.Transport
    _tls: ssl.SSLObject | None

    def __init__(self, pipeline: ConnectionOwner, endpoint: str, sock: socket.socket) -> None:
        self._pipeline = pipeline
        self.endpoint = endpoint
        self._fd = sock.fileno()
        self._wait_for_input = input_waiter(self._fd)
        self._base_path = base_path(endpoint)
        self._fixed_headers = fixed_headers_for(endpoint)
        self._exchanges: list[PipelineExchange] = []
        self._parser = ResponseParser()
        self._partial_line = b""
        self._is_new = True
        self._is_reported = True
        self._lost: asyncio.Future[Exception | None] = pipeline.loop.create_future()
        """Completes when the connection is lost. Its result is the error that caused this, if there was one."""
        self.is_accepted = False
        """Whether the node is certain to respond on this connection even if it shuts down. See open_ports.py."""
        self._sent_s = 0.0
        self.last_used_s = pipeline.now_s()
        self.is_slow = False

    def is_usable(self) -> bool:
        """Return False if the connection has been idle too long or the server has closed it, even if asyncio has not
        noticed.
        """
        is_fresh = self._pipeline.now_s() - self.last_used_s < IDLE_TIMEOUT_S and not self._transport.is_closing()
        return is_fresh and not (is_unusable(self._fd, is_new=True) if self._is_new else self._wait_for_input(0))

    async def early_close_error(self) -> NoNodeReachable:
        """Close a new connection that the server has already closed, and return the error, using a TLS alert if there
        is one.
        """
        try:
            await timers.wait([self._lost], TLS_ALERT_WAIT_S)
        finally:
            self.close()
        return early_close_error(self._lost.result() if self._lost.done() else None)

    def write(
        self, exchanges: list[PipelineExchange], credentials: Mapping[str, str], *, is_reported: bool = True
    ) -> None:
        """Send one API call as an ordinary HTTP request, or combine several calls into one POST /v1/calls request.

        If `is_reported` is set, the response is also passed to the pipeline's `on_response` callback.
        """
        self._is_reported = is_reported
        call = exchanges[0].call
        if len(exchanges) > 1:
            call = _shared_request([exchange.call for exchange in exchanges])
        self._exchanges = exchanges
        self._parser = ResponseParser()
        self._partial_line = b""
        self.last_used_s = self._pipeline.now_s()
        self.is_slow = False
        self._is_new = False
        self._sent_s = monotonic()
        for exchange in exchanges:
            exchange.connection = self
        self._transport.write(encode_request(call, self._base_path, self._fixed_headers, credentials))

    def report_if_slow(self, now_s: float) -> None:
        """Wake all waiting callers if the response is too slow for any call of the request."""
        if now_s - self.last_used_s < min(map(attrgetter("slow_s"), self._exchanges), default=0.0):
            return
        self.is_slow = True
        for exchange in self._exchanges:
            exchange.report_slow()

    def close_if_abandoned(self) -> None:
        """Close the connection if no caller waits for its response. Closing also cancels a lock wait at the node."""
        if self._exchanges and all(exchange.result.done() for exchange in self._exchanges):
            self.close("the request was cancelled")

    def close(self, reason: str = "the connection is not needed") -> None:
        """Close the connection. The calls without a response may or may not have been applied."""
        exchanges = self._exchanges
        self._exchanges = []
        self._pipeline.release(self, is_reusable=False)
        self._transport.abort()
        for exchange in exchanges:
            exchange.resolve(lost_response_error(exchange.call.method, reason))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport when asyncio has established the connection."""
        self._transport = cast(asyncio.Transport, transport)
        self._tls = transport.get_extra_info("ssl_object")
        self.is_accepted = self._pipeline.open_ports.is_open(self.endpoint)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the calls that have no response yet when the connection closes."""
        self._lost.set_result(error)
        # In TLS 1.3, the refusal of a client certificate arrives after the request has been written.
        if reason := certificate_failure(error):
            resolve_all(self._exchanges, certificate_error(reason))
        if self._exchanges and error is None:
            self._parser.feed_eof(self._tls is not None and not _has_closure_alert(self._tls))
            self._receive(b"")
        self.close(str(error or "Server disconnected"))

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the shared read buffer. Without a buffer of its own, asyncio would allocate 256 KiB for every read."""
        return self._pipeline.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Parse the bytes that asyncio has just read into the shared buffer."""
        self._receive(self._pipeline.read_buffer[:nbytes].tobytes())

    def _receive(self, data: bytes) -> None:
        """Parse the response, and resolve the calls whose results are complete."""
        parser = self._parser
        exchanges = self._exchanges
        if not exchanges:
            self.close("the node sent data without a request")
            return
        try:
            parser.feed(data)
            if len(exchanges) > 1 and parser.status == 200:
                self._resolve_lines()
        except ValueError, IndexError, msgspec.DecodeError:
            self.close(NOT_HTTP)
            return
        if parser.is_complete:
            self._complete()

    def _resolve_lines(self) -> None:
        lines, _, self._partial_line = b"".join((self._partial_line, *self._parser.body)).rpartition(b"\n")
        self._parser.body.clear()
        for response in _decode_lines(lines):
            exchange = self._exchanges[response.index]
            if response.status == shared_calls.SEND_ALONE:
                exchange.resolve(Pending.NOT_SENT)
            else:
                headers = parse_headers(response.headers)
                exchange.resolve(NodeResponse(response.status, headers, response.body, self.endpoint))

    def _rejects_shared_request(self, response: NodeResponse) -> bool:
        """Return True if an error response shows that no call of the shared request has run.

        A proxy's 404 means that it does not allow the path, unless it has allowed the path before.
        """
        with suppress(ValueError):
            if is_node_error(response.json()):
                return True
        is_unknown_path = response.status == 404 and self.endpoint not in self._pipeline.sharing_endpoints
        return is_unknown_path or response.status in REJECTED_BEFORE_FORWARDING

    def _complete(self) -> None:
        pipeline = self._pipeline
        parser = self._parser
        exchanges = self._exchanges
        now_s = pipeline.now_s()
        is_shared = len(exchanges) > 1
        if is_shared and parser.status == 200:
            pipeline.sharing_endpoints.add(self.endpoint)
            reason = "the response to the combined request has no result for this call"
            for exchange in exchanges:
                if not exchange.result.done():
                    exchange.resolve(lost_response_error(exchange.call.method, reason))
        else:
            response = response_of("POST" if is_shared else exchanges[0].call.method, parser, self.endpoint)
            if is_shared and parser.status < 500 and isinstance(response, NodeResponse):
                pipeline.stop_sharing(self.endpoint)
                has_not_run = self._rejects_shared_request(response)
                unsent = [each for each in exchanges if has_not_run or each.call.method in READ_METHODS]
                resolve_all(unsent, Pending.NOT_SENT)
            resolve_all(exchanges, response)
        if not (is_shared and "Transfer-Encoding" in parser.headers):  # A streamed response lacks the usual headers.
            pipeline.open_ports.note_response(self.endpoint, parser.headers, self._sent_s)
            if self._is_reported:
                pipeline.on_response(self.endpoint, parser.headers, now_s - self.last_used_s)
        self.is_accepted = True
        self._exchanges = []
        self.last_used_s = now_s
        if parser.is_reusable and not (pipeline.is_closed or self._transport.get_write_buffer_size()):
            pipeline.release(self, is_reusable=True)
        else:  # A response may arrive before a large request has been written completely.
            self.close("the response ended the connection")


def _shared_request(calls: list[Call]) -> Call:
    """Combine calls that have the same Authorization header, or none. That header moves to the outer request."""
    headers = _JSON
    if authorization := calls[0].headers.get("Authorization"):
        headers = _JSON | {"Authorization": authorization}
        calls = list(map(_without_authorization, calls))
    return Call("POST", CALLS, headers, _encode(calls))


def _without_authorization(call: Call) -> Call:
    headers = call.headers.copy()
    del headers["Authorization"]
    return Call(call.method, call.target, headers, call.body)


def _has_closure_alert(tls: ssl.SSLObject) -> bool:
    """Return True if the server has ended the TLS session. asyncio reports that just like a connection that broke."""
    try:
        return not tls.read(1)
    except ssl.SSLError as error:
        return isinstance(error, ssl.SSLZeroReturnError)
