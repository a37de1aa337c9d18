"""A client's connections: one request to one node, and what is known where no answer came.

    NoNodeReachable                 nothing was sent, or read: no connection came about, or TLS was refused
    OutcomeUnknown                  a write was sent, and may be applied
    ReadFailed, ReadTimedOut        a read was sent, and its answer broke off, or did not come in time

Connections are kept for the next request, looked at before they are used again, and each process's own: a server, or a
proxy in between, closes what is idle, after some seconds and when it restarts. The event loop learns of that in its
next turn, and a request that is sent before it is lost without anybody knowing what became of it.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import select
import socket
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from io import BytesIO
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec
from yarl import URL

from kvstore.addresses import parse_endpoints, without_user
from kvstore.client.credentials import NOBODY, Credentials
from kvstore.client.tls_faults import handshake_fault, tls_fault
from kvstore.client.unpatched import unpatched
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, ReadTimedOut

if TYPE_CHECKING:
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace

CONNECT_TIMEOUT_S, CONNECT_TIMEOUT_AMONG_S = 1.0, 0.6
"""A node of a healthy network accepts within milliseconds; where there are others, the next is soon a better bet."""
LAST_WORD_S = 0.1
"""For the event loop to read what has come already."""
KEPT_S = 4.0
"""How long a connection is kept idle: the more hasty of servers and proxies close theirs after five seconds."""
KEEP_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""Seconds, seconds, times: a machine that vanished while a request waits for a lock is noticed after 25 s."""
READS = frozenset({"GET", "HEAD"})
NODES_PORT = 7001
"""Of the first node, unless it is told another."""
NO_HTTP = (
    "what listens there does not speak plain HTTP: it is another program, one that wants https://, or a port that "
    "nodes keep for their peers"
)
IF_NO_TLS = "if it speaks no TLS, write http:// in place of https://"
_HUNG_UP = getattr(select, "POLLRDHUP", 0)  # Linux; elsewhere POLLHUP, which is always told, says nearly as much
_PLAIN = {"Accept-Encoding": "identity"}  # a value's bytes come as they are

_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
_ends: weakref.WeakKeyDictionary[ClientRequest, asyncio.Future[None]] = weakref.WeakKeyDictionary()
"""Of connections with TLS, by the first request on each."""


class NodeAnswer(msgspec.Struct, frozen=True):
    """What a node answered."""

    status: int
    headers: Mapping[str, str]
    """Case-insensitive."""
    body: bytes
    endpoint: str
    """The node that answered."""

    def json(self) -> Any:
        """The body as JSON. Raises ValueError when it is none."""
        try:
            return msgspec.json.decode(self.body)  # orjson would round a counter beyond 64 bits
        except (msgspec.DecodeError, RecursionError) as fault:
            raise ValueError(str(fault)) from None


class Connections:
    """To the nodes at some addresses. Use them on one event loop."""

    def __init__(self, endpoints: str | Iterable[str], credentials: Credentials = NOBODY) -> None:
        """Raises what parse_endpoints does, and ValueError for a file that is of no use."""
        self._urls = {without_user(url): url for url in parse_endpoints(endpoints, credentials.scheme)}
        """With user and password, for a proxy that asks for them: they take the place of the token."""
        self.endpoints = tuple(self._urls)
        credentials.check(self.endpoints)
        self.credentials = credentials
        self.addresses: dict[str, Any] = {}
        """The socket address at which each endpoint was last reached."""
        self._let_go: Callable[[], object] = lambda: None

    def open(self) -> None:
        """On the loop that requests will run on. Anew for another, where that before has ended or is a parent's."""
        self._let_go()
        self._session = aiohttp.ClientSession(
            connector=_Connector(self.addresses),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            middlewares=(_once,),
        )
        self._loop = asyncio.get_running_loop()
        self._others: list[Callable[[], None]] = []
        self._let_go = weakref.finalize(self, _let_go, self._session, self._others, self._loop, os.getpid())

    def adopt(self, close: Callable[[], None]) -> None:
        """Tie other connections to these: `close` is called with them, and kept alive in a forked child as they are."""
        self._others.append(close)

    @property
    def are_of_this_loop(self) -> bool:
        """Whether they were opened on the loop that runs."""
        return self._loop is asyncio.get_running_loop()

    async def close(self) -> None:
        """Closes them; requests under way fail."""
        if self.are_of_this_loop:
            for close in self._others:
                close()
            await self._session.close()
        else:
            self._let_go()

    def takes_token(self, endpoint: str) -> bool:
        """Else its address has a user and a password."""
        return self._urls.get(endpoint, endpoint) == endpoint

    async def ask(
        self,
        endpoint: str,
        method: str,
        target: str,
        timeout_s: float,
        *,
        headers: Mapping[str, str] = MappingProxyType({}),
        body: bytes = b"",
        with_token: bool = True,
    ) -> NodeAnswer:
        """Sends one request, once. target: path and query, percent-encoded. Raises what stands above."""
        # Half, so that a connection which does not come about is never taken for an answer that does not.
        connect_s = CONNECT_TIMEOUT_S if len(self.endpoints) == 1 else CONNECT_TIMEOUT_AMONG_S
        limits = aiohttp.ClientTimeout(total=timeout_s, sock_connect=min(connect_s, timeout_s / 2))
        try:
            async with self.request(endpoint, method, target, limits, headers, body, with_token) as response:
                return NodeAnswer(response.status, response.headers, await response.read(), endpoint)
        except TimeoutError as error:
            why = f"no answer within {timeout_s:.2g} s"
            raise ReadTimedOut(why) if method in READS else OutcomeUnknown(why) from error
        except aiohttp.ClientError as error:
            raise lost(method, str(error) or type(error).__name__) from error

    def stream(
        self, endpoint: str, target: str, headers: Mapping[str, str], silence_s: float
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """A GET whose answer has no end. Raises what aiohttp does, too."""
        limits = aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S, sock_read=silence_s)
        return self.request(endpoint, "GET", target, limits, headers, b"", with_token=True)

    def request(
        self,
        endpoint: str,
        method: str,
        target: str,
        limits: aiohttp.ClientTimeout,
        headers: Mapping[str, str],
        body: bytes | BytesIO,
        with_token: bool,
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Any request, once, whose answer the caller reads. Raises what aiohttp does, too."""
        url = self._urls.get(endpoint, endpoint)
        who = self.credentials.headers() if with_token and self.takes_token(endpoint) else {}
        return self._session.request(
            method,
            URL(url + target, encoded=True),
            headers={**_PLAIN, **who, **current_trace(), **headers},
            ssl=self.credentials.context() if url.startswith("https:") else True,
            data=body or None,
            timeout=limits,
            allow_redirects=False,
        )


def current_trace() -> dict[str, str]:
    """`traceparent` and `tracestate` of the caller's span. An application without OpenTelemetry does not import it."""
    headers: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator  # noqa: PLC0415

        TraceContextTextMapPropagator().inject(headers)
    return headers


def lost(method: str, why: str) -> KvstoreError:
    """Return the error for a request that was sent and got no response."""
    return ReadFailed(why) if method in READS else OutcomeUnknown(why)


async def _once(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keeps aiohttp from sending a PUT or DELETE a second time when a kept-alive connection breaks under it."""
    try:
        return await handler(request)
    except aiohttp.ClientSSLError as error:
        raise NoNodeReachable(handshake_fault(error.__cause__) + hints(request.url), is_lasting=True) from error
    except aiohttp.ClientConnectorError as error:
        raise NoNodeReachable(why_not_connected(error, request.url)) from error
    except aiohttp.ConnectionTimeoutError as error:
        if_plain = f"; {IF_NO_TLS}" if request.is_ssl() else ""
        raise NoNodeReachable(f"not connected in time{if_plain}{hints(request.url)}") from error
    except TimeoutError:  # an OSError too, but ask() knows the time that was given
        raise
    except aiohttp.ClientResponseError as error:
        raise lost(request.method, NO_HTTP) from error
    except (aiohttp.ClientError, OSError) as error:
        if fault := tls_fault(error) or await _alert_after(request):
            raise NoNodeReachable(fault, is_lasting=True) from error
        raise lost(request.method, str(error) or type(error).__name__) from error


async def _alert_after(request: ClientRequest) -> str | None:
    """Why TLS was refused, where all that aiohttp tells is that a body could not be written."""
    if (end := _ends.get(request)) is None:
        return None
    await asyncio.wait([end], timeout=LAST_WORD_S)
    return tls_fault(end.exception()) if end.done() and not end.cancelled() else None


class _Connector(aiohttp.TCPConnector):
    """Makes connections, and keeps them for a while."""

    def __init__(self, addresses: dict[str, Any]) -> None:
        super().__init__(limit=0, keepalive_timeout=KEPT_S, socket_factory=self._new_socket)
        self._addresses = addresses
        self._unused: set[int] = set()
        """Sockets, by their numbers, that nothing was sent on yet."""

    async def connect(self, req: ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout) -> Connection:
        """A connection whose other end is there, as far as this end can know. Raises NoNodeReachable."""
        while True:
            try:
                connection = await super().connect(req, traces, timeout)
            except RuntimeError as error:  # the interpreter is about to end, and looks up no names any more
                raise NoNodeReachable(str(error)) from error
            if connection.transport is None or connection.transport.is_closing():
                raise await _hung_up(connection)
            number = connection.transport.get_extra_info("socket").fileno()
            is_new = number in self._unused
            self._unused.discard(number)
            # Of a new connection something may be heard before anything is said: it is no node's, and is told as such.
            if not is_unusable(number, is_new):
                if is_new and req.is_ssl() and connection.protocol is not None and (end := connection.protocol.closed):
                    end.add_done_callback(lambda done: done.cancelled() or done.exception())  # or asyncio logs it
                    _ends[req] = end
                if address := connection.transport.get_extra_info("peername"):
                    self._addresses[str(req.url.origin())] = address
                return connection
            if is_new:
                raise await _hung_up(connection)
            connection.close()

    def _new_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        made = kept_alive_socket(address)
        self._unused.add(made.fileno())
        return made


async def _hung_up(connection: Connection) -> NoNodeReachable:
    """Of a new connection that the other end has closed. Its last word may be an alert of TLS, which says why."""
    assert connection.protocol is not None
    try:
        async with asyncio.timeout(LAST_WORD_S):
            await connection.protocol.read()
    except (aiohttp.ClientError, aiohttp.EofStream, OSError) as error:
        if fault := tls_fault(error):
            return NoNodeReachable(fault, is_lasting=True)
    finally:
        connection.close()
    return NoNodeReachable("it closed the connection before anything was sent", is_there=True)


def kept_alive_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """A socket by which the system asks now and then whether the other end is still there."""
    family, kind, protocol = address[:3]
    made: socket.socket = unpatched("socket", "socket")(family, kind, protocol)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE.items():
        if hasattr(socket, name):  # macOS has TCP_KEEPALIVE in place of TCP_KEEPIDLE
            made.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    _sockets.add(made)
    return made


# -- wrong addresses, which a newcomer's first errors are --------------------------------------------------------------


def why_not_connected(error: aiohttp.ClientConnectorError, url: URL) -> str:
    """Why no connection came about, and what may be wrong with the address."""
    if url.scheme == "https" and isinstance(error.os_error, ConnectionResetError):
        why = f"it hung up in the TLS handshake; {IF_NO_TLS}"
    elif isinstance(error, aiohttp.ClientConnectorDNSError) or isinstance(error.os_error, socket.gaierror):
        why = f"no address is known for the name {error.host!r}"
    elif getattr(error.os_error, "winerror", None):  # os.strerror does not know the socket errors of Windows
        why = str(error.os_error.strerror)
    else:
        why = os.strerror(error.errno) if error.errno else str(error)
    return why + hints(url)


def hints(url: URL) -> str:
    """What may be wrong with an address at which no node was found."""
    if url.explicit_port is None:
        return f"; no port was given, so {url.port} was asked, and a node's is {NODES_PORT} unless it was told another"
    return ""


# ----------------------------------------------------------------------------------------------------------------------


def _let_go(
    session: aiohttp.ClientSession, others: list[Callable[[], None]], loop: asyncio.AbstractEventLoop, pid: int
) -> None:
    """Of a session that nobody closed, or whose event loop has ended; pid: the process that made it."""
    connector = session.connector
    if pid != os.getpid():
        # What it would do at its end, it would do to the parent's event loop, which shares its epoll with us.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((session, others)))
    elif connector is not None and not loop.is_running():
        session.detach()
        connector.__exit__()
        for close in others:
            with suppress(RuntimeError):  # The loop may be closed already.
                close()


def is_unusable(number: int, is_new: bool) -> bool:
    """Return True if the other end has closed this socket, or has sent data on a connection that was idle."""
    if not hasattr(select, "poll"):
        # Windows has only select(), which cannot tell a closed connection from a greeting on a new one.
        return not is_new and bool(unpatched("select", "select")([number], [], [], 0)[0])
    poll = unpatched("select", "poll")()
    poll.register(number, _HUNG_UP if is_new else _HUNG_UP | select.POLLIN)
    return bool(poll.poll(0))


def _close_copies() -> None:
    """In a forked child: nodes would not learn that the parent closes a connection while a copy of it is open."""
    for one in list(_sockets):
        one.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_copies)
