"""A client's connections: one request to one node, and what is known where no answer came.

    NoNodeReachable                 nothing was sent, or read: no connection came about, or TLS was refused
    OutcomeUnknown                  a write was sent, and may be applied
    ReadFailed, ReadTimedOut        a read was sent, and its answer broke off, or did not come in time

Connections are kept for the next request, looked at before they are used again, and each process's own: a server, or a
proxy in between, closes what is idle, after some seconds and when it restarts. The event loop learns of that in its
next turn, and a request that is sent before it is lost without anybody knowing what became of it.

Requests to nodes use the plain connections in pipeline.py. aiohttp takes longer to import than a command takes to run,
so it is loaded only for what those cannot send: see aiohttp_session.py.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import select
import socket
import ssl
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from io import BytesIO
from types import MappingProxyType
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec

from kvstore.api.addresses import parse_endpoints, without_user
from kvstore.api.connection_problems import CERTIFICATE, PROTOCOL
from kvstore.api.shared_calls import Call
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.backends.tls_errors import certificate_failure, handshake_failure
from kvstore.backends.unpatched import unpatched
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, ReadTimedOut

if TYPE_CHECKING:
    import aiohttp

    from kvstore.backends.cluster.transport.aiohttp_session import AiohttpSession
    from kvstore.backends.cluster.transport.pipeline import Pipeline

CONNECT_TIMEOUT_S = 1.0
FAILOVER_CONNECT_TIMEOUT_S = 0.6
"""A node of a healthy network accepts within milliseconds; where there are others, the next is soon a better bet."""
TLS_ALERT_WAIT_S = 0.1
"""For the event loop to read what has come already."""
IDLE_TIMEOUT_S = 4.0
"""How long a connection is kept idle: the more hasty of servers and proxies close theirs after five seconds."""
KEEP_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""Seconds, seconds, times: a machine that vanished while a request waits for a lock is noticed after 25 s."""
READ_METHODS = frozenset({"GET", "HEAD"})
DEFAULT_NODE_PORT = 7001
"""Of the first node, unless it is told another."""
NOT_HTTP = (
    "what listens there does not speak plain HTTP: it is another program, one that wants https://, or a port that "
    "nodes keep for their peers"
)
IF_NO_TLS = "if it speaks no TLS, write http:// in place of https://"
CLOSED_BEFORE_REQUEST = "it closed the connection before anything was sent"
_HUNG_UP = getattr(select, "POLLRDHUP", 0)  # Linux; elsewhere POLLHUP, which is always told, says nearly as much
_NO_COMPRESSION = {"Accept-Encoding": "identity"}  # a value's bytes come as they are

_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


class NodeResponse(msgspec.Struct, frozen=True):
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
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(str(error)) from None


class Connections:
    """To the nodes at some addresses. Use them on one event loop."""

    def __init__(self, endpoints: str | Iterable[str], credentials: Credentials = NO_CREDENTIALS) -> None:
        """Raises what parse_endpoints does, and ValueError for a file that is of no use."""
        self._urls = {without_user(url): url for url in parse_endpoints(endpoints, credentials.scheme)}
        """With user and password, for a proxy that asks for them: they take the place of the token."""
        self.endpoints = tuple(self._urls)
        credentials.check(self.endpoints)
        self.credentials = credentials
        self.addresses = KnownAddresses()
        self._release: Callable[[], object] = lambda: None

    def open(self) -> None:
        """On the loop that requests will run on. Anew for another, where that before has ended or is a parent's."""
        self._release()
        self._loop = asyncio.get_running_loop()
        self._pools = _Pools()
        self._release = weakref.finalize(self, _release_pools, self._pools, self._loop, os.getpid())

    def add_close_callback(self, close: Callable[[], None]) -> None:
        """Tie other connections to these: `close` is called with them, and kept alive in a forked child as they are."""
        self._pools.close_callbacks.append(close)

    def send_through(self, pipeline: Pipeline) -> None:
        """Let ask() use this pipeline for every request that it can send."""
        self._pools.pipeline = pipeline

    @property
    def belong_to_running_loop(self) -> bool:
        """Whether they were opened on the loop that runs."""
        return self._loop is asyncio.get_running_loop()

    async def close(self) -> None:
        """Closes them; requests under way fail."""
        if self.belong_to_running_loop:
            self._pools.is_closed = True
            for close in self._pools.close_callbacks:
                close()
            if self._pools.session is not None:
                await self._pools.session.close()
        else:
            self._release()

    def uses_token(self, endpoint: str) -> bool:
        """Else its address has a user and a password."""
        return self._urls.get(endpoint, endpoint) == endpoint

    async def send(
        self,
        endpoint: str,
        method: str,
        target: str,
        timeout_s: float,
        *,
        headers: Mapping[str, str] = MappingProxyType({}),
        body: bytes = b"",
        with_token: bool = True,
    ) -> NodeResponse:
        """Sends one request, once. target: path and query, percent-encoded. Raises what stands above."""
        # Half, so that a connection which does not come about is never taken for an answer that does not.
        connect_s = CONNECT_TIMEOUT_S if len(self.endpoints) == 1 else FAILOVER_CONNECT_TIMEOUT_S
        connect_s = min(connect_s, timeout_s / 2)
        call = Call(method, target, self._headers(endpoint, headers, with_token), body)
        pipeline = self._pools.pipeline
        try:
            if pipeline is not None and self.uses_token(endpoint) and _is_plain(call):
                return await pipeline.send_alone(endpoint, call, timeout_s, connect_s)
            return await self._session().send(endpoint, self._urls.get(endpoint, endpoint), call, timeout_s, connect_s)
        except TimeoutError as error:
            reason = f"no answer within {timeout_s:.2g} s"
            raise ReadTimedOut(reason) if method in READ_METHODS else OutcomeUnknown(reason) from error

    def stream(
        self, endpoint: str, target: str, headers: Mapping[str, str], silence_s: float
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """A GET whose answer has no end. Raises what aiohttp does, too."""
        import aiohttp  # noqa: PLC0415 - slow to import

        timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S, sock_read=silence_s)
        return self.request(endpoint, "GET", target, timeout, headers, b"", with_token=True)

    def request(
        self,
        endpoint: str,
        method: str,
        target: str,
        timeout: aiohttp.ClientTimeout,
        headers: Mapping[str, str],
        body: bytes | BytesIO,
        with_token: bool,
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Any request, once, whose answer the caller reads. Raises what aiohttp does, too."""
        url = self._urls.get(endpoint, endpoint) + target
        return self._session().request(method, url, timeout, self._headers(endpoint, headers, with_token), body)

    def _headers(self, endpoint: str, headers: Mapping[str, str], with_token: bool) -> dict[str, str]:
        authorization = self.credentials.headers() if with_token and self.uses_token(endpoint) else {}
        return {**_NO_COMPRESSION, **authorization, **trace_headers(), **headers}

    def _session(self) -> AiohttpSession:
        """Return the aiohttp session, which is created on first use. Raises RuntimeError after close()."""
        if self._pools.is_closed:
            raise RuntimeError("this client is closed")
        if self._pools.session is None:
            from kvstore.backends.cluster.transport.aiohttp_session import AiohttpSession  # noqa: PLC0415 - slow to import

            self._pools.session = AiohttpSession(self.credentials)
        return self._pools.session


class _Pools:
    """The connection pools of one event loop. They are a separate object so that a finalizer can hold them."""

    def __init__(self) -> None:
        self.pipeline: Pipeline | None = None
        self.session: AiohttpSession | None = None
        self.close_callbacks: list[Callable[[], None]] = []
        """The functions that close the adopted connections."""
        self.is_closed = False


def _is_plain(call: Call) -> bool:
    """Return True if the request can be written without escaping or checks, and its response has the usual framing."""
    text = "".join([call.target, *call.headers.values()])
    return call.method != "HEAD" and text.isascii() and text.isprintable() and " " not in call.target


def trace_headers() -> dict[str, str]:
    """`traceparent` and `tracestate` of the caller's span. An application without OpenTelemetry does not import it."""
    headers: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator  # noqa: PLC0415

        TraceContextTextMapPropagator().inject(headers)
    return headers


def lost_response_error(method: str, reason: str) -> KvstoreError:
    """Return the error for a request that was sent and got no response."""
    return ReadFailed(reason) if method in READ_METHODS else OutcomeUnknown(reason)


def new_keepalive_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """A socket by which the system asks now and then whether the other end is still there."""
    family, kind, protocol = address[:3]
    sock: socket.socket = unpatched("socket", "socket")(family, kind, protocol)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE.items():
        if hasattr(socket, name):  # macOS has TCP_KEEPALIVE in place of TCP_KEEPIDLE
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    close_in_forked_child(sock)
    return sock


def close_in_forked_child(sock: socket.socket) -> None:
    """Make a forked child close its copy of this socket."""
    _sockets.add(sock)


# -- wrong addresses, which a newcomer's first errors are --------------------------------------------------------------


def connect_error(error: BaseException, endpoint: str) -> NoNodeReachable:
    """Return the error that explains why a connection failed, and what may be wrong with the address."""
    url = urlsplit(endpoint)
    errno = getattr(error, "errno", None)
    if isinstance(error, ssl.SSLError):
        problem = CERTIFICATE if certificate_failure(error) else PROTOCOL
        return NoNodeReachable(
            handshake_failure(error) + port_hint(endpoint), is_lasting=True, connection_problem=problem
        )
    if isinstance(error, TimeoutError):
        reason = f"not connected in time; {IF_NO_TLS}" if url.scheme == "https" else "not connected in time"
    elif url.scheme == "https" and isinstance(error, ConnectionResetError):
        reason = f"it hung up in the TLS handshake; {IF_NO_TLS}"
    elif isinstance(error, socket.gaierror | UnicodeError):  # UnicodeError: a part of the name is empty or too long.
        reason = f"no address is known for the name {url.hostname!r}"
    elif isinstance(error, OSError) and getattr(error, "winerror", None):  # os.strerror lacks Windows's socket errors.
        reason = str(error.strerror)
    else:
        reason = os.strerror(errno) if errno else str(error)
    if url.scheme == "https" and isinstance(error, TimeoutError | ConnectionResetError):
        return NoNodeReachable(reason + port_hint(endpoint), connection_problem=PROTOCOL)
    return NoNodeReachable(reason + port_hint(endpoint))


def port_hint(endpoint: str) -> str:
    """What may be wrong with an address at which no node was found."""
    if urlsplit(endpoint).port is None:
        port = port_of(endpoint)
        return (
            f"; no port was given, so {port} was asked, and a node's is {DEFAULT_NODE_PORT} unless it was told another"
        )
    return ""


def port_of(endpoint: str) -> int:
    """Return the endpoint's port, or the default port of its scheme."""
    url = urlsplit(endpoint)
    return url.port or (443 if url.scheme == "https" else 80)


# ----------------------------------------------------------------------------------------------------------------------


def _release_pools(pools: _Pools, loop: asyncio.AbstractEventLoop, pid: int) -> None:
    """Release pools that nobody closed, or whose event loop has ended. pid is the process that created them."""
    if pid != os.getpid():
        # What they would do at their end, they would do to the parent's event loop, which shares its epoll with us.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(pools))
    elif not pools.is_closed and not loop.is_running():
        pools.is_closed = True
        if pools.session is not None:
            pools.session.close_without_loop()
        for close in pools.close_callbacks:
            with suppress(RuntimeError):  # The loop may be closed already.
                close()


def is_unusable(fd: int, is_new: bool) -> bool:
    """Return True if the other end has closed this socket, or has sent data on a connection that was idle."""
    if not hasattr(select, "poll"):
        # Windows has only select(), which cannot tell a closed connection from a greeting on a new one.
        return not is_new and bool(unpatched("select", "select")([fd], [], [], 0)[0])
    poll = unpatched("select", "poll")()
    poll.register(fd, _HUNG_UP if is_new else _HUNG_UP | select.POLLIN)
    return bool(poll.poll(0))


def _close_inherited_sockets() -> None:
    """In a forked child: nodes would not learn that the parent closes a connection while a copy of it is open."""
    for sock in list(_sockets):
        sock.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)
