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
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from io import BytesIO
from types import MappingProxyType
from typing import TYPE_CHECKING

from kvstore.api.addresses import parse_endpoints, without_user
from kvstore.api.shared_calls import Call
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import READ_METHODS, NodeResponse, trace_headers
from kvstore.backends.cluster.transport.sockets import CONNECT_TIMEOUT_S, FAILOVER_CONNECT_TIMEOUT_S
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.errors import OutcomeUnknown, ReadTimedOut

if TYPE_CHECKING:
    import aiohttp

    from kvstore.backends.cluster.transport.aiohttp_session import AiohttpSession
    from kvstore.backends.cluster.transport.pipeline import Pipeline

_NO_COMPRESSION = {"Accept-Encoding": "identity"}
"""Asks for uncompressed responses, so that the bytes of a value arrive exactly as they are stored."""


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

    def open(self, pipeline: Pipeline | None = None) -> None:
        """On the loop that requests will run on. Anew for another, where that before has ended or is a parent's."""
        self._release()
        self._loop = asyncio.get_running_loop()
        self._pools = _Pools(pipeline)
        self._release = weakref.finalize(self, _release_pools, self._pools, self._loop, os.getpid())

    def add_close_callback(self, close: Callable[[], None]) -> None:
        """Tie other connections to these: `close` is called with them, and kept alive in a forked child as they are."""
        self._pools.close_callbacks.append(close)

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

    def __init__(self, pipeline: Pipeline | None) -> None:
        self.pipeline = pipeline
        self.session: AiohttpSession | None = None
        self.close_callbacks: list[Callable[[], None]] = []
        """The functions that close the adopted connections."""
        self.is_closed = False


def _is_plain(call: Call) -> bool:
    """Return True if the request can be written without escaping or checks, and its response has the usual framing."""
    text = "".join([call.target, *call.headers.values()])
    return call.method != "HEAD" and text.isascii() and text.isprintable() and " " not in call.target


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
