"""Which node a user asks: the one that its request is best sent to, as the Python client does it, else its own."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from urllib.parse import parse_qsl
from urllib.request import Request, urlopen

import gevent
import msgspec

from kvstore.api.paths import CLUSTER
from kvstore.backends.cluster.routing.route import route_of
from kvstore.backends.cluster.routing.table import RoutingOverview, RoutingTable, decode_overview
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials

REFRESH_INTERVAL_S = 2.0
"""One look serves all users of a process, so it may come often: nodes come and go in these tests."""
REFRESH_TIMEOUT_S = 1.0
AVOID_S = 2.0
"""A node that failed is asked again after that."""


class NodeSelector:
    """What the users of one process know of the cluster."""

    def __init__(
        self,
        addresses: Sequence[str],
        credentials: Credentials = NO_CREDENTIALS,
        *,
        is_routing: bool = True,
        fetch_overview: Callable[[str], bytes | None] | None = None,
        now_s: Callable[[], float] = time.monotonic,
        rotation: int = 0,
    ) -> None:
        """is_routing: whether to look for better nodes than a user's own. ask: (node) -> its GET /v1/cluster, or None.

        turn: see RoutingTable.
        """
        self._addresses = addresses
        self._now_s = now_s
        self._rotation = rotation
        self._fetch_overview = fetch_overview or partial(_fetch_overview, credentials)
        self._avoid_until_s: dict[str, float] = defaultdict(float)
        self._table: RoutingTable | None = None
        self._next_refresh_s = 0.0 if is_routing and len(addresses) > 1 else float("inf")
        self._refreshing: gevent.Greenlet | None = None

    def default_node(self, user: int) -> str:
        """The node of the user of that number."""
        return self._addresses[user % len(self._addresses)]

    def select(self, user: int, method: str, target: str, headers: Mapping[str, str], waits: bool = False) -> str:
        """The best for this request, the user's own, or the next, whichever is not away. target: path and query.

        When all are away, the one that has been for longest.
        """
        now_s = self._now_s()
        first = user % len(self._addresses)
        nodes = [*self._addresses[first:], *self._addresses[:first]]
        if best := self._routed_node(now_s, method, target, headers, waits):
            nodes.insert(0, best)
        return min(nodes, key=lambda node: max(self._avoid_until_s[node], now_s))

    def mark_failed(self, node: str) -> None:
        """It did not answer."""
        self._avoid_until_s[node] = self._now_s() + AVOID_S

    def _routed_node(
        self, now_s: float, method: str, target: str, headers: Mapping[str, str], waits: bool
    ) -> str | None:
        if now_s >= self._next_refresh_s:
            self._next_refresh_s = now_s + REFRESH_INTERVAL_S
            self._refreshing = gevent.spawn(self._refresh)
        if self._table is None and self._refreshing is not None:  # nobody begins before it is known who is who
            self._refreshing.join()
        path, _, query = target.partition("?")
        route = route_of(method, path, dict(parse_qsl(query)), headers, waits=waits)
        return None if route is None or self._table is None else self._table.endpoint_for(route)

    def _refresh(self) -> None:
        fetches = [gevent.spawn(self._fetch_overview, node) for node in self._addresses]
        gevent.joinall(fetches)
        overviews: dict[str, RoutingOverview] = {}
        for node, fetch in zip(self._addresses, fetches, strict=True):
            try:
                if fetch.value is not None:
                    overviews[node] = decode_overview(fetch.value)
            except msgspec.MsgspecError:
                continue
        self._table = RoutingTable.from_overviews(overviews, self._rotation)


def _fetch_overview(credentials: Credentials, node: str) -> bytes | None:
    tls = credentials.context() if node.startswith("https:") else None
    try:
        with urlopen(
            Request(node + CLUSTER, headers=credentials.headers()), timeout=REFRESH_TIMEOUT_S, context=tls
        ) as page:
            body: bytes = page.read()
            return body
    except OSError:
        return None
