"""A small HTTP client for requests to nodes. pipeline.py and blocking.py implement it.

A general HTTP client uses more processor time per request than a node does, and is slow to import. Once an endpoint has
responded as a node, short requests to it use send(), which needs no task and no timer per request. All other requests
use send_alone(). So does a request for which send() got no connection, because send_alone() explains connection
errors.
"""

from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.paths import LIVE
from kvstore.backends.cluster.transport.connecting import Closable, Connecting
from kvstore.backends.cluster.transport.connection_errors import early_close_error, timeout_error
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.backends.cluster.transport.messages import ExchangeResult, NodeResponse, Pending
from kvstore.backends.cluster.transport.open_ports import OpenPorts
from kvstore.backends.credentials import Credentials
from kvstore.errors import KvstoreError, NoNodeReachable, ReadFailed
from kvstore.scheduling import waits

SLOW_S = 0.05
"""If a response takes longer than this, the caller is woken so that it can enforce its deadline and try other nodes."""

OnResponse = Callable[[str, Mapping[str, str], float], None]
"""A callback that receives the endpoint, headers and duration of each unstreamed HTTP response to send()."""


class Exchange(Protocol):
    """One call that has been given to a SmallClient, until its result has arrived."""

    endpoint: str
    call: Call

    @property
    def is_written(self) -> bool:
        """True if the node may have received the call."""

    @property
    def result(self) -> Awaitable[ExchangeResult]:
        """Waits for the result, and gives Pending.SLOW if it is late. It is cheaper than wait()."""

    async def wait(self, deadline_s: float) -> ExchangeResult:
        """Return the result, or Pending.SLOW at the deadline."""

    def abandon(self) -> None:
        """Stop waiting for the result, and close the connection if no other call needs it."""


class Connection(Closable, Protocol):
    is_accepted: bool
    """Whether the node is certain to respond on this connection even if it shuts down. See open_ports.py."""

    def is_usable(self) -> bool: ...


class SmallClient[ConnectionType: Connection](ABC):
    """Pools one client's connections, and sends calls over them."""

    def __init__(
        self, addresses: KnownAddresses, credentials: Credentials, on_response: OnResponse, open_ports: OpenPorts
    ) -> None:
        self._addresses = addresses
        self._credentials = credentials
        self.on_response = on_response
        self.open_ports = open_ports
        self.is_closed = False
        self._idle: defaultdict[str, deque[ConnectionType]] = defaultdict(deque)
        """The idle connections to each endpoint, with the most recently used one last."""

    @abstractmethod
    def send(self, endpoint: str, call: Call, slow_s: float = SLOW_S) -> Exchange:
        """Start to send an API call with the access token. Its result is Pending.NOT_SENT if there is no connection.

        The caller need not be woken with Pending.SLOW until `slow_s` has passed, but it may be.
        """

    async def send_alone(
        self, endpoint: str, call: Call, timeout_s: float, connect_s: float, on_written: Callable[[], object]
    ) -> NodeResponse:
        """Send one call as its own HTTP request, with exactly the call's headers, and wait for the response.

        Connections.send() describes the arguments. Raise RuntimeError if the client is closed, and the errors that
        connection_errors.py describes.
        """
        if self.is_closed:
            raise RuntimeError("this client is closed")
        began_s = waits.now_s()
        connect_deadline_s = began_s + connect_s
        connection = self._take_idle(endpoint) or await self._open(endpoint, connect_s)
        if not self._may_carry(connection, call):
            await self._probe_new_connection(connection, connect_deadline_s)
            connection = self._take_idle(endpoint) or await self._open(endpoint, connect_deadline_s - waits.now_s())
        deadline_s = min(waits.now_s() + timeout_s, max(began_s + timeout_s, connect_deadline_s))
        on_written()
        result = await self._send_on(connection, call, deadline_s)
        if result is Pending.SLOW:
            raise timeout_error(call.method, timeout_s)
        if result is Pending.NOT_SENT:
            raise early_close_error()
        if isinstance(result, KvstoreError):
            raise result
        return result

    def _take_idle(self, endpoint: str) -> ConnectionType | None:
        """Remove a connection that the server has not closed from the pool, and return it."""
        idle = self._idle[endpoint]
        try:
            while not (connection := idle.pop()).is_usable():
                connection.close()
        except IndexError:
            return None
        return connection

    async def _open(self, endpoint: str, timeout_s: float) -> ConnectionType:
        """Return a new connection. Raise NoNodeReachable, or RuntimeError if the client has been closed meanwhile."""
        connecting = Connecting(endpoint, self._addresses, partial(self._open_unless_closed, endpoint))
        connection = await connecting.run(timeout_s)
        if self.is_closed:
            connection.close()
            raise RuntimeError("this client is closed")
        return connection

    async def _open_unless_closed(self, endpoint: str, address_info: Any) -> ConnectionType:
        if self.is_closed:
            raise RuntimeError("this client is closed")
        return await self._open_at(endpoint, address_info)

    def _may_carry(self, connection: ConnectionType, call: Call) -> bool:
        return connection.is_accepted or not self.open_ports.needs_accepted_connection(call)

    async def _probe_new_connection(self, connection: ConnectionType, deadline_s: float) -> None:
        """Send a liveness probe on a new connection, which goes into the pool if it is still open afterwards.

        Raise NoNodeReachable if the node is shutting down or does not respond in time. A lost response is no error,
        because a proxy may drop probes, and a node that has closed its port refuses the next connection.
        """
        result = await self._send_on(connection, Call("GET", LIVE, {}, b""), deadline_s)
        if result is Pending.SLOW:
            raise NoNodeReachable("timeout before the request was sent")
        if isinstance(result, NodeResponse) and "KV-Stopping" in result.headers:
            raise NoNodeReachable("the node is shutting down")
        if isinstance(result, KvstoreError) and not isinstance(result, ReadFailed):
            raise result

    async def _send_on(self, connection: ConnectionType, call: Call, deadline_s: float) -> ExchangeResult:
        exchange = self._write_alone(connection, call)
        try:
            return await exchange.wait(deadline_s)
        finally:
            exchange.abandon()

    @abstractmethod
    async def _open_at(self, endpoint: str, address_info: Any) -> ConnectionType:
        """Connect to one result of getaddrinfo(), with TLS if the endpoint asks for it. Raise NoNodeReachable."""

    @abstractmethod
    def _write_alone(self, connection: ConnectionType, call: Call) -> Exchange:
        """Start to send a call on this connection. Do not add the access token, and do not call `on_response`."""
