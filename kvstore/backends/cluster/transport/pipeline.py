"""The small HTTP client (small_client.py) for an event loop. It combines concurrent calls into one HTTP request.

If nothing else is in progress, a call is written at once. Otherwise calls are collected until the end of the event loop
iteration, and are sent together as one shared request: POST /v1/calls (kvstore/api/bodies/shared_calls.py).
"""

import asyncio
import math
from collections import defaultdict
from typing import Any
from urllib.parse import urlsplit

from kvstore.api.bodies import shared_calls
from kvstore.api.bodies.shared_calls import Call
from kvstore.backends.cluster.transport.connection_errors import connect_error
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import Pending
from kvstore.backends.cluster.transport.open_ports import OpenPorts
from kvstore.backends.cluster.transport.pipeline_connection import PipelineConnection, PipelineExchange, resolve_all
from kvstore.backends.cluster.transport.small_client import SLOW_S, OnResponse, SmallClient
from kvstore.backends.cluster.transport.sockets import IDLE_TIMEOUT_S, new_keepalive_socket
from kvstore.backends.credentials import Credentials
from kvstore.errors import KvstoreError, NoNodeReachable
from kvstore.scheduling import timers, waits

SHARED_CALLS_MAX = 32
"""The maximum number of client calls that are combined into one HTTP request.

With larger requests, the client and the node would wait for each other instead of working in parallel.
"""
BUSY_CONNECTIONS = 3
"""A client with fewer requests in progress may be a single caller with some work in the background."""
UNSHARED_S = 30.0
"""How long the client stops combining calls into one HTTP request after an endpoint, such as a proxy, rejects that."""
READ_BYTES = 256 << 10
"""The size of the read buffer that all connections of a pipeline share."""
_SHAREABLE_HEADERS = shared_calls.HEADERS | {"Authorization"}


class Pipeline(SmallClient[PipelineConnection]):
    """Pools one client's connections on one event loop, and sends calls over them individually or combined."""

    def __init__(
        self, addresses: KnownAddresses, credentials: Credentials, on_response: OnResponse, open_ports: OpenPorts
    ) -> None:
        super().__init__(addresses, credentials, on_response, open_ports)
        self.loop = asyncio.get_running_loop()
        self.now_s = timers.clock_of(self.loop)
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        """All connections read into this buffer, and copy their bytes out at once."""
        self._queued: defaultdict[tuple[str, str | None], list[PipelineExchange]] = defaultdict(list)
        """The calls to combine, by endpoint and by their own Authorization header, of which a request has only one."""
        self._busy: set[PipelineConnection] = set()
        self._connecting: dict[asyncio.Task[None], list[PipelineExchange]] = {}
        self.sharing_endpoints: set[str] = set()
        """The endpoints that have served a shared request."""
        self._unshared_until_s: dict[str, float] = {}
        self._sweep_timer: timers.Timer | None = None
        self._is_sweep_soon = False
        self._was_shared = False
        """Whether the last HTTP request combined several calls. If so, the next call waits briefly to be combined too.
        """
        self._turn = 0

    def send(self, endpoint: str, call: Call, slow_s: float = SLOW_S) -> PipelineExchange:
        """Send an API call now, or combine it with this loop iteration's other calls into one HTTP request."""
        exchange = PipelineExchange(endpoint, call, self.loop.create_future(), slow_s)
        is_alone = not (self._busy or self._queued or self._connecting or self._was_shared)
        if is_alone or not self._may_share(endpoint, call):
            self._start(endpoint, [exchange])
            if not self._queued:
                self._turn += 1
        else:
            if not self._queued:
                self.loop.call_soon(self._flush)
            queued = self._queued[endpoint, call.headers.get("Authorization")]
            queued.append(exchange)
            if len(queued) % SHARED_CALLS_MAX == 0:
                self._turn += 1
        if not self._is_sweep_soon:
            self._sweep_in(SLOW_S)
        return exchange

    @property
    def turn(self) -> int | None:
        """A number that stays the same while calls can join one HTTP request, or None if there may be only one caller.

        Writes with the same number go to the same replica. If each chose its own, the callers that one response wakes
        would be split up again and again, until a request carried only a few calls.
        """
        return self._turn if self._was_shared or len(self._busy) >= BUSY_CONNECTIONS else None

    def _write_alone(self, connection: PipelineConnection, call: Call) -> PipelineExchange:
        exchange = PipelineExchange(connection.endpoint, call, self.loop.create_future(), SLOW_S)
        self._busy.add(connection)
        connection.write([exchange], {}, is_reported=False)
        if not self._is_sweep_soon:
            self._sweep_in(SLOW_S)
        return exchange

    def close(self) -> None:
        """Close all connections. Requests in progress fail."""
        self.is_closed = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for task, exchanges in self._connecting.items():
            task.cancel()
            resolve_all(exchanges, Pending.NOT_SENT)
        for connection in [*self._busy, *(connection for idle in self._idle.values() for connection in idle)]:
            connection.close("the client was closed")

    async def stop_unused_connecting(self) -> None:
        """Cancel the connection attempts that no call waits for."""
        await waits.stop([task for task, calls in self._connecting.items() if all(c.result.done() for c in calls)])

    def release(self, connection: PipelineConnection, *, is_reusable: bool) -> None:
        """Return a connection to the pool after its request has finished, or forget the connection if it is closed."""
        self._busy.discard(connection)
        idle = self._idle[connection.endpoint]
        if is_reusable:
            idle.append(connection)
        elif connection in idle:
            idle.remove(connection)

    def stop_sharing(self, endpoint: str) -> None:
        """Send each call to this endpoint as its own HTTP request for the next UNSHARED_S seconds."""
        self._unshared_until_s[endpoint] = self.now_s() + UNSHARED_S

    def _may_share(self, endpoint: str, call: Call) -> bool:
        if endpoint in self._unshared_until_s and self.now_s() < self._unshared_until_s[endpoint]:
            return False
        is_plain = call.headers.keys() <= _SHAREABLE_HEADERS and len(call.body) <= shared_calls.CALL_BODY_BYTES_MAX
        return is_plain and shared_calls.may_share(call.method, call.target)

    def _flush(self) -> None:
        queued = self._queued
        self._queued = defaultdict(list)
        if any(len(exchanges) % SHARED_CALLS_MAX for exchanges in queued.values()):  # send() counts the full requests.
            self._turn += 1
        self._was_shared = sum(map(len, queued.values())) > 1
        for (endpoint, _), exchanges in queued.items():
            for first in range(0, len(exchanges), SHARED_CALLS_MAX):
                self._start(endpoint, exchanges[first : first + SHARED_CALLS_MAX])

    def _start(self, endpoint: str, exchanges: list[PipelineExchange]) -> None:
        if (connection := self._take_idle(endpoint)) is not None:
            self._write(connection, exchanges)
        elif self.is_closed:
            resolve_all(exchanges, Pending.NOT_SENT)
        else:
            task = self.loop.create_task(self._connect(endpoint, exchanges), name="connect to a node")
            self._connecting[task] = exchanges
            task.add_done_callback(self._connecting.pop)

    async def _connect(self, endpoint: str, exchanges: list[PipelineExchange]) -> None:
        """Open a connection for these calls. The sweep ends the attempt once none of them waits for it."""
        try:
            self._write(await self._open(endpoint, math.inf), exchanges)
        except NoNodeReachable, RuntimeError, ValueError:
            resolve_all(exchanges, Pending.NOT_SENT)

    async def _open(self, endpoint: str, timeout_s: float) -> PipelineConnection:
        """The caller must write without waiting first, because a connection that closes before that fails no call."""
        connection = await super()._open(endpoint, timeout_s)
        if not connection.is_usable():
            raise await connection.early_close_error()
        return connection

    async def _open_at(self, endpoint: str, address_info: Any) -> PipelineConnection:
        url = urlsplit(endpoint)
        try:
            sock = new_keepalive_socket(address_info)
            try:
                sock.setblocking(False)
                await self.loop.sock_connect(sock, address_info[4])
                context = self._credentials.context() if url.scheme == "https" else None
            except BaseException:
                sock.close()
                raise
            connection = PipelineConnection(self, endpoint, sock)
            host = url.hostname if context else None
            await self.loop.create_connection(lambda: connection, sock=sock, ssl=context, server_hostname=host)
        except (OSError, UnicodeError) as error:
            raise connect_error(error, endpoint) from error
        return connection

    def _write(self, connection: PipelineConnection, exchanges: list[PipelineExchange]) -> None:
        if not connection.is_accepted:  # send_alone() probes the connection for the calls that need that.
            resolve_all([each for each in exchanges if not self._may_carry(connection, each.call)], Pending.NOT_SENT)
        try:
            credentials = self._credentials.headers()
        except KvstoreError, OSError, ValueError:  # Connections.send() will raise the error to the caller.
            credentials = {}
            resolve_all(exchanges, Pending.NOT_SENT)
        if exchanges := [exchange for exchange in exchanges if not exchange.result.done()]:
            self._busy.add(connection)
            connection.write(exchanges, credentials)
        else:
            self.release(connection, is_reusable=True)

    def _sweep_in(self, delay_s: float) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._sweep_timer = timers.call_later(delay_s, self._sweep)
        self._is_sweep_soon = delay_s <= SLOW_S

    def _sweep(self) -> None:
        """Wake the callers of slow requests, and close connections that have been idle for too long."""
        now_s = self.now_s()
        self._is_sweep_soon = False
        unwatched = [connection for connection in self._busy if not connection.is_slow]
        for connection in unwatched:
            if now_s - connection.last_used_s >= SLOW_S:
                connection.report_if_slow(now_s)
        idle = [connection for pooled in self._idle.values() for connection in pooled]
        for connection in idle:
            if now_s - connection.last_used_s >= IDLE_TIMEOUT_S:
                connection.close("the connection was idle for too long")
        for task, exchanges in self._connecting.items():
            if all(exchange.result.done() for exchange in exchanges):
                task.cancel()
            for exchange in exchanges:
                exchange.report_slow()
        if unwatched or self._connecting or self._queued:
            self._sweep_in(SLOW_S / 2)
        elif idle or self._busy:
            self._sweep_in(IDLE_TIMEOUT_S)
