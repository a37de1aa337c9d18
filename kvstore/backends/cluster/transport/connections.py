"""Sends one HTTP request to one endpoint, over a pooled connection. connection_errors.py describes the errors.

Each process has its own connections. An idle connection is checked before it is reused, because a server or a proxy
closes idle connections after a few seconds and when it restarts. The event loop would notice that only in its next
iteration, and a write sent before then would have an unknown outcome.

Requests to nodes use the small HTTP client (small_client.py). Importing aiohttp takes longer than running a command, so
aiohttp is loaded only for streams and for etcd (see aiohttp_session.py).
"""

import asyncio
import math
import re
import weakref
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from io import BytesIO
from types import MappingProxyType
from typing import TYPE_CHECKING
from urllib.parse import unquote

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.parsers.addresses import parse_endpoints, without_user
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import NodeResponse, trace_headers
from kvstore.backends.cluster.transport.node_endpoints import url_of
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.process.forks import Process, abandon, this_process
from kvstore.scheduling import waits

if TYPE_CHECKING:
    import aiohttp

    from kvstore.backends.cluster.transport.aiohttp_session import AiohttpSession
    from kvstore.backends.cluster.transport.blocking import BlockingTransport
    from kvstore.backends.cluster.transport.pipeline import Pipeline

_NO_COMPRESSION = {"Accept-Encoding": "identity"}
"""Asks for uncompressed responses, so that the bytes of a value arrive exactly as they are stored."""
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


class Connections:
    """A client's HTTP connections to a set of endpoints. It serves one event loop and any blocking calls."""

    def __init__(self, endpoints: str | Iterable[str], credentials: Credentials = NO_CREDENTIALS) -> None:
        """Check the endpoints and credentials. Raise ValueError for an invalid endpoint or an unusable credentials
        file.
        """
        urls = {without_user(url): url for url in parse_endpoints(endpoints, credentials.default_scheme)}
        self.endpoints = tuple(urls)
        self._proxy_logins = {endpoint: _basic_authorization(url) for endpoint, url in urls.items() if url != endpoint}
        """The Authorization header of each endpoint whose URL has a user name. It replaces the access token."""
        credentials.check(self.endpoints)
        self.credentials = credentials
        self.addresses = KnownAddresses()
        self.blocking: BlockingTransport | None = None
        """Sends the requests of blocking calls. The owner sets it before open(), if there are such calls."""
        self._release: Callable[[], object] = lambda: None

    def open(self, pipeline: Pipeline | None = None) -> None:
        """Prepare for requests on the running event loop.

        Without a `pipeline` (the small HTTP client), all requests are sent with aiohttp.

        Call this method again on a new loop if the previous loop has ended or belongs to a parent process.
        """
        self._release()
        self._loop = asyncio.get_running_loop()
        self._pools = _Pools(pipeline, self.blocking)
        self._release = weakref.finalize(self, _release_pools, self._pools, self._loop, this_process())

    @property
    def belong_to_running_loop(self) -> bool:
        """Return True if the connections were opened on the event loop that is running now."""
        return self._loop is asyncio.get_running_loop()

    async def close(self) -> None:
        """Close the connections. Requests in progress fail."""
        if self.belong_to_running_loop:
            self._pools.is_closed = True
            for small_client in self._pools.small_clients:
                small_client.close()
            if self._pools.session is not None:
                await self._pools.session.close()
        else:
            self._release()

    def uses_token(self, endpoint: str) -> bool:
        """Return True if requests to this endpoint carry the access token, and False if its URL has a password."""
        return not self._proxy_logins or url_of(endpoint) not in self._proxy_logins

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
        connect_s: float | None = None,
        on_written: Callable[[], object] = lambda: None,
    ) -> NodeResponse:
        """Send one request once, and return the response. `target` is the percent-encoded path and query.

        `connect_s` is the time for connecting, if it differs from `timeout_s`. If it is longer, the response has
        `timeout_s` within what is left of it. The small HTTP client calls `on_written` once the node may receive the
        request. Raise the errors that connection_errors.py describes.
        """
        call = Call(method, target, self._headers(endpoint, headers, with_token), body)
        if _CONTROL_CHARACTER.search("".join([target, *call.headers.values()])):
            raise ValueError("Invalid request: a header contains a control character. Nothing was sent.")
        if (small_client := self.blocking if waits.is_blocking() else self._pools.pipeline) is not None:
            return await small_client.send_alone(endpoint, call, timeout_s, connect_s or timeout_s, on_written)
        return await self._session().send(endpoint, call, timeout_s)

    def stream(
        self, endpoint: str, target: str, headers: Mapping[str, str], silence_s: float, connect_s: float | None = None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send a GET request whose response is an endless stream. Raise KvstoreError or an aiohttp error.

        Connecting may take `connect_s`, which defaults to `silence_s`.
        """
        import aiohttp  # noqa: PLC0415 - slow to import

        timeout = aiohttp.ClientTimeout(connect=connect_s or silence_s, sock_read=silence_s, ceil_threshold=math.inf)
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
        """Send one request with aiohttp, and let the caller read the response. aiohttp's errors may be raised too."""
        headers = self._headers(endpoint, headers, with_token)
        return self._session().request(endpoint, method, target, timeout, headers, body)

    def _headers(self, endpoint: str, headers: Mapping[str, str], with_token: bool) -> dict[str, str]:
        authorization = self._proxy_logins.get(url_of(endpoint)) or (self.credentials.headers() if with_token else {})
        return {**_NO_COMPRESSION, **authorization, **trace_headers(), **headers}

    def _session(self) -> AiohttpSession:
        """Return the aiohttp session, which is created on first use. Raises RuntimeError after close()."""
        if self._pools.is_closed:
            raise RuntimeError("this client is closed")
        if self._pools.session is None:
            from kvstore.backends.cluster.transport.aiohttp_session import AiohttpSession  # noqa: PLC0415 - slow to import

            self._pools.session = AiohttpSession(self.credentials, self.addresses)
        return self._pools.session


class _Pools:
    """The connection pools of one event loop. They are a separate object so that a finalizer can hold them."""

    def __init__(self, pipeline: Pipeline | None, blocking: BlockingTransport | None) -> None:
        self.pipeline = pipeline
        self.session: AiohttpSession | None = None
        self.small_clients = [each for each in (pipeline, blocking) if each is not None]
        self.is_closed = False


def _basic_authorization(url: str) -> dict[str, str]:
    """Return the Authorization header for the user name and password in a URL."""
    user, _, password = url.partition("://")[2].rpartition("@")[0].partition(":")
    login = f"{unquote(user)}:{unquote(password)}"
    encoded = login.encode("latin-1" if max(login) <= "\xff" else "utf-8")
    return {"Authorization": f"Basic {b64encode(encoded).decode()}"}


def _release_pools(pools: _Pools, loop: asyncio.AbstractEventLoop, process: Process) -> None:
    """Release connection pools that were never closed, or whose event loop has ended."""
    if not process.is_current():
        abandon(pools)  # Their finalizers would unregister sockets from the epoll instance of the parent's event loop.
    elif not pools.is_closed and not loop.is_running():
        pools.is_closed = True
        if pools.session is not None:
            pools.session.close_without_loop()
        for small_client in pools.small_clients:
            with suppress(RuntimeError):  # The loop may be closed already.
                small_client.close()
