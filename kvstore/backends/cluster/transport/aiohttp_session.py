"""Uses aiohttp for the requests that the small HTTP client does not send, which are streams and requests to etcd.

connection_errors.py describes the errors.
"""

import asyncio
import math
import socket
import weakref
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from io import BytesIO
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.headers.user_agent import USER_AGENT
from kvstore.api.parsers.addresses import HostPort
from kvstore.backends.cluster.transport.connection_errors import (
    NOT_HTTP,
    connect_error,
    early_close_error,
    lost_response_error,
    timeout_error,
)
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.node_endpoints import address_of, host_of, url_of
from kvstore.backends.cluster.transport.sockets import (
    IDLE_TIMEOUT_S,
    TLS_ALERT_WAIT_S,
    is_unusable,
    new_keepalive_socket,
)
from kvstore.backends.credentials import Credentials
from kvstore.backends.tls_errors import certificate_error, certificate_failure
from kvstore.errors import NoNodeReachable
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import ignore_error

if TYPE_CHECKING:
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace

CONNECT_SHARE = 0.95
"""The part of a request's time that connecting may take, so that its timeout is not mistaken for a lost response."""
_close_futures: weakref.WeakKeyDictionary[ClientRequest, asyncio.Future[None]] = weakref.WeakKeyDictionary()
"""Maps the first request on a TLS connection to a future that completes when that connection closes."""


class AiohttpSession:
    """An aiohttp session that never sends a request twice. Create and use it on one event loop."""

    def __init__(self, credentials: Credentials, addresses: KnownAddresses) -> None:
        self._credentials = credentials
        self._session = aiohttp.ClientSession(
            connector=_Connector(addresses),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": USER_AGENT},
            auto_decompress=False,
            middlewares=(_send_once,),
        )

    async def send(self, endpoint: str, call: Call, timeout_s: float) -> NodeResponse:
        """Send one request, and return the response. Raise KvstoreError if no response arrives."""
        limits = aiohttp.ClientTimeout(total=timeout_s, connect=timeout_s * CONNECT_SHARE, ceil_threshold=math.inf)
        try:
            async with self.request(endpoint, call.method, call.target, limits, call.headers, call.body) as response:
                return NodeResponse(response.status, response.headers, await response.read(), endpoint)
        except TimeoutError as error:  # Some timeout errors are also ClientErrors, so this comes first.
            raise timeout_error(call.method, timeout_s) from error
        except aiohttp.ClientError as error:
            raise lost_response_error(call.method, str(error) or type(error).__name__) from error

    def request(
        self,
        endpoint: str,
        method: str,
        target: str,
        limits: aiohttp.ClientTimeout,
        headers: Mapping[str, str],
        body: bytes | BytesIO,
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send one request, and let the caller read the response. Raise KvstoreError or an aiohttp error."""
        base = url_of(endpoint)
        uses_tls = base.startswith("https:")
        server_hostname = None
        if address := address_of(endpoint):
            url = urlsplit(base)
            base = f"{url.scheme}://{address}{url.path}"
            headers = {"Host": url.netloc, **headers}
            server_hostname = url.hostname if uses_tls else None
        return self._session.request(
            method,
            URL(base + target, encoded=True),
            headers=headers,
            ssl=self._credentials.context() if uses_tls else True,
            server_hostname=server_hostname,
            data=body or None,
            timeout=limits,
            allow_redirects=False,
        )

    async def close(self) -> None:
        """Close the connections. Requests in progress fail."""
        await self._session.close()

    def close_without_loop(self) -> None:
        """Close the connections when their event loop no longer runs."""
        if (connector := self._session.connector) is not None:
            self._session.detach()
            connector.__exit__()


async def _send_once(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Convert aiohttp's connection errors to KvstoreError, as an aiohttp middleware.

    The conversion also stops aiohttp from sending a PUT or DELETE a second time when a reused connection breaks.
    """
    try:
        return await handler(request)
    except aiohttp.ClientSSLError as error:
        raise connect_error(error.__cause__ or error, _endpoint_of(request.url)) from error
    except aiohttp.ClientConnectorError as error:
        raise connect_error(error.os_error, _endpoint_of(request.url)) from error
    except aiohttp.ConnectionTimeoutError as error:
        raise connect_error(error, _endpoint_of(request.url)) from error
    except TimeoutError:  # This is an OSError too, but AiohttpSession.send() reports it together with the timeout.
        raise
    except aiohttp.ClientResponseError as error:
        raise lost_response_error(request.method, NOT_HTTP) from error
    except (aiohttp.ClientError, OSError) as error:
        if reason := certificate_failure(error) or await _tls_alert_of(request):
            raise certificate_error(reason) from error
        raise lost_response_error(request.method, str(error) or type(error).__name__) from error


def _endpoint_of(url: URL) -> str:
    port = "" if url.explicit_port is None else f":{url.explicit_port}"
    return f"{url.scheme}://{url.host_subcomponent}{port}"


async def _tls_alert_of(request: ClientRequest) -> str | None:
    """Return the reason why the server rejected the TLS handshake, when aiohttp only reports that writing the body
    failed.
    """
    if (closed := _close_futures.get(request)) is None:
        return None
    await timers.wait([closed], TLS_ALERT_WAIT_S)
    return certificate_failure(closed.exception()) if closed.done() and not closed.cancelled() else None


class _Resolver(AbstractResolver):
    """Gives aiohttp the client's own lookups. A slow lookup in asyncio's thread pool would delay the program's exit."""

    def __init__(self, addresses: KnownAddresses) -> None:
        self._addresses = addresses

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_INET) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=host_of(address),
                port=address[1],
                family=kind,
                proto=proto,
                flags=socket.AI_NUMERICHOST,
            )
            for kind, _, proto, _, address in await self._addresses.resolve(f"http://{HostPort(host, port)}", math.inf)
        ]

    async def close(self) -> None:
        pass


class _Connector(aiohttp.TCPConnector):
    """An aiohttp connection pool that checks each connection before it is used."""

    def __init__(self, addresses: KnownAddresses) -> None:
        super().__init__(
            limit=0,
            keepalive_timeout=IDLE_TIMEOUT_S,
            socket_factory=self._new_socket,
            resolver=_Resolver(addresses),
            use_dns_cache=False,
        )
        self._unused: set[int] = set()
        """The file descriptors of the sockets on which nothing has been sent yet."""

    async def connect(self, req: ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout) -> Connection:
        """Return a connection that the server has not closed, as far as the client can tell. Raise NoNodeReachable on
        failure.
        """
        while True:
            connection = await super().connect(req, traces, timeout)
            if connection.transport is None or connection.transport.is_closing():
                raise await _early_close_error(connection)
            fd = connection.transport.get_extra_info("socket").fileno()
            is_new = fd in self._unused
            self._unused.discard(fd)
            # A peer that sends data before the first request is not a node, and the error says so.
            if not is_unusable(fd, is_new):
                protocol = connection.protocol
                if is_new and req.is_ssl() and protocol is not None and (closed := protocol.closed):
                    closed.add_done_callback(ignore_error)
                    _close_futures[req] = closed
                return connection
            if is_new:
                raise await _early_close_error(connection)
            connection.close()

    def _release(self, *arguments: Any, **options: Any) -> None:
        if not self._loop.is_closed():  # Otherwise the garbage collector is closing a request that never ended.
            super()._release(*arguments, **options)

    def _new_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        sock = new_keepalive_socket(address)
        self._unused.add(sock.fileno())
        return sock


async def _early_close_error(connection: Connection) -> NoNodeReachable:
    """Return the error for a new connection that the server has closed. A TLS alert may give the reason."""
    assert connection.protocol is not None
    try:
        async with timers.timeout(TLS_ALERT_WAIT_S):
            await connection.protocol.read()
    except (aiohttp.ClientError, aiohttp.EofStream, OSError) as error:
        return early_close_error(error)
    finally:
        connection.close()
    return early_close_error()
