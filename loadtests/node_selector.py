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
from kvstore.backends.cluster.routing.table import Overview, RoutingTable, decode_overview
from kvstore.backends.credentials import NOBODY, Credentials

LOOK_EVERY_S = 2.0
"""One look serves all users of a process, so it may come often: nodes come and go in these tests."""
LOOK_TIMEOUT_S = 1.0
AWAY_S = 2.0
"""A node that failed is asked again after that."""


class Nodes:
    """What the users of one process know of the cluster."""

    def __init__(
        self,
        addresses: Sequence[str],
        credentials: Credentials = NOBODY,
        *,
        is_routing: bool = True,
        ask: Callable[[str], bytes | None] | None = None,
        now_s: Callable[[], float] = time.monotonic,
        turn: int = 0,
    ) -> None:
        """is_routing: whether to look for better nodes than a user's own. ask: (node) -> its GET /v1/cluster, or None.

        turn: see RoutingTable.
        """
        self._addresses = addresses
        self._now_s = now_s
        self._turn = turn
        self._ask = ask or partial(_overview, credentials)
        self._away_until_s: dict[str, float] = defaultdict(float)
        self._table: RoutingTable | None = None
        self._next_look_s = 0.0 if is_routing and len(addresses) > 1 else float("inf")
        self._looking: gevent.Greenlet | None = None

    def own(self, user: int) -> str:
        """The node of the user of that number."""
        return self._addresses[user % len(self._addresses)]

    def best(self, user: int, method: str, target: str, headers: Mapping[str, str], waits: bool = False) -> str:
        """The best for this request, the user's own, or the next, whichever is not away. target: path and query.

        When all are away, the one that has been for longest.
        """
        now_s = self._now_s()
        first = user % len(self._addresses)
        nodes = [*self._addresses[first:], *self._addresses[:first]]
        if best := self._routed(now_s, method, target, headers, waits):
            nodes.insert(0, best)
        return min(nodes, key=lambda node: max(self._away_until_s[node], now_s))

    def failed(self, node: str) -> None:
        """It did not answer."""
        self._away_until_s[node] = self._now_s() + AWAY_S

    def _routed(self, now_s: float, method: str, target: str, headers: Mapping[str, str], waits: bool) -> str | None:
        if now_s >= self._next_look_s:
            self._next_look_s = now_s + LOOK_EVERY_S
            self._looking = gevent.spawn(self._look)
        if self._table is None and self._looking is not None:  # nobody begins before it is known who is who
            self._looking.join()
        path, _, query = target.partition("?")
        route = route_of(method, path, dict(parse_qsl(query)), headers, waits=waits)
        return None if route is None or self._table is None else self._table.endpoint_for(route)

    def _look(self) -> None:
        asking = [gevent.spawn(self._ask, node) for node in self._addresses]
        gevent.joinall(asking)
        told: dict[str, Overview] = {}
        for node, one in zip(self._addresses, asking, strict=True):
            try:
                if one.value is not None:
                    told[node] = decode_overview(one.value)
            except msgspec.MsgspecError:
                continue
        self._table = RoutingTable.of(told, self._turn)


def _overview(credentials: Credentials, node: str) -> bytes | None:
    tls = credentials.context() if node.startswith("https:") else None
    try:
        with urlopen(
            Request(node + CLUSTER, headers=credentials.headers()), timeout=LOOK_TIMEOUT_S, context=tls
        ) as page:
            body: bytes = page.read()
            return body
    except OSError:
        return None
