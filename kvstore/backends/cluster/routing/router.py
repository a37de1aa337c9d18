"""Keeps a client's routing table up to date in the background, and chooses the first endpoint for each request.

- The table is first loaded when the client has sent enough requests for routing to pay off. A command that sends one
  request therefore makes no extra requests. To load the table, the router requests GET /v1/cluster from each endpoint.
- The table is refreshed periodically. It is refreshed sooner if an endpoint fails, stops responding, is unavailable or
  shutting down, or responds with an unexpected node name or epoch (topology version).
- An endpoint that fails is removed from the table until the next refresh. An endpoint that responds as several nodes,
  as a load balancer does, is removed permanently.
- A table with an old epoch stays in use until the next refresh. A membership change raises the epoch five times, and
  most of those steps do not change any key's primary.

Routing decides only which endpoint is tried first. It changes neither the request nor the order of the other endpoints.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context

import msgspec

from kvstore.backends.cluster.routing.route import Destination, route_of
from kvstore.backends.cluster.routing.table import RoutingOverview, RoutingTable, decode_overview
from kvstore.backends.scheduling import waits

LEARN_AFTER = 10
"""The routing table is first loaded after this many routable requests.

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

FetchOverview = Callable[[str, float], Awaitable[bytes | None]]
"""A function that takes an endpoint and a timeout, and returns the body of GET /v1/cluster, or None on any failure."""


class Router:
    """Routes the requests of one client.

    Any thread may use a router. A race between threads can only cause a worse choice of endpoint until the next
    refresh. Without an event loop, a refresh makes progress whenever one of the client's blocking calls waits.
    """

    route_of = staticmethod(route_of)

    def __init__(
        self, endpoints: Sequence[str], fetch_overview: FetchOverview, source: random.Random | None = None
    ) -> None:
        self._endpoints = endpoints
        self._loop: asyncio.AbstractEventLoop | None = None
        self._now_s: Callable[[], float] = time.monotonic
        self._is_closed = False
        self._load_balancers: set[str] = set()
        """The endpoints that appear to be load balancers, because several different nodes have responded through them.
        """
        self._fetch_overview = fetch_overview
        self._random = source or random.Random()
        self._replica_offset = self._random.randrange(1 << 16)
        self._table: RoutingTable | None = None
        self._routed_requests = 0
        self._next_refresh_s = float("inf")
        self._pause_s = REFRESH_RETRY_S
        self._is_stale = False
        self._refresh_task: waits.Task[None] | None = None
        """The latest refresh that was started on the event loop."""

    @staticmethod
    def route_to_primary(key: bytes) -> Destination:
        """Return the destination for a request that should go to this key's primary."""
        return Destination(key, to_primary=True)

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Refresh the routing table on this event loop from now on."""
        self._loop = loop
        self._now_s = loop.time
        self._refresh_task = None
        self._is_closed = False

    async def close(self) -> None:
        """Stop refreshing the routing table, and cancel a refresh that is in progress."""
        self._next_refresh_s = float("inf")
        self._is_closed = True
        if self._refresh_task is not None:
            await waits.stop([self._refresh_task])

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Route to these endpoints from now on. New endpoints are chosen after the next refresh, which follows soon."""
        for removed in set(self._endpoints) - set(endpoints):
            self.note_failure(removed)
        self._endpoints = endpoints
        self._mark_stale()

    def first_endpoint(self, route: Destination) -> str | None:
        """Return the endpoint to try first, or None if the choice makes no difference or there is no routing table yet.

        Also start a refresh of the table if one is due.
        """
        table = self._table
        if table is not None and table.all_are_replicas and not route.to_primary and not self._is_stale:
            return None
        now_s = self._now_s()
        if self._routed_requests < LEARN_AFTER:
            self._routed_requests += 1
            if self._routed_requests >= LEARN_AFTER:
                self._next_refresh_s = now_s
        if now_s >= self._next_refresh_s and not self._is_refreshing_on_loop():
            self._start_refresh()
        return None if table is None else table.endpoint_for(route)

    # -- results of requests ----------------------------------------------------------------------------------------

    def note_response(self, endpoint: str, headers: Mapping[str, str]) -> None:
        """Check a response's headers against the routing table, and schedule an early refresh if they disagree."""
        table = self._table
        if headers.get("Connection") == "close":  # The node is shutting down.
            self.note_failure(endpoint)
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
        """Remove a failed or misidentified endpoint from the routing table until the next refresh."""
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
        endpoints = self._endpoints
        overviews = await waits.gather(map(self._load_overview, endpoints))
        self._update_table(
            {endpoint: overview for endpoint, overview in zip(endpoints, overviews, strict=True) if overview}
        )

    async def _load_overview(self, endpoint: str) -> RoutingOverview | None:
        body = None if endpoint in self._load_balancers else await self._fetch_overview(endpoint, REFRESH_TIMEOUT_S)
        if body is None:
            return None
        try:
            return decode_overview(body)
        except msgspec.MsgspecError:  # The server is not a node, or runs an incompatible release.
            return None

    def _update_table(self, overviews: Mapping[str, RoutingOverview]) -> None:
        self._table = RoutingTable.from_overviews(overviews, self._replica_offset)
        if self._is_stale:
            self._pause_s = REFRESH_RETRY_S
        elif self._table is not None and len(self._table.signatures) == len(self._endpoints):
            self._pause_s = REFRESH_INTERVAL_S
        self._next_refresh_s = self._jittered_deadline_s(self._pause_s)
        self._pause_s = min(2 * self._pause_s, REFRESH_INTERVAL_S)

    def _jittered_deadline_s(self, seconds: float) -> float:
        return self._now_s() + seconds * self._random.uniform(1 - REFRESH_JITTER, 1 + REFRESH_JITTER)
