"""x"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from kvstore.backends.cluster.routing.route import Destination, route_of
from kvstore.backends.cluster.routing.table import RoutingOverview, RoutingTable, decode_overview

LEARN_AFTER = 10
"""Requests for which all of that may help. A look is as dear as a few of them, and opens connections to all nodes."""
REFRESH_INTERVAL_S = 30.0
"""While all is well: a node that has become unfit, or fit again, is a hop more until then."""
REFRESH_RETRY_S = 1.0
"""The delay before a routing table that seems stale is refreshed."""
REFRESH_TIMEOUT_S = 1.0
"""A node that does not say who it is within this time is not asked first."""
REFRESH_JITTER = 0.25
"""Looks of many clients shall not keep step."""

FetchOverview = Callable[[str, float], Awaitable[bytes | None]]
"""(endpoint, seconds) -> its GET /v1/cluster; None where that could not be had in time. Raises nothing."""


class Router:
    """Routes the requests of one client. Create it on an event loop.

    first(), answered() and failed() may also be called from another thread. A race can only make routing worse until
    the next look.
    """

    route_of = staticmethod(route_of)

    def __init__(
        self, endpoints: Sequence[str], fetch_overview: FetchOverview, source: random.Random | None = None
    ) -> None:
        self._endpoints = endpoints
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._load_balancers: set[str] = set()
        """Behind which there are several nodes."""
        self._fetch_overview = fetch_overview
        self._random = source or random.Random()
        self._replica_offset = self._random.randrange(1 << 16)
        self._table: RoutingTable | None = None
        self._routed_requests = 0
        self._next_refresh_s = float("inf")
        self._pause_s = REFRESH_RETRY_S
        self._is_stale = False
        self._refresh_task: asyncio.Task[None] | None = None

    @staticmethod
    def route_to_primary(key: bytes) -> Destination:
        """Return the route to this key's primary."""
        return Destination(key, to_primary=True)

    async def close(self) -> None:
        """Learns nothing more."""
        self._next_refresh_s = float("inf")
        self._is_closed = True
        if self._refresh_task is not None:
            self._refresh_task.cancel()
            await asyncio.wait([self._refresh_task])

    def first_endpoint(self, route: Destination) -> str | None:
        """Whom to ask first; None where that makes no difference, or nothing is known."""
        table = self._table
        if table is not None and table.all_are_replicas and not route.to_primary and not self._is_stale:
            return None
        now_s = self._loop.time()
        if self._routed_requests < LEARN_AFTER:
            self._routed_requests += 1
            if self._routed_requests >= LEARN_AFTER:
                self._next_refresh_s = now_s
        if now_s >= self._next_refresh_s and self._refresh_task is None:
            with suppress(RuntimeError):  # Another thread has closed the client and its loop.
                self._loop.call_soon_threadsafe(self._start_refresh)
        return None if table is None else table.endpoint_for(route)

    # -- what becomes of requests ----------------------------------------------------------------------------------

    def note_response(self, endpoint: str, headers: Mapping[str, str]) -> None:
        """It has answered, so."""
        table = self._table
        if headers.get("Connection") == "close":  # it is about to stop
            self.note_failure(endpoint)
        signature = table.signatures.get(endpoint) if table is not None else None
        receipt = headers.get("KV-Receipt")
        if signature is None or receipt is None or signature in receipt + ",":
            return
        node, epoch = signature.rsplit(" ", 1)
        if node in receipt:
            self._mark_stale()
            return
        if epoch in receipt + ",":  # under another epoch, it may have replaced the one that was there
            self._load_balancers.add(endpoint)
        self.note_failure(endpoint)

    def note_failure(self, endpoint: str) -> None:
        """Nothing came of a request there, or it is not who it was taken for: others are asked first until a look."""
        if (table := self._table) is not None and endpoint in table.signatures:
            self._table = table.without(endpoint)
            self._mark_stale()

    def _mark_stale(self) -> None:
        if not self._is_stale:
            self._pause_s = REFRESH_RETRY_S
            self._is_stale = True
            self._next_refresh_s = min(self._next_refresh_s, self._jittered_deadline_s(REFRESH_RETRY_S))

    # -- looking ---------------------------------------------------------------------------------------------------

    def _start_refresh(self) -> None:
        if self._is_closed or self._refresh_task is not None or self._loop.time() < self._next_refresh_s:
            return
        self._is_stale = False
        self._next_refresh_s = float("inf")
        self._refresh_task = asyncio.create_task(self._refresh())  # noqa: TID251 - held here until it ends

    async def _refresh(self) -> None:
        try:
            overviews = await asyncio.gather(*(self._load_overview(endpoint) for endpoint in self._endpoints))
            self._update_table(
                {endpoint: overview for endpoint, overview in zip(self._endpoints, overviews, strict=True) if overview}
            )
        finally:
            self._refresh_task = None

    async def _load_overview(self, endpoint: str) -> RoutingOverview | None:
        body = None if endpoint in self._load_balancers else await self._fetch_overview(endpoint, REFRESH_TIMEOUT_S)
        if body is None:
            return None
        try:
            return decode_overview(body)
        except msgspec.MsgspecError:  # no node, or one of another age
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
        return self._loop.time() + seconds * self._random.uniform(1 - REFRESH_JITTER, 1 + REFRESH_JITTER)
