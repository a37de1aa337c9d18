"""Creates a ServerConnection for each accepted socket, and enforces the limit on open connections."""

import asyncio
from math import inf
from typing import Any, cast

from aiohttp import web

from kvstore.api.headers.keep_alive import must_close_after
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.server.http.connections.connection import ServerConnection
from kvstore.server.http.connections.header_cache import HeaderCache
from kvstore.server.http.connections.idle_shutdown import close_idle_connection, has_unread_request
from kvstore.server.http.connections.send_buffers import SendBufferBudget
from kvstore.server.http.pipeline.dispatcher import Dispatcher
from kvstore.server.http.responses.response import Response

EVICTION_RETRY_S = 0.05
"""If the connection limit is reached and no idle connection can be evicted, new connections are closed at once for this
long, without another search.
"""
CLOSED_POLL_S = 0.005
"""How often a stopping node checks whether its last connections have closed."""


class HttpListener(web.Server):
    """The protocol factory of the HTTP server. At the connection limit, it closes an idle connection to make room."""

    def __init__(self, dispatcher: Dispatcher, connections_max: int, sockets_max: int, *, fast_path: bool) -> None:
        """Create the listener.

        Args:
            dispatcher: Handles the requests of all connections.
            connections_max: The limit on connections, not counting those that carry a watch.
            sockets_max: The limit on all connections, including those that carry a watch.
            fast_path: If false, aiohttp parses and handles every request.
        """
        super().__init__(cast(Any, self._handle))
        self.dispatcher = dispatcher
        self._connections_max = connections_max
        self._sockets_max = sockets_max
        self.header_cache = HeaderCache() if fast_path else None
        self.send_buffers = SendBufferBudget()
        self.open: dict[ServerConnection, None] = {}
        """The open connections that do not carry a watch, oldest first."""
        self.streams: set[ServerConnection] = set()
        """The open connections that carry a watch."""
        self.opened = 0
        """The number of connections that have been accepted since the node started."""
        self.evicted = 0
        """The number of connections, old or new, that were closed because of the connection limit."""
        self._next_search_s = -inf

    def __call__(self) -> ServerConnection:
        """Create the asyncio protocol for a newly accepted socket."""
        return ServerConnection(
            self, self.dispatcher, self.header_cache, self.send_buffers, self._register, self._count_as_stream
        )

    def room(self) -> int:
        """Return how many more connections the limits allow."""
        return min(self._connections_max, self._sockets_max - len(self.streams)) - len(self.open)

    def _register(self, new_connection: ServerConnection, transport: asyncio.Transport) -> None:
        """Register a new connection, and close one connection if the limit is exceeded."""
        self.connection_made(new_connection, transport)
        self.open[new_connection] = None
        self.opened += 1
        if self.room() < 0:
            self.evicted += 1
            victim = self._connection_to_evict(new_connection)
            # connection_lost() runs only in the next event loop iteration, and more connections may arrive in this one.
            del self.open[victim]
            victim.force_close()

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self.open.pop(cast(ServerConnection, handler), None)
        self.streams.discard(cast(ServerConnection, handler))
        super().connection_lost(handler, exc)

    def _count_as_stream(self, connection: ServerConnection) -> None:
        if connection in self.open:
            del self.open[connection]
            self.streams.add(connection)

    def _connection_to_evict(self, new_connection: ServerConnection) -> ServerConnection:
        """Choose which connection to close at the connection limit.

        The choice is the oldest idle connection, or else the oldest one whose upload has stalled, or else the new one.
        """
        now_s = asyncio.get_running_loop().time()
        if now_s < self._next_search_s:
            return new_connection
        idle = (connection for connection in self.open if not connection.is_busy and connection is not new_connection)
        stalled = (connection for connection in self.open if connection.is_stalled)
        victim = next(idle, None) or next(stalled, None)
        if victim is None:
            self._next_search_s = now_s + EVICTION_RETRY_S
        return victim or new_connection

    @property
    def expects_request(self) -> bool:
        """Whether some client has just connected, or has sent a request that has not started yet."""
        if self.dispatcher.service.overload.intake.waiting:
            return True
        return any(not connection.is_busy and _expects_request(connection) for connection in self.open)

    def close_idle(self, *, keep_expected: bool = False) -> None:
        """Close the connections that have no request in progress.

        `keep_expected` spares the connections that never had a request, and those whose next request is arriving.
        aiohttp's pre_shutdown() is not used, because it would also cut off request bodies that are still arriving.
        """
        for connection in list(self.open):
            if not connection.is_busy and not (keep_expected and _expects_request(connection)):
                close_idle_connection(connection)

    async def shutdown(self, timeout: float | None = None) -> None:
        """Close all connections. Requests get `timeout` seconds to finish, and clients as long to read responses."""
        await asyncio.sleep(0)  # A request that has just ended writes its response in the next event loop iteration.
        self.close_idle()
        await super().shutdown(timeout)
        await poll_until(lambda: not self.open, inf if timeout is None else timeout, CLOSED_POLL_S)

    async def _handle(self, request: web.BaseRequest) -> Response:
        connection = cast(ServerConnection, request.protocol)
        if connection.refuses_requests:
            raise ConnectionResetError("The connection has closed.")
        connection.aiohttp_request_started(request)
        await connection.wait_for_fast_path()
        response = await self.dispatcher.handle(request, connection.client_info)
        if must_close_after(request, may_be_pipelined=connection.may_have_pipelined_bytes):
            response.keep_alive = False
        return response


def _expects_request(connection: ServerConnection) -> bool:
    return connection.idle_since_s is None or has_unread_request(connection)
