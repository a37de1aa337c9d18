"""Connections: the quick lane in front of aiohttp's handler, how many there may be, how long one may say nothing, and
who hears of its end.

A plain request for a key, a transaction or a lock, whose head was here before (known_heads.py), starts in the event
loop iteration in which it arrives, without aiohttp's parser. Gets and puts also need no task. Everything else is
aiohttp's, byte for byte. Two rules keep requests apart, and answers in order:

- The lane takes a request only where aiohttp has answered all that it was given. So the bytes that it was given are
  kept until it has begun the request that they are.
- While the lane has one, what comes behind it is given to aiohttp, and waits there (`turn`).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections.abc import Callable, Iterator
from typing import Any, cast

import structlog
from aiohttp import hdrs, web

from kvstore.cluster.runtime.tasks import call_safely
from kvstore.server.http.access.guard import HEADERS_MAX, LINE_BYTES_MAX, reason
from kvstore.server.http.connections.header_cache import HeaderCache
from kvstore.server.http.pipeline.context import ClientInfo, Dispatcher
from kvstore.server.http.responses.response import FastRequest, Response

KEEP_ALIVE_S = 75.0
"""Longer than the idle time of common proxies, so that they close first and no request meets a closing socket."""
FIRST_REQUEST_S = 20.0
"""A connection whose first request's head has not come by then is closed; honest clients take milliseconds."""
LINGER_S = 2.0
"""How long the body of a refused request is read and dropped, so that the client gets to see its answer."""
STALLED_S = 1.0
"""A request whose body stays away for so long makes room for others, where there is no room."""
SLOW_READER_S = 30.0
"""How long a client may take to read what does not fit the socket's buffers; after that it is cut off, so that one who
never reads can't hold values in our memory."""
NEVER_S = 1e8
"""aiohttp's own timer knows nothing of the lane's answers: it never comes."""
EVICTION_RETRY_S = 0.05
"""Where all connections are at work, none is looked for again so soon."""
TCP_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""Of a connection whose client waits: a machine that vanished without a word is given up on after 25 seconds."""
_BLANK_LINE = b"\r\n\r\n"
_CHUNK = re.compile(rb"([0-9A-Fa-f]{1,8})\r\n")

log = structlog.get_logger()


class WaitingClient:
    """The client of one request while that is under way: a Client of cluster/model/locks/outcomes.py.

    A connection outlives its requests, so what was registered for one of them goes with it.
    """

    def __init__(self, connection: ServerConnection, waits: bool) -> None:
        self._connection = connection
        self.waits = waits
        self._callbacks: list[Callable[[], None]] = []
        self._is_over = False

    @property
    def is_connected(self) -> bool:
        """Whether it would still get an answer, as far as this node can tell."""
        transport = self._connection.transport
        return not self._is_over and transport is not None and not transport.is_closing()

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        """Calls back once when the connection ends; at once if it has, or if the request is answered."""
        if self.is_connected:
            self._callbacks.append(callback)
        else:
            callback()

    def gone(self) -> None:
        """The connection has ended."""
        self._is_over = True
        callbacks = self._callbacks
        self._callbacks = []
        for callback in callbacks:
            call_safely(callback)

    def answered(self) -> None:
        """The request is over: nobody is to be told anything of it."""
        self._is_over = True
        self._callbacks = []


@contextlib.contextmanager
def track_client(connection: ServerConnection, waits: bool) -> Iterator[WaitingClient]:
    """Track the client of a request for as long as the block lasts. Only a client that `waits` gets callbacks."""
    client = WaitingClient(connection, waits)
    if waits:
        connection.waiting_client = client
        _probe(connection.transport)
        connection.close_if_deaf()
    try:
        yield client
    finally:
        if waits:
            connection.waiting_client = None
        client.answered()


def _probe(transport: asyncio.Transport | None) -> None:
    peer = None if transport is None else transport.get_extra_info("socket")
    for name, value in TCP_KEEPALIVE_OPTIONS.items():
        option = getattr(socket, name, None)
        if peer is not None and option is not None:
            with contextlib.suppress(OSError):
                peer.setsockopt(socket.IPPROTO_TCP, option, value)


class ServerConnection(web.RequestHandler):
    """One connection. Its attributes have no leading underscore, so that none is aiohttp's by accident."""

    def __init__(self, listener: HttpListener) -> None:
        super().__init__(
            listener,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=NEVER_S,
            lingering_time=LINGER_S,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            max_headers=HEADERS_MAX,
            auto_decompress=False,
            access_log=cast(Any, None),
        )
        self.listener = listener
        self.loop_time = asyncio.get_running_loop().time
        """Looking the loop up for each response would cost a system call."""
        self.raw_transport: asyncio.Transport | None = None
        """The transport, which aiohttp forgets when it closes it, though there may be something left to write."""
        self.waiting_client: WaitingClient | None = None
        """Whoever waits at the other end, to be told of the connection's end."""
        self.client_info = ClientInfo(connection=self)
        self.has_spoken = False
        self.fast_path_busy = False
        """Whether the lane has a request, or an answer that its client has not read."""
        self.fast_request: FastRequest | None = None
        """That request's, until it is answered."""
        self.turn_waiter: asyncio.Future[None] | None = None
        self.aiohttp_busy = False
        """Whether aiohttp was given something that it has not answered."""
        self.aiohttp_serving = False
        """Whether aiohttp has a request under way."""
        self.pending_bytes = b""
        """What aiohttp was given and has not begun."""
        self.knows_boundaries = True
        """Whether it is known where in those bytes a request begins; if not, they are the last that came."""
        self.body_left = 0
        """How many bytes are to come of the body that aiohttp has begun."""
        self.fed_s = 0.0
        """When some of them came last."""
        self.idle_since_s: float | None = None
        """When something was answered last; None before the first."""
        self.idle_timer: asyncio.TimerHandle | None = None
        self.slow_reader_timer: asyncio.TimerHandle | None = None
        self.on_room: Callable[[], None] | None = None
        """Of a stream: told when its client has read."""

    @property
    def is_busy(self) -> bool:
        """Whether a request is under way."""
        return self.fast_request is not None or self.aiohttp_serving

    @property
    def is_stalled(self) -> bool:
        """Whether a body was begun, and nothing has come of it for a while."""
        return self.body_left > 0 and _now_s() - self.fed_s > STALLED_S

    async def start(self) -> None:
        """aiohttp's task, which can't bear a connection that was closed before its first turn."""
        if self.transport is not None:
            await super().start()

    # -- the socket --------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The socket is open."""
        self.raw_transport = cast(asyncio.Transport, transport)
        self.client_info.transport = transport
        self.client_info.address = (transport.get_extra_info("peername") or ("",))[0]
        super().connection_made(transport)
        self.idle_timer = asyncio.get_running_loop().call_later(FIRST_REQUEST_S, self.close_if_idle)

    def connection_lost(self, exc: BaseException | None) -> None:
        """The socket is closed."""
        if self.idle_timer is not None:
            self.idle_timer.cancel()
            self.idle_timer = None
        self.has_read()
        super().connection_lost(exc)
        self.end_turn()
        if self.waiting_client is not None:
            self.waiting_client.gone()

    def data_received(self, data: bytes) -> None:
        """Some bytes came; none where aiohttp looks again at what it has."""
        if data:
            if not self.has_spoken:
                self.meet()
            if not (self.aiohttp_busy or self.fast_path_busy) and self.transport is not None:
                request = self.listener.header_cache.parse(data)
                if request is not None:
                    self.fast_path_busy = True
                    self.fast_request = request[0]
                    self.listener.dispatcher.dispatch_fast(*request, self.client_info, self.answered)
                    return
            self.note_given(data)
        super().data_received(data)
        if self.waiting_client is not None and self.waiting_client.waits:
            self.close_if_deaf()

    def meet(self) -> None:
        """The client's first bytes have come, so a handshake is over, and its certificate known."""
        self.has_spoken = True
        shown = self.raw_transport and self.raw_transport.get_extra_info("peercert")
        subject = shown["subject"] if shown else ()
        self.client_info.certificate = dict(pair for part in subject for pair in part).get("commonName", "")

    def pause_writing(self) -> None:
        """The client reads more slowly than it is answered: what it is sent lies here."""
        super().pause_writing()
        if self.raw_transport is not None:
            self.listener.send_buffers.add(self.raw_transport)
            patience_s = SLOW_READER_S if self.on_room is None else NEVER_S
            self.slow_reader_timer = asyncio.get_running_loop().call_later(patience_s, self.raw_transport.abort)

    def resume_writing(self) -> None:
        """The client has read nearly all."""
        super().resume_writing()
        self.has_read()
        if self.on_room is not None:
            self.on_room()

    def start_stream(self, on_room: Callable[[], None]) -> None:
        """It bears a watch, and then ends: it is counted apart, and its client may be slow."""
        self.on_room = on_room
        if self in self.listener.open:
            del self.listener.open[self]
            self.listener.streams.add(self)

    def end_stream(self) -> None:
        """Who does not read is not waited for."""
        self.on_room = None
        if self.raw_transport is not None and self.transport is not None and self.raw_transport.get_write_buffer_size():
            self.raw_transport.abort()

    def has_read(self) -> None:
        """No more than a little of the answers is left here, or nobody is there to read it."""
        if self.slow_reader_timer is not None and self.raw_transport is not None:
            self.slow_reader_timer.cancel()
            self.slow_reader_timer = None
            self.listener.send_buffers.discard(self.raw_transport)
            if self.fast_request is None:
                self.end_turn()

    def close_if_idle(self) -> None:
        """Closes a connection on which nothing was asked for too long; looks again later where that is not yet so."""
        left_s = 0.0
        if self.is_busy:
            left_s = KEEP_ALIVE_S
        elif self.idle_since_s is not None:
            left_s = self.idle_since_s + KEEP_ALIVE_S - _now_s()
        if left_s > 0:
            self.idle_timer = asyncio.get_running_loop().call_later(left_s, self.close_if_idle)
        else:
            self.force_close()

    def close_if_deaf(self) -> None:
        """Ends a connection that has sent so much behind a wait that it is not read from any more: nor would its end
        be noticed."""
        if self.transport is not None and not self.transport.is_reading():
            self.force_close()

    # -- the lane ----------------------------------------------------------------------------------------------------

    def answered(self, answer: Response) -> None:
        """The answer to the lane's request: it goes out, if the client is still there."""
        head = self.fast_request
        self.fast_request = None
        if head is None:
            return
        try:
            wire = answer.serialize(head)
        except Exception:
            self.force_close()
            self.end_turn()
            raise
        self.send(wire, answer.keep_alive)

    def send(self, wire: bytes, keep_alive: bool) -> None:
        """Sends a whole answer of the lane; then the next request may come."""
        transport = self.transport
        if transport is not None and not transport.is_closing():
            transport.write(wire)
            self.idle_since_s = self.loop_time()
            if not keep_alive:
                self.force_close()
        if not self.writing_paused or transport is None:
            self.end_turn()

    def end_turn(self) -> None:
        """The lane has no request any more."""
        self.fast_path_busy = False
        waiter = self.turn_waiter
        self.turn_waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    async def turn(self) -> None:
        """Waits until all that came before is answered. Raises ConnectionResetError where the connection then ends."""
        if self.fast_path_busy:
            self.turn_waiter = asyncio.get_running_loop().create_future()
            await self.turn_waiter
            if self.transport is None:
                raise ConnectionResetError("the connection has ended")

    # -- aiohttp's ---------------------------------------------------------------------------------------------------

    def note_given(self, data: bytes) -> None:
        """aiohttp is given these bytes."""
        self.aiohttp_busy = True
        if self.body_left:
            self.fed_s = _now_s()
            size = len(data)
            data = data[self.body_left :]
            self.body_left = max(0, self.body_left - size)
        self.pending_bytes = self.pending_bytes + data if self.knows_boundaries else data

    def begun(self, request: web.BaseRequest) -> None:
        """aiohttp has begun the next request of those that it was given."""
        self.aiohttp_serving = True
        if self.knows_boundaries:
            given = self.pending_bytes
            size = _size(self.pending_bytes, request)
            if size is None:
                self.knows_boundaries = False
                return
            if size == len(given):
                self.listener.header_cache.learn(given, request)
            self.pending_bytes, self.body_left, self.fed_s = given[size:], max(0, size - len(given)), _now_s()

    def over(self, keep_alive: bool) -> None:
        """The answer to aiohttp's request is written."""
        self.aiohttp_serving = False
        self.idle_since_s = _now_s()
        self.aiohttp_busy = bool(self.pending_bytes or self.body_left) or not (self.knows_boundaries and keep_alive)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """aiohttp's answer to what it could not parse; ours does not echo it."""
        if isinstance(exc, ConnectionError):  # the client has gone: nobody reads it, and nothing went wrong here
            nothing = Response(400, "", b"")
            nothing.keep_alive = False
            return cast(web.StreamResponse, nothing)
        log.info("not an HTTP request", peer=str(self.peername), reason=reason(exc))
        answer = self.listener.dispatcher.unparsed(exc, self.pending_bytes)
        answer.keep_alive = False
        return cast(web.StreamResponse, answer)


class HttpListener(web.Server):
    """Makes a Connection of every socket, up to a number; beyond it those that are idle make room."""

    def __init__(self, answers: Dispatcher, connections_max: int, sockets_max: int) -> None:
        """sockets_max: of connections and streams together."""
        super().__init__(cast(Any, self._answer))
        self.dispatcher = answers
        self._connections_max = connections_max
        self._sockets_max = sockets_max
        self.header_cache = HeaderCache()
        self.send_buffers = SendBufferBudget()
        self.open: dict[ServerConnection, None] = {}
        """The connections, oldest first."""
        self.streams: set[ServerConnection] = set()
        self.opened = self.evicted = 0
        """Connections that were ever opened; those that were closed to make room, or found none."""
        self._no_room_until_s = float("-inf")
        self._all_closed: asyncio.Event | None = None

    def __call__(self) -> ServerConnection:
        """asyncio's protocol factory."""
        return ServerConnection(self)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """A socket is open."""
        super().connection_made(handler, transport)
        newcomer = cast(ServerConnection, handler)
        self.open[newcomer] = None
        self.opened += 1
        if len(self.open) > min(self._connections_max, self._sockets_max - len(self.streams)):
            self.evicted += 1
            one = self._dispensable(newcomer)
            del self.open[one]  # it ends in the loop's next turn, and others come in this one
            one.force_close()

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        """A socket is closed."""
        self.open.pop(cast(ServerConnection, handler), None)
        self.streams.discard(cast(ServerConnection, handler))
        if self._all_closed is not None and not self.open:
            self._all_closed.set()
        super().connection_lost(handler, exc)

    def _dispensable(self, newcomer: ServerConnection) -> ServerConnection:
        """Which connection makes room: the first that is idle, which may be a long quiet client; else the first whose
        client does not send what it has announced; else the newcomer."""
        now_s = _now_s()
        if now_s < self._no_room_until_s:
            return newcomer
        idle = (one for one in self.open if not one.is_busy and one is not newcomer)
        stalled = (one for one in self.open if one.is_stalled)
        one = next(idle, None) or next(stalled, None)
        if one is None:
            self._no_room_until_s = now_s + EVICTION_RETRY_S
        return one or newcomer

    @property
    def expects_request(self) -> bool:
        """Whether somebody has connected, and asked nothing yet."""
        return any(one.idle_since_s is None and not one.is_busy for one in self.open)

    def close_idle(self, *, but_newcomers: bool = False) -> None:
        """Closes what is not at work. aiohttp's pre_shutdown would also cut off bodies that are still coming in."""
        for one in list(self.open):
            if not one.is_busy and not (but_newcomers and one.idle_since_s is None):
                one.force_close()

    async def shutdown(self, timeout: float | None = None) -> None:
        """Closes all connections. What is under way, and clients that still read their answer, have so many seconds."""
        await super().shutdown(timeout)
        if self.open:
            self._all_closed = asyncio.Event()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_closed.wait(), timeout)

    async def _answer(self, request: web.BaseRequest) -> Response:
        connection = cast(ServerConnection, request.protocol)
        connection.begun(request)
        await connection.turn()
        return await self.dispatcher.handle(request, connection.client_info)


def _size(data: bytes, request: web.BaseRequest) -> int | None:
    """How many bytes the request has, which the data begins with; None where only the parser knows."""
    end = data.find(_BLANK_LINE)
    headers = request.headers
    if end < 0 or data.count(b"\n", 0, end) != len(headers):
        return None
    at = end + len(_BLANK_LINE)
    if hdrs.TRANSFER_ENCODING not in headers:
        length = request.content_length or 0
        return None if length and hdrs.UPGRADE in headers else at + length
    while (chunk := _CHUNK.match(data, at)) is not None:
        at = chunk.end() + int(chunk[1], 16) + 2
        if data[at - 2 : at] != b"\r\n":
            return None
        if at == chunk.end() + 2:
            return at
    return None


def _now_s() -> float:
    return asyncio.get_running_loop().time()


UNREAD_BYTES_MAX = 128 * 1024 * 1024
"""Of all connections together: a hundred values of the usual largest size."""


class SendBufferBudget:
    """The connections whose answers did not fit the socket, in the order in which that was.

    Each lies in this node's memory until its client has read it. One that reads nothing is cut off after SLOW_READER_S;
    many of them, with large values, could fill the memory before that. Whoever has not read for longest makes room.
    """

    def __init__(self) -> None:
        self._bytes: dict[asyncio.WriteTransport, int] = {}
        self.bytes = 0
        """Of all of them."""
        self.disconnected = 0
        """Connections that had to make room."""

    def add(self, transport: asyncio.WriteTransport) -> None:
        """Its client does not keep up; what is written to it lies here."""
        self.discard(transport)
        self._bytes[transport] = size = transport.get_write_buffer_size()
        self.bytes += size
        while self.bytes > UNREAD_BYTES_MAX and len(self._bytes) > 1:
            oldest = next(iter(self._bytes))
            self.discard(oldest)
            self.disconnected += 1
            oldest.abort()

    def discard(self, transport: asyncio.WriteTransport) -> None:
        """Its client has read, or is gone."""
        self.bytes -= self._bytes.pop(transport, 0)
