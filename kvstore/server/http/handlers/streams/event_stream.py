"""Sends server-sent events (WHATWG HTML, section 9.2) for watches (watch.py) and election observers (observe.py).

For admission control, a request for a stream ends when its response headers are ready. The stream then counts neither
as a request in flight nor as a connection. Streams are flushed in small groups, so that other requests are served in
between.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import cast

import msgspec
from aiohttp import HttpVersion11, hdrs

from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.server.http.access.cors import cors_headers
from kvstore.server.http.access.identification import identity_header
from kvstore.server.http.connections.connection import ClientTracker, ServerConnection
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.event_source import STREAM_HEADERS
from kvstore.server.http.responses.problems import Problem, overloaded
from kvstore.server.http.responses.response import HeadOfStream, Response

WATCHERS_MAX = 20_000
"""The upper limit for the number of open streams on one node."""
CHECK_INTERVAL_S = 0.5
"""How often each stream is checked for a revoked access token, a slow client and a due heartbeat."""
HEARTBEAT_AFTER_CHECKS = 4
"""A stream gets a heartbeat after this many periodic checks during which nothing was sent."""
BACKLOG_BYTES_MAX = 1024 * 1024
"""If a stream's unsent events exceed this size for more than SLOW_CHECKS_MAX periodic checks in a row, they are dropped
and the client is told to list the keys again.
"""
SLOW_CHECKS_MAX = 2
"""For how many periodic checks in a row a stream may have too many unsent events, so that a short burst does not make
it drop them.
"""
CHUNK_BYTES = 64 * 1024
"""One write to a stream's socket takes no further events once it has this many bytes."""
FLUSHES_PER_TICK = 100
"""How many streams are flushed in one event loop iteration, so that other requests are not starved."""
STOPPING = "this node is stopping"
SICK = "this node is sick"
TOO_SLOW = "events were dropped because the client read them too slowly"


def unavailable(error: WatchUnavailable) -> Problem:
    return Problem("quorum-unavailable", f"Watch unavailable on this node: {error}. Use another node.", close=True)


class EventStreams:
    """Keeps track of the open streams of one node, and schedules their flushes and periodic checks."""

    def __init__(self, count_max: int) -> None:
        self._count_max = min(count_max, WATCHERS_MAX)
        self.open: dict[EventStream, None] = {}
        self.events = 0
        self.resets = 0
        self._is_stopping = False
        self._checker: asyncio.Task[None] | None = None
        self._due: deque[EventStream] = deque()

    async def serve(
        self, open_stream: Callable[[EventStreams, RequestContext], EventStream], context: RequestContext
    ) -> Response:
        """Handle GET and HEAD of a stream. For GET, open a stream and return it as the response."""
        if context.request.method == "HEAD":
            return HeadOfStream(200, STREAM_HEADERS, b"")
        if len(self.open) >= self._count_max:
            raise overloaded(f"Too many watches: this node is at its limit of {self._count_max:,}. Use another node.")
        service = context.service
        service.overload.parked.require_room()
        stream = open_stream(self, context)
        self.open[stream] = None
        self._checker = service.tasks.keep_running(self._checker, self._check_streams, "check watch streams")
        service.overload.starting_watches += 1
        try:
            if self._is_stopping:
                raise WatchUnavailable(STOPPING)
            await stream.begin()
        except WatchUnavailable as error:
            raise unavailable(error) from None
        finally:
            service.overload.starting_watches -= 1
            if stream.unsubscribe is None:
                del self.open[stream]
        return stream

    def stop(self) -> None:
        """End all streams and reject new ones, so that the clients reconnect to other nodes."""
        self._is_stopping = True
        for stream in self.open:
            stream.end(STOPPING)

    def flush_soon(self, stream: EventStream) -> None:
        """Schedule a stream to send its queued events in a later event loop iteration."""
        if not stream.is_due:
            if not self._due:
                asyncio.get_running_loop().call_soon(self._flush_some)
            stream.is_due = True
            self._due.append(stream)

    def _flush_some(self) -> None:
        streams = [self._due.popleft() for _ in range(min(FLUSHES_PER_TICK, len(self._due)))]
        if self._due:
            asyncio.get_running_loop().call_soon(self._flush_some)
        for stream in streams:
            stream.is_due = False
            stream.flush()

    async def _check_streams(self) -> None:
        while self.open:
            await asyncio.sleep(CHECK_INTERVAL_S)
            for stream in self.open:
                stream.check()


class EventStream(Response, ABC):
    """The endless HTTP response to a watch or to an observer of an election."""

    def __init__(self, streams: EventStreams, context: RequestContext) -> None:
        super().__init__(200, STREAM_HEADERS + cors_headers(context.request), b"")
        self.headers += identity_header(context.request, context.service.view)
        self._streams = streams
        self._context = context
        self._request_authorization = context.request.headers.get(hdrs.AUTHORIZATION, "")
        self.keep_alive = False
        self._connection = cast(ServerConnection, context.aiohttp_request.protocol)
        self._is_chunked = context.request.version == HttpVersion11
        self.unsubscribe: Callable[[], None] | None = None
        self.is_due = False
        self._has_sent_headers = False
        self._was_reset = False
        self._began_while_sick = bool(context.service.view.sickness_for_clients())
        """If so, the client may have no other node, and ending the stream would only make it reconnect."""
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._idle_checks = 0
        self._slow_checks = 0
        self._reset_reason: str | None = None
        """Why the stream has lost events, until that is sent to the client. Further events are dropped meanwhile,
        because the client must list the keys again anyway.
        """
        self._end_reason: str | None = None
        self._ended = asyncio.Event()

    async def begin(self) -> None:
        """Start to queue events. Raises WatchUnavailable if this node cannot serve the stream."""
        self._connection.start_stream(lambda: self._streams.flush_soon(self))
        self.unsubscribe = await self._subscribe()

    @abstractmethod
    async def _subscribe(self) -> Callable[[], None]:
        """Subscribe to the source of the events, and return the function that unsubscribes."""

    @abstractmethod
    def _event_id(self) -> str:
        """Return the event id that covers all the events queued so far."""

    def _authorization(self) -> str:
        """Return the Authorization header that must stay valid while the stream is open."""
        return self._request_authorization

    async def write_eof(self) -> None:
        """Send the response headers, then stream events until the stream ends. aiohttp calls this method."""
        assert self.unsubscribe is not None
        try:
            with ClientTracker(self._connection, waits=True) as client:
                client.on_disconnect(lambda: self.end("the client disconnected"))
                framing = "Transfer-Encoding: chunked\r\n" if self._is_chunked else ""
                self._write(
                    f"HTTP/1.1 200 OK\r\n{self.headers}{framing}Connection: close\r\n{self.common_headers}\r\n".encode()
                )
                self._has_sent_headers = True
                self.flush()
                await self._until_ended()
            self._send(f": ended: {self._end_reason}\n\n".encode())
            self._send(b"")
        finally:
            self.unsubscribe()
            self.unsubscribe = None
            del self._streams.open[self]
            self._connection.end_stream()

    async def _until_ended(self) -> None:
        await self._ended.wait()

    def reset(self, reason: str) -> None:
        """Drop the queued events, and tell the client that it may have missed events."""
        self._streams.resets += 1
        self._backlog.clear()
        self._backlog_bytes = 0
        self._reset_reason = reason
        self._was_reset = True
        self._streams.flush_soon(self)

    def end(self, reason: str) -> None:
        """End the stream. The client can resume at another node from its last event id."""
        self._end_reason = self._end_reason or reason
        self._ended.set()

    # -- sending -----------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Run the periodic check of a stream.

        End the stream if its access token is no longer valid, or if this node has fallen sick. Drop its queued events
        if the client is too slow. If the stream is idle, schedule a heartbeat.
        """
        try:
            self._context.reauthenticate(self._authorization())
        except Problem:
            self.end("the access token is no longer valid, or this node cannot verify it")
        if not self._began_while_sick and self._context.service.view.sickness_for_clients():
            self.end(SICK)
        self._slow_checks = self._slow_checks + 1 if self._backlog_bytes > BACKLOG_BYTES_MAX else 0
        self._idle_checks += 1
        if self._slow_checks > SLOW_CHECKS_MAX:
            self.reset(TOO_SLOW)
        elif self._idle_checks >= HEARTBEAT_AFTER_CHECKS:
            self._streams.flush_soon(self)

    def flush(self) -> None:
        """Send the stream's next events, a heartbeat or a notice of lost events, unless the socket's buffer is full."""
        if (
            self.unsubscribe is None
            or not self._has_sent_headers
            or self._end_reason
            or self._connection.writing_paused
        ):
            return
        if self._reset_reason is not None:
            data = msgspec.json.encode({"kind": "reset", "detail": f"List the prefix again: {self._reset_reason}."})
            self._reset_reason = None
            self._send(b"event: reset\nid: %b\ndata: %b\n\n" % (self._event_id().encode(), data))
        elif self._backlog:
            events = []
            size = 0
            while self._backlog and size < CHUNK_BYTES:
                events.append(self._backlog.popleft())
                size += len(events[-1])
            self._backlog_bytes -= size
            self._send(b"".join(events))
            if self._backlog:
                self._streams.flush_soon(self)
        elif self._idle_checks >= HEARTBEAT_AFTER_CHECKS:
            # A browser's EventSource hides comments, so a web page must request heartbeats as events.
            alive = 'event: alive\ndata: {"kind":"alive"}' if self._context.params.heartbeat else ": alive"
            self._send(f"{alive}\nid: {self._event_id()}\n\n".encode())

    def _enqueue(self, data: bytes) -> None:
        self._backlog.append(data)
        self._backlog_bytes += len(data)
        self._streams.flush_soon(self)

    def _send(self, data: bytes) -> None:
        self._idle_checks = 0
        if self._is_chunked and len(data) > 2 * CHUNK_BYTES:  # all streams share one copy of a large event
            for piece in (b"%x\r\n" % len(data), data, b"\r\n"):
                self._write(piece)
        else:
            self._write(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

    def _write(self, data: bytes) -> None:
        transport = self._connection.transport
        if transport is not None and not transport.is_closing():
            transport.write(data)
