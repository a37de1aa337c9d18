"""Keeps a client's routing table up to date in the background, and chooses the first endpoint for each request.

- The table is first loaded when the client has sent enough requests for routing to pay off. A command that sends one
  request therefore makes no extra requests. To load the table, the router requests GET /v1/cluster from each endpoint.
- The table is refreshed periodically. It is refreshed sooner if an endpoint fails, stops responding, is unavailable or
  shutting down, or responds with an unexpected node name or epoch (topology version).
- An endpoint that fails is removed from the table until the next refresh. An endpoint that responds as several nodes,
  as a load balancer does, is removed permanently.
- A table with an old epoch stays in use until the next refresh. A membership change raises the epoch five times, and
  most of those steps do not change any key's primary.
- Each refresh also measures the round-trip times. While some endpoint is far, nearest.py makes the choice.

Routing decides only the order in which endpoints are tried. It never changes the request.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import compress

import msgspec

from kvstore.api.headers.load import BUSY
from kvstore.api.paths import BATCH
from kvstore.backends.cluster.node_request import Request
from kvstore.backends.cluster.routing.nearest import NearestEndpoints
from kvstore.backends.cluster.routing.round_trips import RoundTrips
from kvstore.backends.cluster.routing.route import Destination, route_of
from kvstore.backends.cluster.routing.table import RoutingOverview, RoutingTable, decode_overview, member_overviews
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers, waits

LEARN_AFTER = 10
"""The routing table is first loaded after this many requests.

Loading the table costs as much as a few requests, and opens connections to all nodes.
"""
REFRESH_INTERVAL_S = 30.0
"""The time between refreshes of a complete routing table.

If a node's health changes, some requests take an extra hop for up to this long.
"""
REFRESH_RETRY_S = 1.0
"""The delay before a routing table that seems stale is refreshed.

The delay doubles, up to REFRESH_INTERVAL_S, while any endpoint is unreachable, reports an outdated topology or is not a
cluster member.
"""
REFRESH_TIMEOUT_S = 1.0
"""A node that does not return its cluster overview within this time is left out of the routing table."""
REFRESH_JITTER = 0.25
"""Refresh delays vary randomly by this fraction, so that many clients do not all refresh at the same moment."""
SPREAD_S = 1.0
"""How long writes are spread over the replicas after a primary has reported that it is busy, unless it reports
otherwise. Forwarding adds a round trip, so a single caller must return to the primary as soon as the load has gone.
"""
EXTRA_SAMPLES = 2
"""How many more times a refresh measures an endpoint whose round-trip time is in doubt."""

FetchOverview = Callable[[str, float], Awaitable[bytes | None]]
"""A function that takes an endpoint and a timeout, and returns the body of GET /v1/cluster, or None on any failure."""
Ping = Callable[[str, float], Awaitable[bool]]
"""A function that takes an endpoint and a timeout, and returns True if a running node responds to GET /livez there."""


class Router:
    """Routes the requests of one client.

    Any thread may use a router. A race between threads can only cause a worse choice of endpoint until the next
    refresh. Without an event loop, a refresh makes progress whenever one of the client's blocking calls waits.
    """

    def __init__(
        self, endpoints: Sequence[str], fetch_overview: FetchOverview, ping: Ping, source: random.Random | None = None
    ) -> None:
        self._endpoints = endpoints
        self._loop: asyncio.AbstractEventLoop | None = None
        self._now_s: Callable[[], float] = monotonic
        self._is_closed = False
        self._load_balancers: set[str] = set()
        """The endpoints that appear to be load balancers, because several different nodes have responded through them.
        """
        self._fetch_overview = fetch_overview
        self._ping = ping
        self.round_trips = RoundTrips()
        self.nearest: NearestEndpoints | None = None
        """The endpoints by distance, or None unless some are far."""
        self._weak_endpoint: str | None = None
        """The first node that was alive but unavailable. It keeps the weak requests until a refresh finds others."""
        self._is_complete = False
        """Whether the last refresh put every endpoint into the table. A missing endpoint could be the nearest."""
        self._random = source or random.Random()
        self._replica_offset = self._random.randrange(1 << 16)
        self._table: RoutingTable | None = None
        self._routed_requests = 0
        self._busy_endpoint: str | None = None
        self._spread_until_s = float("-inf")
        self._next_refresh_s = float("inf")
        self._pause_s = REFRESH_RETRY_S
        self._is_stale = False
        self._refresh_task: waits.Task[None] | None = None
        """The latest refresh that was started on the event loop."""

    @staticmethod
    def route_of(request: Request, may_wait: bool) -> Destination | None:
        """Return the destination of a request. Unless `may_wait` is set, a lock request does not join the queue."""
        if request.routing_key is not None:
            return Destination(request.routing_key, to_primary=True, may_spread=request.path == BATCH)
        joins_queue = may_wait and request.wait_s > 0
        return route_of(request.method, request.path, request.query, request.headers, waits=joins_queue)

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Refresh the routing table on this event loop from now on."""
        self._loop = loop
        self._now_s = timers.clock_of(loop)
        self._refresh_task = None
        self._is_closed = False

    async def close(self) -> None:
        """Stop refreshing the routing table, and cancel a refresh that is in progress."""
        self._next_refresh_s = float("inf")
        await self.stop_refresh()

    async def stop_refresh(self) -> None:
        """Cancel a refresh that is in progress, and start no other until open() is called."""
        self._is_closed = True
        if self._refresh_task is not None:
            await waits.stop([self._refresh_task])

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Route to these endpoints from now on. New endpoints are chosen after the next refresh, which follows soon."""
        for removed in set(self._endpoints) - set(endpoints):
            self.note_failure(removed)
        self._endpoints = endpoints
        if (nearest := self.nearest) is not None:
            self._update_nearest(nearest.responding())
        self._mark_stale()

    def first_endpoint(self, route: Destination | None, is_weak: bool = False, turn: int | None = None) -> str | None:
        """Return the endpoint to try first, or None if the choice makes no difference or there is no routing table yet.

        `is_weak` is True for a weak or an eventual request. If the client has other calls in progress, `turn` selects
        the replica for a write that may spread. Also start a refresh of the table if one is due.
        """
        table = self._table
        nearest = self.nearest
        if (
            table is not None
            and (route is None or (table.all_are_replicas and not route.to_primary))
            and nearest is None
            and self._is_complete
            and not self._is_stale
        ):
            return None
        now_s = self._now_s()
        if self._routed_requests < LEARN_AFTER:
            self._routed_requests += 1
            if self._routed_requests >= LEARN_AFTER:
                self._next_refresh_s = now_s
        if now_s >= self._next_refresh_s and not self._is_refreshing_on_loop():
            self._start_refresh()
        if nearest is not None:
            return nearest.endpoint_for(route, is_weak)
        if is_weak and self._weak_endpoint is not None:
            return self._weak_endpoint
        if table is None or route is None:
            return None
        if turn is None and self._busy_endpoint is not None and now_s < self._spread_until_s:
            turn = self._random.getrandbits(16)
        return table.endpoint_for(route, turn)

    # -- results of requests ----------------------------------------------------------------------------------------

    def note_response(self, endpoint: str, headers: Mapping[str, str]) -> None:
        """Check a response's headers against the routing table, and schedule an early refresh if they disagree."""
        table = self._table
        if headers.get("Connection") == "close":  # The node is shutting down, or is not a member.
            self.note_failure(endpoint)
        if BUSY in headers:
            self._busy_endpoint = endpoint
            self._spread_until_s = self._now_s() + SPREAD_S
        elif endpoint == self._busy_endpoint:
            self._busy_endpoint = None
        signature = table.signatures.get(endpoint) if table is not None else None
        receipt = headers.get("KV-Receipt")
        if signature is None or receipt is None or signature in receipt + ",":
            return
        node, epoch = signature.rsplit(" ", 1)
        if node in receipt:
            self._mark_stale()
            return
        # Another node responded. In the same epoch that means a load balancer; in a new epoch it may be a replacement.
        if epoch in receipt + ",":
            self._load_balancers.add(endpoint)
        self.note_failure(endpoint)

    def note_failure(self, endpoint: str) -> None:
        """Make all requests avoid a silent, stopping or misidentified endpoint until the next refresh."""
        self.note_weak_failure(endpoint)
        if (nearest := self.nearest) is not None and endpoint not in nearest.silent:
            nearest.silent.add(endpoint)
            self._mark_stale()
        self._remove_from_table(endpoint)

    def note_weak_failure(self, endpoint: str) -> None:
        """Stop keeping weak requests at an unavailable endpoint, because it does not serve them either."""
        if endpoint == self._weak_endpoint:
            self._weak_endpoint = None
        if self.nearest is not None:
            self.nearest.failed_weak.add(endpoint)

    def note_unavailable(self, endpoint: str, *, is_alive: bool) -> None:
        """Avoid a slow or unavailable endpoint until the next refresh, but keep weak requests away from far endpoints.

        `is_alive` is True if the node has just responded to some request.
        """
        if is_alive and self._weak_endpoint is None:
            self._weak_endpoint = endpoint
        if (nearest := self.nearest) is not None and endpoint not in nearest.unavailable:
            nearest.unavailable.add(endpoint)
            self._mark_stale()
        self._remove_from_table(endpoint)

    def _remove_from_table(self, endpoint: str) -> None:
        if (table := self._table) is not None and endpoint in table.signatures:
            self._table = table.without(endpoint)
            self._mark_stale()

    def _mark_stale(self) -> None:
        if not self._is_stale:
            self._pause_s = REFRESH_RETRY_S
            self._is_stale = True
            self._next_refresh_s = min(self._next_refresh_s, self._jittered_deadline_s(REFRESH_RETRY_S))

    # -- refreshing ------------------------------------------------------------------------------------------------

    def _start_refresh(self) -> None:
        self._is_stale = False
        self._next_refresh_s = self._now_s() + REFRESH_INTERVAL_S  # This applies if the refresh is interrupted.
        if self._loop is None:
            waits.start(self._refresh(), outlives_call=True)
        else:
            with suppress(RuntimeError):  # Another thread has closed the client and its loop.
                self._loop.call_soon_threadsafe(self._start_refresh_on_loop, context=Context())

    def _start_refresh_on_loop(self) -> None:
        if not self._is_closed and not self._is_refreshing_on_loop():
            self._refresh_task = waits.start(self._refresh())

    def _is_refreshing_on_loop(self) -> bool:
        return self._refresh_task is not None and not self._refresh_task.done()

    async def _refresh(self) -> None:
        endpoints = [endpoint for endpoint in self._endpoints if endpoint not in self._load_balancers]
        round_trips = self.round_trips
        round_trips.begin_refresh(endpoints)
        far_before = round_trips.far()
        bodies = await waits.gather(self._sample(self._fetch_overview, endpoint) for endpoint in endpoints)
        received = {endpoint: body for endpoint, body in zip(endpoints, bodies, strict=True) if body is not None}
        overviews = member_overviews(_decode_overviews(received))
        for endpoint in received.keys() - overviews.keys():
            round_trips.forget(endpoint)
        self._table = RoutingTable.from_overviews(overviews, self._replica_offset)
        # A node that is cut off may be unable to check the access token for an overview, but a ping needs no token.
        known = round_trips.times_s() if self.nearest is not None else ()
        silent = set(endpoints) - received.keys() - far_before
        to_ping = silent.intersection(known) if overviews else silent
        responding = set(overviews)
        for _ in range(EXTRA_SAMPLES):
            pinged = list(to_ping | round_trips.doubtful())
            responding.update(compress(pinged, await waits.gather(self._sample(self._ping, each) for each in pinged)))
            to_ping = set()
        self._update_nearest(responding)
        if self._table is not None:
            self._weak_endpoint = None
        self._schedule_refresh(is_confirmed=round_trips.far() <= far_before)

    async def _sample[T](self, request: Callable[[str, float], Awaitable[T]], endpoint: str) -> T:
        return await self.round_trips.sample(endpoint, partial(request, endpoint, REFRESH_TIMEOUT_S))

    def _update_nearest(self, responding: Collection[str]) -> None:
        """Route by distance if an endpoint is far, or if at most half have ever responded, as at a cut-off site."""
        endpoints = set(self._endpoints) - self._load_balancers
        times_s = {endpoint: time_s for endpoint, time_s in self.round_trips.times_s().items() if endpoint in endpoints}
        if self.round_trips.far() & endpoints or 0 < 2 * len(times_s) <= len(self._endpoints) == len(endpoints):
            incumbent = self._endpoints[0] if (previous := self.nearest) is None else previous.order[0]
            self.nearest = NearestEndpoints(times_s, responding, self._table, incumbent)
        else:
            self.nearest = None

    def _schedule_refresh(self, *, is_confirmed: bool) -> None:
        """Set the time of the next refresh. It follows soon if an endpoint has looked far for the first time."""
        self._is_complete = self._table is not None and len(self._table.signatures) == len(self._endpoints)
        if self._is_stale or not is_confirmed:
            self._pause_s = REFRESH_RETRY_S
        elif self._is_complete:
            self._pause_s = REFRESH_INTERVAL_S
        self._next_refresh_s = self._jittered_deadline_s(self._pause_s)
        self._pause_s = min(2 * self._pause_s, REFRESH_INTERVAL_S)

    def _jittered_deadline_s(self, seconds: float) -> float:
        return self._now_s() + seconds * self._random.uniform(1 - REFRESH_JITTER, 1 + REFRESH_JITTER)


def _decode_overviews(bodies: Mapping[str, bytes]) -> dict[str, RoutingOverview]:
    overviews = {}
    for endpoint, body in bodies.items():
        with suppress(msgspec.MsgspecError):  # The server is not a node, or runs an incompatible release.
            overviews[endpoint] = decode_overview(body)
    return overviews
