"""Chooses the node for each plain HTTP request of a simulated user, with the same routing as the Python client."""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from urllib.parse import parse_qsl, urlsplit

import gevent
import msgspec

from kvstore.api.paths import CLUSTER
from kvstore.backends.cluster.routing.route import route_of
from kvstore.backends.cluster.routing.table import RoutingOverview, RoutingTable, decode_overview
from kvstore.backends.cluster.transport.sockets import port_of
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.tools.local.readiness import http_get

REFRESH_INTERVAL_S = 2.0
"""How often to refresh the routing table. Tests kill nodes often, and one refresh serves all users of a process."""
REFRESH_TIMEOUT_S = 1.0
AVOID_S = 2.0
"""How long a node is avoided after a request to it has failed."""


class NodeSelector:
    """Chooses nodes for all users of one Locust process, from a shared routing table and a record of failures."""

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
        """Create a selector. The routing table is fetched with the first request.

        Args:
            addresses: The URLs of the nodes.
            credentials: The credentials for fetching the cluster overview.
            is_routing: Whether to route requests by key. If False, each user sends to its default node.
            fetch_overview: Takes a node URL and returns the body of its GET /v1/cluster, or None on failure.
            now_s: The monotonic clock.
            rotation: Any number. Selectors with different numbers prefer different replicas of a key.
        """
        self._addresses = addresses
        self._now_s = now_s
        self._rotation = rotation
        self._fetch_overview = fetch_overview or partial(fetch_cluster_overview, credentials)
        self._avoid_until_s: dict[str, float] = defaultdict(float)
        self._table: RoutingTable | None = None
        self._next_refresh_s = 0.0 if is_routing and len(addresses) > 1 else float("inf")
        self._refreshing: gevent.Greenlet | None = None

    def default_node(self, user: int) -> str:
        """Return the node that is assigned to the user with this number."""
        return self._addresses[user % len(self._addresses)]

    def select(self, user: int, method: str, target: str, headers: Mapping[str, str], waits: bool = False) -> str:
        """Return the node to which a user should send a request. `target` is the request's path and query.

        The order of preference is the node from the routing table, the user's default node, and then the other nodes.
        Nodes that failed recently are skipped. If all nodes failed recently, the one whose failure is oldest is used.
        """
        now_s = self._now_s()
        first = user % len(self._addresses)
        nodes = [*self._addresses[first:], *self._addresses[:first]]
        if best := self._routed_node(now_s, user, method, target, headers, waits):
            nodes.insert(0, best)
        return min(nodes, key=lambda node: max(self._avoid_until_s[node], now_s))

    def mark_failed(self, node: str) -> None:
        """Avoid a node for AVOID_S seconds, because it did not respond or asked the user to retry later."""
        self._avoid_until_s[node] = self._now_s() + AVOID_S

    def _routed_node(
        self, now_s: float, user: int, method: str, target: str, headers: Mapping[str, str], waits: bool
    ) -> str | None:
        if now_s >= self._next_refresh_s:
            self._next_refresh_s = now_s + REFRESH_INTERVAL_S
            self._refreshing = gevent.spawn(self._refresh)
        if self._table is None and self._refreshing is not None:  # Wait for the first routing table.
            self._refreshing.join()
        path, _, query = target.partition("?")
        route = route_of(method, path, dict(parse_qsl(query)), headers, waits=waits)
        return None if route is None or self._table is None else self._table.endpoint_for(route, turn=user)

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


def fetch_cluster_overview(credentials: Credentials, node: str) -> bytes | None:
    """Return the body of GET /v1/cluster, or None on failure. The token follows no redirect and no HTTP_PROXY."""
    url = urlsplit(node)
    tls = credentials.context() if url.scheme == "https" else None
    path = url.path + CLUSTER
    status, body = http_get(url.hostname or "", port_of(node), path, REFRESH_TIMEOUT_S, tls, credentials.headers())
    return body if status == 200 else None
