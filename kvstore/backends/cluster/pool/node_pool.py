"""Holds a client's connections and its knowledge of each node, and decides in which order nodes are tried.

Any node can serve any key. Routing only chooses the order in which nodes are tried.

Blocking calls use a pool on any number of threads, beside an event loop. They take no lock, so a race between them may
cause no more than an extra probe or a worse choice of node.
"""

import asyncio
import math
import random
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from kvstore.api.headers.node_identity import IDENTIFY
from kvstore.api.headers.sickness import SICK
from kvstore.api.parsers.addresses import host_name, host_of, is_remote
from kvstore.api.paths import CLUSTER, LIVE
from kvstore.backends.cluster.node_request import Request
from kvstore.backends.cluster.pool.append_node import AppendNode
from kvstore.backends.cluster.pool.keyless_writes import KeylessWrites
from kvstore.backends.cluster.pool.liveness_probe import LivenessProbe
from kvstore.backends.cluster.pool.recent_changes import RecentChanges
from kvstore.backends.cluster.pool.request_ids import RequestIds
from kvstore.backends.cluster.transport.blocking import BlockingTransport
from kvstore.backends.cluster.transport.connections import Connections
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.node_endpoints import address_of, url_of
from kvstore.backends.cluster.transport.open_ports import OpenPorts
from kvstore.backends.cluster.transport.pipeline import Pipeline
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.errors import KvstoreError, NoNodeReachable, ReadFailed, ReadTimedOut
from kvstore.process.forks import this_process
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers

if TYPE_CHECKING:  # Routing is slow to import, and a command that sends one request does not need it.
    from kvstore.backends.cluster.pool.known_members import KnownMembers
    from kvstore.backends.cluster.pool.member_follower import MemberFollower
    from kvstore.backends.cluster.routing.route import Destination
    from kvstore.backends.cluster.routing.router import Router

CONTENDED_S = 1.0
"""How long the client treats a lock as contended after finding it held by someone else.

A request for a contended lock joins the queue at once, without first trying to get the lock without waiting.
"""
CONTENDED_LOCKS_MAX = 1_000
"""The number of contended locks that a client remembers. The limit only bounds memory use."""
SPREAD_AFTER_S = 30.0
"""For this long after any endpoint has failed, new mirrors use the endpoint that works instead of a random one."""
MISDIRECTED = 421
"""The status with which a node's peer port rejects a client. The request had no effect (RFC 9110, 15.5.20)."""
_PREFER_ANOTHER_NODE = frozenset({503, 504, 507})
"""The HTTP statuses after which the client prefers another node, as this one may be partitioned or out of disk."""
_LIVE_STATUSES = frozenset({200, 401})
"""A node's responses to GET /livez without a token. It responds with 401 if its health checks need a token."""


class NodePool:
    """The connections to a client's endpoints, and what the client has learned about the node at each endpoint."""

    _open_loop: asyncio.AbstractEventLoop | None
    _router: Router | None

    def __init__(
        self,
        endpoints: str | Iterable[str],
        credentials: Credentials = NO_CREDENTIALS,
        *,
        routing: bool = False,
        retry: bool = True,
    ) -> None:
        """Create a client for the nodes at these endpoints. No connection is made yet.

        Args:
            endpoints: The addresses of one or more nodes.
            credentials: The token and the TLS files.
            routing: Whether to send each request first to a node that can serve it without forwarding.
            retry: Whether to try a failed node again until the deadline, instead of trying each node once.

        Raises:
            ValueError: An endpoint is invalid, or a credentials file is unusable.
        """
        self.connections = Connections(endpoints, credentials)
        self.stream = self.connections.stream
        self._configured = self.connections.endpoints
        self.endpoints = self._configured
        """The URLs that receive requests. They change only if the client follows the cluster's members."""
        self.node_endpoints = self.endpoints
        """The endpoints in use, with one for each address of a host name (see transport/node_endpoints.py)."""
        self.addresses = self.connections.addresses
        self.addresses.on_change = self._update_node_endpoints
        self.follower: MemberFollower | None = None
        self.retry = retry
        self.random = random.Random()
        self._routing = routing
        self._process = this_process()
        self.now_s: Callable[[], float] = monotonic
        """The clock of all deadlines. Once the pool is open on an event loop, it is that loop's clock."""
        self.liveness = LivenessProbe(self._probe)
        self.ids = RequestIds()
        self._open_ports = OpenPorts(lambda: len(self.node_endpoints) > 1)
        self.blocking = BlockingTransport(self.addresses, credentials, self.ids.note_time, self._open_ports)
        self.connections.blocking = self.blocking
        self._preferred = self.endpoints[0]
        self._failed_s = -math.inf
        self.was_reached = False
        """Whether a node was ever found at these endpoints. If so, a failure means an outage and not a mistyped
        address.
        """
        self.last_rate_limit: tuple[float, KvstoreError] | None = None
        """The time and the error of the latest rejection by a rate limit."""
        self.stopping: set[str] = set()
        """The endpoints whose last response said that the node is shutting down."""
        self._was_refused: dict[str, bool] = {}
        """Whether each endpoint refused the connection of its last probe."""
        self._contended_until_s: dict[str, float] = {}
        self.keyless = KeylessWrites()
        self._reset()

    def follow_members(self, known: KnownMembers | None = None) -> MemberFollower:
        """Make the endpoints follow membership changes, starting from `known` if given. Call this before open()."""
        from kvstore.backends.cluster.pool.member_follower import MemberFollower  # noqa: PLC0415 - rarely needed

        self.follower = MemberFollower(self, self._configured, known)
        self.use_endpoints(self.follower.known.endpoints)
        self._router = self._new_router()
        return self.follower

    def use_endpoints(self, endpoints: tuple[str, ...]) -> None:
        """Send new requests to these endpoints. Attempts in progress continue at their nodes."""
        self.endpoints = endpoints
        self._update_node_endpoints()

    def _update_node_endpoints(self) -> None:
        endpoints = tuple(endpoint for url in self.endpoints for endpoint in self.addresses.node_endpoints(url))
        self.node_endpoints = endpoints
        if (appends_to := self.append_node.endpoint) is not None and appends_to not in endpoints:
            self.append_node.endpoint = next((each for each in endpoints if url_of(each) == url_of(appends_to)), None)
        if self._preferred not in endpoints:
            url = url_of(self._preferred)
            self._preferred = next((each for each in endpoints if url_of(each) == url), None) or self.random_endpoint()
        if self._router is not None:
            self._router.use_endpoints(endpoints)
        elif (router := self._new_router()) is not None:
            if self._open_loop is not None:
                router.open(self._open_loop)
            self._router = router

    def random_endpoint(self) -> str:
        """Return the endpoint of one of the nodes in use."""
        return self.random.choice(self.node_endpoints)

    def open(self) -> None:
        """Prepare for requests on the running event loop. Blocking calls need no preparation.

        Call this method again on a new loop if the previous loop has ended or belongs to a parent process.
        """
        self.reset_if_forked()
        self.loop = self._open_loop = asyncio.get_running_loop()
        self.now_s = timers.clock_of(self.loop)
        self.liveness.open(self.loop)
        self.pipeline = Pipeline(self.addresses, self.connections.credentials, self.ids.note_time, self._open_ports)
        self.connections.open(self.pipeline)
        if self.follower is not None:
            self.follower.open()
        if self._router is not None:
            self._router.open(self.loop)

    def reset_if_forked(self) -> None:
        """In a forked child, drop the parent's sockets and its work in progress. Any thread may call this."""
        if not self._process.is_current():
            self._reset()
            self._process = this_process()

    def _reset(self) -> None:
        """Set up the state that each process needs for itself."""
        self.blocking.close_idle_connections()  # Closing a child's copies of them does not disturb the parent.
        self._open_loop = None
        self._spread_number = random.Random().getrandbits(32)
        self.append_node = AppendNode(self.fetch_overview)
        self.recent_changes = RecentChanges()
        self._router = self._new_router()

    def _new_router(self) -> Router | None:
        if not self._routing or (len(self.node_endpoints) == 1 and self.follower is None):
            return None
        from kvstore.backends.cluster.routing.router import Router  # noqa: PLC0415

        return Router(self.node_endpoints, self.fetch_overview, self._ping)

    async def close(self) -> None:
        """Close the connections. Requests in progress fail."""
        if self.connections.belong_to_running_loop:
            if self.follower is not None:
                await self.follower.close()
            if self._router is not None:
                await self._router.close()
            await self.liveness.close()
        await self.connections.close()

    async def stop_background_requests(self) -> None:
        """End the requests and connection attempts that no call waits for, because the event loop is about to close."""
        if self._router is not None:
            await self._router.stop_refresh()
        await self.liveness.stop_unused_probes()
        await self.pipeline.stop_unused_connecting()

    def endpoint_at(self, address: str) -> str:
        """Return the URL for a HOST:PORT that a node advertised. The URL uses TLS if any configured endpoint does.

        Endpoints on this machine do not show that the user accepts plain text on a network. If there are no others,
        a remote address therefore gets the default scheme.
        """
        if any(endpoint.startswith("https:") for endpoint in self._configured):
            return f"https://{address}"
        host = host_name(address) or address
        if is_remote(host) and not any(is_remote(host_of(endpoint)) for endpoint in self._configured):
            return f"{self.connections.credentials.default_scheme(host)}://{address}"
        return f"http://{address}"

    def is_contended(self, lock_path: str) -> bool:
        """Return True if another client recently held this lock, so a request should join its queue at once."""
        return lock_path in self._contended_until_s and self.now_s() < self._contended_until_s[lock_path]

    def note_contended(self, lock_path: str) -> None:
        """Record that another client holds this lock."""
        if len(self._contended_until_s) >= CONTENDED_LOCKS_MAX:
            self._contended_until_s.clear()
        self._contended_until_s[lock_path] = self.now_s() + CONTENDED_S

    def route_of(self, request: Request, *, may_wait: bool = True) -> Destination | None:
        """Return the request's key and whether to send it to the key's primary, or None if any node will do."""
        return None if self._router is None else self._router.route_of(request, may_wait)

    def first_endpoint(self, route: Destination | None, is_weak: bool = False) -> str:
        """Return the endpoint to try first: the one that routing chooses, or else the last one that worked."""
        turn = None if self._open_loop is None else self.pipeline.turn
        routed = self._router.first_endpoint(route, is_weak, turn) if self._router is not None else None
        if is_weak and (appends := self.append_node).endpoint and not appends.has_failed and not self.nearer_endpoint():
            return appends.endpoint
        return routed or self._preferred

    def endpoint_for_mirrors(self) -> str | None:
        """Return a random near endpoint that stays the same, or None if the usual order applies.

        Even an idle mirror loads its node, and all clients of an application list the same endpoint first.
        """
        if self._router is None or self.now_s() < self._failed_s + SPREAD_AFTER_S:
            return None
        nearest = self._router.nearest
        near = self.node_endpoints if nearest is None else list(filter(nearest.is_near, nearest.responding()))
        return near[self._spread_number % len(near)] if near else None

    def nearer_endpoint(self) -> str | None:
        """Return the endpoint for weak requests if it is much nearer than the one that receives the weak appends."""
        if self._router is None or (nearest := self._router.nearest) is None:
            return None
        appends_to = self.append_node.endpoint
        return None if appends_to is None or nearest.is_near(appends_to) else nearest.endpoint_for(None, is_weak=True)

    def endpoints_in_order(
        self, route: Destination | None, is_weak: bool = False, first: str | None = None
    ) -> Iterator[str]:
        """Yield every endpoint once, in the order in which to try them. `first` overrides routing."""
        yield (first := first or self.first_endpoint(route, is_weak))
        others = [endpoint for endpoint in self._endpoints_from(self._preferred) if endpoint != first]
        if self._router is not None and (nearest := self._router.nearest) is not None:
            others.sort(key=nearest.rank)
        yield from others

    def endpoints_of(self, url: str) -> list[str]:
        """Return the endpoints of the nodes behind one URL, starting with the one that last worked."""
        endpoints = self.addresses.node_endpoints(url)
        return sorted(endpoints, key=self.liveness.last_response_s, reverse=True)

    async def finish_measuring(self, deadline_s: float) -> None:
        """Wait briefly for the round-trip times that this blocking call is measuring (see routing/round_trips.py)."""
        if self._router is not None and self._router.round_trips.blocking_samples:
            await self._router.round_trips.wait_for_samples(deadline_s)

    def _endpoints_from(self, first: str) -> tuple[str, ...]:
        """Return all endpoints in use, rotated to start at `first` if that is still one of them."""
        endpoints = self.node_endpoints
        start = endpoints.index(first) if first in endpoints else 0
        return endpoints[start:] + endpoints[:start]

    def note_response(self, response: NodeResponse, took_s: float = 0.0) -> None:
        """Update a node's state from its response: its liveness, its routing entry, and whether to leave it."""
        self.liveness.note_response(response.endpoint, took_s)
        self.was_reached = self.was_reached or response.status != MISDIRECTED
        if self._router is not None:
            self._router.note_response(response.endpoint, response.headers)
        if response.status in _PREFER_ANOTHER_NODE:
            self.note_unavailable(response.endpoint)
        if SICK in response.headers:
            self.deprioritize(response.endpoint)
        if self.stopping or "KV-Stopping" in response.headers:
            self._note_stopping(response)

    def deprioritize(self, endpoint: str) -> None:
        """If new requests currently try this endpoint first, make them try the next endpoint first instead."""
        self._prefer_another(endpoint)
        self.addresses.note_failure(endpoint)
        self.append_node.note_failure(endpoint)
        if self._router is not None:
            self._router.note_failure(endpoint)

    def note_unavailable(self, endpoint: str) -> None:
        """Deprioritize a node that is slow or has failed a request, except for weak requests that would go far away."""
        self._prefer_another(endpoint)
        if self._router is not None:
            self._router.note_unavailable(endpoint, is_alive=self.liveness.responded_recently(endpoint))

    def note_weak_failure(self, endpoint: str) -> None:
        self.append_node.note_failure(endpoint)
        if self._router is not None:
            self._router.note_weak_failure(endpoint)

    def _prefer_another(self, endpoint: str) -> None:
        self._failed_s = self.now_s()
        if self._preferred == endpoint:
            self._preferred = next((other for other in self._endpoints_from(endpoint) if other != endpoint), endpoint)
        if self.follower is not None:
            self.follower.note_failure(endpoint)

    @property
    def may_be_one_node(self) -> bool:
        """True if the endpoints are the IPv4 and the IPv6 address of one name, which often lead to the same node."""
        families = {address_of(endpoint).startswith("[") for endpoint in self.node_endpoints}
        return len(self.endpoints) == 1 and len(families) == len(self.node_endpoints)

    def may_be_draining(self, endpoint: str) -> bool:
        """Return True if the node may have closed its port for a shutdown, and still be finishing its requests.

        If the node's process had ended instead, its machine would have closed the connections of those requests too.
        """
        return endpoint in self.stopping or self._was_refused.get(endpoint, False)

    def _note_stopping(self, response: NodeResponse) -> None:
        if "KV-Stopping" in response.headers:
            self.stopping.add(response.endpoint)
            self.deprioritize(response.endpoint)
        else:
            self.stopping.discard(response.endpoint)

    async def _probe(self, endpoint: str, timeout_s: float, connect_s: float) -> KvstoreError | None:
        """Probe a node. Return None if the node responds or closes the connection in time, and otherwise the error.

        The probe carries no access token, because a node delays its response to an invalid token.
        """
        headers = {} if self.follower is None else {IDENTIFY: "true"}
        response = None
        is_refused = False
        try:
            sent_s = self.now_s()
            response = await self.connections.send(
                endpoint, "GET", LIVE, timeout_s, headers=headers, with_token=False, connect_s=connect_s
            )
            self.ids.note_time(endpoint, response.headers, self.now_s() - sent_s)
            self._note_stopping(response)
        except ReadFailed as error:
            return error if isinstance(error, ReadTimedOut) else None
        except NoNodeReachable as error:
            is_refused = isinstance(error.__cause__, ConnectionRefusedError)
            # A node at its connection limit closes new connections, but is alive. A permanent error, such as a wrong
            # address, is left for the real request to report.
            return None if {"is_there", "is_lasting"} & set(error.fields) else error
        finally:
            self._was_refused[endpoint] = is_refused
            if self.follower is not None:
                self.follower.note_probe(endpoint, None if response is None else response.headers)
        return None

    async def _ping(self, endpoint: str, timeout_s: float) -> bool:
        """Return True if a node that is not shutting down responds to a request without an access token."""
        try:
            response = await self.connections.send(endpoint, "GET", LIVE, timeout_s, with_token=False)
        except KvstoreError:
            return False
        return response.status in _LIVE_STATUSES and "KV-Stopping" not in response.headers

    async def fetch_overview(self, endpoint: str, timeout_s: float) -> bytes | None:
        """Return the body of the node's response to GET /v1/cluster, or None if the request fails."""
        try:
            if self.follower is not None:
                await self.follower.verify(endpoint, timeout_s)
            response = await self.connections.send(endpoint, "GET", CLUSTER, timeout_s)
        except KvstoreError:
            return None
        return response.body if response.status == 200 else None
