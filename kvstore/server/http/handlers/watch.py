"""GET /v1/watch: server-sent events (WHATWG HTML, section 9.2).

The request is over with the head of its answer. What follows counts neither among the requests under way nor among the
connections. An event is encoded once for all, and streams are written to in turns, between which others are served.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import cast

import msgspec
from aiohttp import HttpVersion11

from kvstore.api.paths import value_members
from kvstore.cluster.watching.events import Blind, Event
from kvstore.cluster.watching.service import Watch
from kvstore.server.auth.rights import Right
from kvstore.server.http.access.guard import cors_headers
from kvstore.server.http.connections.connection import ServerConnection, track_client
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.event_source import STREAM_HEADERS
from kvstore.server.http.responses.response import Problem, Response, overloaded
from kvstore.storage.ballot import version_text

WATCHERS_MAX = 20_000
CHECK_INTERVAL_S = 0.5
"""So often each stream's token and reader are looked at."""
HEARTBEAT_AFTER_CHECKS = 4
"""After so many without an event it is sent a sign of life."""
BACKLOG_BYTES_MAX = 1024 * 1024
BURST_BYTES_MAX = 32 * 1024 * 1024
"""What may wait for a reader: at more than SLOW_CHECKS_MAX looks in a row, and for a moment."""
SLOW_CHECKS_MAX = 2
CHUNK_BYTES = 64 * 1024
FLUSHES_PER_TICK = 100
CATCH_UP_POLL_S = 0.02
"""So often it is seen whether who catches up has read."""
STOPPING = "this node is stopping"
TOO_SLOW = "events came faster than they were read, and were dropped"


class WatchStreams:
    """All of one node."""

    def __init__(self, count_max: int) -> None:
        self._count_max = min(count_max, WATCHERS_MAX)
        self.open: dict[WatchStream, None] = {}
        self.events = self.resets = 0
        self._is_stopping = False
        self._checker: asyncio.Task[None] | None = None
        self._due: deque[WatchStream] = deque()
        self._event: Event | None = None
        self._encoded: dict[bool, bytes] = {}
        """The last event, with its value and without."""

    async def serve(self, context: RequestContext) -> Response:
        """GET and HEAD."""
        if context.request.method == "HEAD":
            return Response(200, STREAM_HEADERS, b"")
        if len(self.open) >= self._count_max:
            raise overloaded(f"{self._count_max:,} watch at this node already, which is all it can take. Ask another.")
        stream = WatchStream(self, context)
        service = context.service
        self.open[stream] = None
        self._checker = service.tasks.keep_running(self._checker, self._check_streams, "look after watchers")
        service.overload.starting_watches += 1
        try:
            if self._is_stopping:
                raise Blind(STOPPING)
            await stream.begin()
        except Blind as error:
            detail = f"Nothing can be watched here now: {error}. Ask another node."
            raise Problem("quorum-unavailable", detail, close=True) from None
        finally:
            service.overload.starting_watches -= 1
            if stream.watch is None:
                del self.open[stream]
        return stream

    def stop(self) -> None:
        """Sends all watchers elsewhere."""
        self._is_stopping = True
        for stream in self.open:
            stream.end(STOPPING)

    def encode(self, event: Event, values: bool) -> bytes:
        """As it stands in a stream."""
        if event is not self._event:
            self._event = event
            self._encoded = {}
        if values not in self._encoded:
            record = event.record
            data = {"key": event.key.decode(), "kind": event.kind, "version": version_text(record.version)}
            if values and record.value is not None:
                data |= {"content_type": record.content_type, **value_members(record.value)}
            self._encoded[values] = b"id: %b\ndata: %b\n\n" % (event.id.encode(), msgspec.json.encode(data))
        return self._encoded[values]

    def flush_soon(self, stream: WatchStream) -> None:
        """When it is its turn."""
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


class WatchStream(Response):
    """An answer without an end, and the Watcher whose events it bears."""

    def __init__(self, streams: WatchStreams, context: RequestContext) -> None:
        super().__init__(200, STREAM_HEADERS + cors_headers(context.request), b"")
        self._streams = streams
        self._context = context
        self.keep_alive = False
        self._connection = cast(ServerConnection, context.aiohttp_request.protocol)
        self.wants_values = context.params.values
        self._is_chunked = context.request.version == HttpVersion11
        self._sees_all = context.caller.name is None
        self.watch: Watch | None = None
        self.is_due = self._has_sent_headers = self._was_reset = self._resumes = False
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = self._idle_checks = self._slow_checks = 0
        self._reset_reason: str | None = None
        """Until he is told of it, events are dropped: he will read anew."""
        self._end_reason: str | None = None
        self._ended = asyncio.Event()

    async def begin(self) -> None:
        """From now on events are kept for it. Raises Blind."""
        context = self._context
        params = self._context.params
        self._connection.start_stream(lambda: self._streams.flush_soon(self))
        after = context.request.headers.get("Last-Event-ID") or params.after
        self._resumes = bool(after)
        self.watch = await context.service.backend.watch(params.prefix.encode(), after, self, params.timeout_s)
        self._enqueue(f"retry: 500\nid: {self.watch.id()}\n\n".encode())

    async def write_eof(self) -> None:
        """See Answer."""
        assert self.watch is not None
        try:
            with track_client(self._connection, waits=True) as client:
                client.on_disconnect(lambda: self.end("its client has gone"))
                framing = "Transfer-Encoding: chunked\r\n" if self._is_chunked else ""
                self._write(
                    f"HTTP/1.1 200 OK\r\n{self.headers}{framing}Connection: close\r\n{self.common_headers}\r\n".encode()
                )
                self._has_sent_headers = True
                self.flush()
                await self._until_ended(self.watch)
            self._send(f": ended: {self._end_reason}\n\n".encode())
            self._send(b"")
        finally:
            self.watch.close()
            self.watch = None
            del self._streams.open[self]
            self._connection.end_stream()

    async def _until_ended(self, watch: Watch) -> None:
        try:
            await watch.catch_up(self._wait_for_capacity)
            if self._resumes:  # its next id tells the reader that it has caught up: at the next look
                self._idle_checks = HEARTBEAT_AFTER_CHECKS - 1
        except Blind as error:
            self.end(str(error))
        await self._ended.wait()

    async def _wait_for_capacity(self) -> bool:
        while self._end_reason is None and not self._was_reset:
            if self._backlog_bytes < CHUNK_BYTES:
                return True
            await asyncio.sleep(CATCH_UP_POLL_S)
        return False

    # -- Watcher -----------------------------------------------------------------------------------------------------

    def tell(self, event: Event) -> None:
        """See Watcher."""
        if self._reset_reason is None and (self._sees_all or self._context.caller.rights.allow(Right.READ, event.key)):
            if self._backlog_bytes > BURST_BYTES_MAX:
                self.reset(TOO_SLOW)
            else:
                self._streams.events += 1
                self._enqueue(self._streams.encode(event, self.wants_values))

    def reset(self, reason: str) -> None:
        """See Watcher."""
        self._streams.resets += 1
        self._backlog.clear()
        self._backlog_bytes = 0
        self._reset_reason = reason
        self._was_reset = True
        self._streams.flush_soon(self)

    def end(self, reason: str) -> None:
        """See Watcher."""
        self._end_reason = self._end_reason or reason
        self._ended.set()

    # -- the wire ----------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """At its token, at how its reader keeps up, and at how long it has been quiet."""
        try:
            self._context.reauthenticate()
        except Problem:
            self.end("the token is not valid any more, or this node can't confirm that it is")
        self._slow_checks = self._slow_checks + 1 if self._backlog_bytes > BACKLOG_BYTES_MAX else 0
        self._idle_checks += 1
        if self._slow_checks > SLOW_CHECKS_MAX:
            self.reset(TOO_SLOW)
        elif self._idle_checks >= HEARTBEAT_AFTER_CHECKS:
            self._streams.flush_soon(self)

    def flush(self) -> None:
        """Sends some of what waits, if its reader has room."""
        if self.watch is None or not self._has_sent_headers or self._end_reason or self._connection.writing_paused:
            return
        if self._reset_reason is not None:
            data = msgspec.json.encode({"kind": "reset", "detail": f"Read the prefix anew: {self._reset_reason}."})
            self._reset_reason = None
            self._send(b"event: reset\nid: %b\ndata: %b\n\n" % (self.watch.id().encode(), data))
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
            # A browser hides comments from its page, so a page has to ask for an event.
            alive = 'event: alive\ndata: {"kind":"alive"}' if self._context.params.heartbeat else ": alive"
            self._send(f"{alive}\nid: {self.watch.id()}\n\n".encode())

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
