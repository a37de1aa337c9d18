"""A small HTTP client that sends short requests cheaply, and combines concurrent calls into one HTTP request.

A general HTTP client uses more processor time per request than a node does, and is slow to import. Once an endpoint has
responded as a node, short requests to it use send(), which needs no task and no timer per request. All other requests
use send_alone(). So does a request for which send() got no connection, because send_alone() resolves the host name
again and explains connection errors.

If nothing else is in progress, a call is written at once. Otherwise calls are collected until the end of the event loop
iteration, and are sent together as one shared request: POST /v1/calls (kvstore/api/shared_calls.py).
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import defaultdict
from contextlib import suppress
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

import aiohappyeyeballs

from kvstore.api import shared_calls
from kvstore.api.paths import LIVE
from kvstore.api.shared_calls import Call
from kvstore.backends.cluster.transport.connection_errors import connect_error
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import NodeResponse, Pending
from kvstore.backends.cluster.transport.open_ports import OpenPorts
from kvstore.backends.cluster.transport.pipeline_connection import Exchange, OnResponse, PipelineConnection, resolve_all
from kvstore.backends.cluster.transport.sockets import (
    FAILOVER_CONNECT_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    new_keepalive_socket,
    port_of,
)
from kvstore.backends.credentials import Credentials
from kvstore.errors import KvstoreError, NoNodeReachable, ReadFailed

SHARED_CALLS_MAX = 32
"""The maximum number of client calls that are combined into one HTTP request.

With larger requests, the client and the node would wait for each other instead of working in parallel.
"""
SLOW_S = 0.05
"""If a response takes longer than this, the caller is woken so that it can enforce its deadline and try other nodes."""
UNSHARED_S = 30.0
"""How long the client stops combining calls into one HTTP request after an endpoint, such as a proxy, rejects that."""
NEXT_ADDRESS_S = 0.25
"""When a host name has several addresses, the next is tried in parallel after this time (RFC 8305)."""
READ_BYTES = 256 << 10
"""The size of the read buffer that all connections of a pipeline share."""


class Pipeline:
    """Pools one client's connections, and sends calls over them individually or combined. Use an instance on one event
    loop.
    """

    def __init__(
        self,
        addresses: KnownAddresses,
        credentials: Credentials,
        on_response: OnResponse,
        open_ports: OpenPorts | None = None,
    ) -> None:
        self._addresses = addresses
        self._credentials = credentials
        self.on_response = on_response
        self.open_ports = open_ports or OpenPorts()
        self.loop = asyncio.get_running_loop()
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        """All connections read into this buffer, and copy their bytes out at once."""
        self._queued: defaultdict[str, list[Exchange]] = defaultdict(list)
        self._idle: defaultdict[str, list[PipelineConnection]] = defaultdict(list)
        self._busy: set[PipelineConnection] = set()
        self._connecting: dict[asyncio.Task[None], list[Exchange]] = {}
        self._unshared_until_s: dict[str, float] = {}
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._is_sweep_soon = False
        self._was_shared = False
        """Whether the last HTTP request combined several calls. If so, the next call waits briefly to be combined too.
        """
        self.is_closed = False

    def send(self, endpoint: str, call: Call) -> Exchange:
        """Send an API call now, or combine it with this loop iteration's other calls into one HTTP request."""
        exchange = Exchange(endpoint, call, self.loop.create_future())
        is_alone = not (self._busy or self._queued or self._connecting or self._was_shared)
        if is_alone or not self._may_share(endpoint, call):
            self._start(endpoint, [exchange])
        else:
            if not self._queued:
                self.loop.call_soon(self._flush)
            self._queued[endpoint].append(exchange)
        if not self._is_sweep_soon:
            self._sweep_in(SLOW_S)
        return exchange

    async def send_alone(self, endpoint: str, call: Call, timeout_s: float, connect_s: float) -> NodeResponse:
        """Send one call as its own HTTP request, with exactly the call's headers, and wait for the response.

        Raise TimeoutError if the request was sent and no response arrived in time, RuntimeError if the pipeline is
        closed, and the errors that connection_errors.py describes.
        """
        if self.is_closed:
            raise RuntimeError("this client is closed")
        deadline_s = self.loop.time() + timeout_s
        connection = self._take_idle(endpoint) or await self._connect_by_name(endpoint, deadline_s, connect_s)
        if not self._may_carry(connection, call):
            await self._probe_new_connection(connection, deadline_s)
            connection = self._take_idle(endpoint) or await self._connect_by_name(endpoint, deadline_s, connect_s)
        return await self._send_on(connection, call, deadline_s)

    def _may_carry(self, connection: PipelineConnection, call: Call) -> bool:
        return connection.is_accepted or not self.open_ports.needs_accepted_connection(call)

    async def _probe_new_connection(self, connection: PipelineConnection, deadline_s: float) -> None:
        """Send a liveness probe on a new connection, which goes into the pool if it is still open afterwards.

        Raise NoNodeReachable if the node is shutting down or does not respond in time.
        """
        try:
            response = await self._send_on(connection, Call("GET", LIVE, {}, b""), deadline_s)
        except ReadFailed:  # A proxy may drop probes. A node that has closed its port refuses the next connection.
            return
        except TimeoutError as error:
            raise NoNodeReachable("timeout before the request was sent") from error
        if "KV-Stopping" in response.headers:
            raise NoNodeReachable("the node is shutting down")

    async def _send_on(self, connection: PipelineConnection, call: Call, deadline_s: float) -> NodeResponse:
        exchange = Exchange(connection.endpoint, call, self.loop.create_future())
        self._busy.add(connection)
        connection.write([exchange], {}, is_reported=False)
        if not self._is_sweep_soon:
            self._sweep_in(SLOW_S)
        try:
            async with asyncio.timeout_at(deadline_s):
                while isinstance(result := await exchange.result, Pending):
                    pass
        finally:
            exchange.abandon()
        if isinstance(result, KvstoreError):
            raise result
        return result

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

    def resolve_soon(self, endpoint: str) -> None:
        """Make the event loop resolve the endpoint's host name again. Any thread may call this."""

        def connect() -> None:
            if self._idle[endpoint] and not self._connecting:  # Otherwise a request resolves the name anyway.
                self._start_connecting(endpoint, [])

        with suppress(RuntimeError):  # The loop has been closed.
            self.loop.call_soon_threadsafe(connect)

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
        self._unshared_until_s[endpoint] = self.loop.time() + UNSHARED_S

    def _may_share(self, endpoint: str, call: Call) -> bool:
        if endpoint in self._unshared_until_s and self.loop.time() < self._unshared_until_s[endpoint]:
            return False
        is_plain = call.headers.keys() <= shared_calls.HEADERS and len(call.body) <= shared_calls.CALL_BODY_BYTES_MAX
        return is_plain and shared_calls.may_share(call.method, call.target)

    def _flush(self) -> None:
        queued = self._queued
        self._queued = defaultdict(list)
        self._was_shared = sum(map(len, queued.values())) > 1
        for endpoint, exchanges in queued.items():
            for first in range(0, len(exchanges), SHARED_CALLS_MAX):
                self._start(endpoint, exchanges[first : first + SHARED_CALLS_MAX])

    def _take_idle(self, endpoint: str) -> PipelineConnection | None:
        idle = self._idle[endpoint]
        while idle:
            connection = idle.pop()
            if connection.is_usable():
                return connection
            connection.close("the connection was idle for too long")
        return None

    def _start(self, endpoint: str, exchanges: list[Exchange]) -> None:
        if (connection := self._take_idle(endpoint)) is not None:
            self._write(connection, exchanges)
        else:
            self._start_connecting(endpoint, exchanges)

    def _start_connecting(self, endpoint: str, exchanges: list[Exchange]) -> None:
        if self.is_closed:
            resolve_all(exchanges, Pending.NOT_SENT)
            return
        task = self.loop.create_task(self._connect(endpoint, exchanges), name="connect to a node")
        self._connecting[task] = exchanges
        task.add_done_callback(self._connecting.pop)

    async def _connect(self, endpoint: str, exchanges: list[Exchange]) -> None:
        try:
            async with asyncio.timeout(FAILOVER_CONNECT_TIMEOUT_S / 2):
                connection = await self._open(endpoint)
            if connection.is_usable():
                self._write(connection, exchanges)
                return
            connection.close("the node closed the new connection")
        except (NoNodeReachable, OSError, RuntimeError, ValueError):  # TimeoutError and SSLError are OSErrors.
            pass
        resolve_all(exchanges, Pending.NOT_SENT)

    async def _open(self, endpoint: str) -> PipelineConnection:
        if (address := self._addresses.fresh(endpoint)) is None:
            connect_s = FAILOVER_CONNECT_TIMEOUT_S
            return await self._connect_by_name(endpoint, self.loop.time() + connect_s, connect_s)
        family = socket.AF_INET6 if len(address) == 4 else socket.AF_INET
        sock = new_keepalive_socket((family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", address))
        try:
            sock.setblocking(False)
            await self.loop.sock_connect(sock, address)
        except BaseException:
            sock.close()
            raise
        return await self._connection_over(sock, endpoint)

    async def _connect_by_name(self, endpoint: str, deadline_s: float, connect_s: float) -> PipelineConnection:
        """Resolve the host name, connect, and remember the address. Raises NoNodeReachable and RuntimeError."""
        try:
            async with asyncio.timeout_at(deadline_s):
                addresses = await _resolve_host(endpoint)
                async with asyncio.timeout(connect_s):
                    sock = await aiohappyeyeballs.start_connection(
                        addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=new_keepalive_socket
                    )
                    connection = await self._connection_over(sock, endpoint)
        except (OSError, UnicodeError, RuntimeError) as error:  # RuntimeError: the interpreter is about to exit.
            raise connect_error(error, endpoint) from error
        if self.is_closed:
            connection.close("the client was closed")
            raise RuntimeError("this client is closed")
        if not connection.is_usable():
            raise await connection.early_close_error()
        with suppress(OSError):  # The other end may have reset the connection just now.
            self._addresses.remember(endpoint, sock.getpeername())
        return connection

    async def _connection_over(self, sock: socket.socket, endpoint: str) -> PipelineConnection:
        url = urlsplit(endpoint)
        try:
            context = self._credentials.context() if url.scheme == "https" else None
        except BaseException:
            sock.close()
            raise
        connection = PipelineConnection(self, endpoint, sock)
        await self.loop.create_connection(
            lambda: connection, sock=sock, ssl=context, server_hostname=url.hostname if context else None
        )
        return connection

    def _write(self, connection: PipelineConnection, exchanges: list[Exchange]) -> None:
        if not connection.is_accepted:  # send_alone() probes the connection for the calls that need that.
            resolve_all([each for each in exchanges if not self._may_carry(connection, each.call)], Pending.NOT_SENT)
        exchanges = [exchange for exchange in exchanges if not exchange.result.done()]
        try:
            credentials = self._credentials.headers()
        except (KvstoreError, OSError, ValueError):  # Connections.send() will raise the error to the caller.
            credentials = {}
            resolve_all(exchanges, Pending.NOT_SENT)
            exchanges = []
        if exchanges:
            self._busy.add(connection)
            connection.write(exchanges, credentials)
        else:
            self.release(connection, is_reusable=True)

    def _sweep_in(self, delay_s: float) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._sweep_timer = self.loop.call_later(delay_s, self._sweep)
        self._is_sweep_soon = delay_s <= SLOW_S

    def _sweep(self) -> None:
        """Wake the callers of slow requests, and close connections that have been idle for too long."""
        now_s = self.loop.time()
        self._is_sweep_soon = False
        unwatched = [connection for connection in self._busy if not connection.is_slow]
        for connection in unwatched:
            if now_s - connection.last_used_s >= SLOW_S:
                connection.report_slow()
        idle = [connection for pooled in self._idle.values() for connection in pooled]
        for connection in idle:
            if now_s - connection.last_used_s >= IDLE_TIMEOUT_S:
                connection.close("the connection was idle for too long")
        if unwatched or self._connecting or self._queued:
            self._sweep_in(SLOW_S / 2)
        elif idle or self._busy:
            self._sweep_in(IDLE_TIMEOUT_S)


async def _resolve_host(endpoint: str) -> list[Any]:
    """Return the getaddrinfo() results for the endpoint. An IP address needs no lookup, and therefore no thread."""
    host = urlsplit(endpoint).hostname or ""
    port = port_of(endpoint)
    with suppress(ValueError):
        family = socket.AF_INET if ip_address(host).version == 4 else socket.AF_INET6
        return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]
    # With AI_ADDRCONFIG, a Windows machine that is offline cannot resolve localhost.
    flags = 0 if sys.platform == "win32" else socket.AI_ADDRCONFIG
    return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
