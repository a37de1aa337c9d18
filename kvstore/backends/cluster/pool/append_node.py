"""Keeps a client's weak appends at one node, because only the appends in one outbox are delivered in order.

The first append chooses the node. Appends leave it when it fails, and when a much nearer node is available and all the
earlier appends have been delivered. Other weak requests follow the appends, so that reads include them.
"""

import math
from collections.abc import Awaitable, Callable

import orjson

from kvstore.scheduling import waits

MOVE_S_MAX = 1.0
"""The longest time that an append waits for the earlier ones, in order to move to a nearer node."""
MOVE_SHARE = 0.25
"""The fraction of a short timeout that it waits instead."""
MOVE_POLL_S = 0.05
"""The pause between two looks at the outbox, which a node delivers about every 0.15 s."""
MOVE_RETRY_S = 30.0
"""After a move has failed, appends do not wait again for this long."""


class AppendNode:
    """The endpoint that receives a client's weak appends. Any thread may use it."""

    def __init__(self, fetch_overview: Callable[[str, float], Awaitable[bytes | None]]) -> None:
        self._fetch_overview = fetch_overview
        self.endpoint: str | None = None
        self.has_failed = False
        """True if the node has failed a request since the last append. Only appends still try it first."""
        self._running: set[object] = set()
        self._last_ended_s = -math.inf
        self._next_move_s = -math.inf

    def begin(self, append: object, routed: str) -> str:
        """Return the endpoint that an append must try first. Call end() afterwards."""
        self._running.add(append)
        endpoint = self.endpoint = self.endpoint or routed
        return endpoint

    def end(self, append: object, first: str, acknowledged_by: str | None) -> None:
        """Record the end of an append that tried `first`, and keep the endpoint that acknowledged it."""
        self._last_ended_s = waits.now_s()
        self._running.discard(append)
        if acknowledged_by is not None and first == self.endpoint:
            self.endpoint, self.has_failed = acknowledged_by, False

    def note_failure(self, endpoint: str) -> None:
        self.has_failed |= endpoint == self.endpoint

    async def move_to(self, nearer: str, timeout_s: float) -> None:
        """Choose another endpoint if the current one delivers the client's appends in time."""
        if (endpoint := self.endpoint) is None or waits.now_s() < self._next_move_s:
            return
        deadline_s = waits.now_s() + min(MOVE_S_MAX, timeout_s * MOVE_SHARE)
        while self.endpoint == endpoint and (asked_s := waits.now_s()) < deadline_s:
            if (oldest_s := _oldest_change_s(await self._fetch_overview(endpoint, deadline_s - asked_s))) is None:
                break
            if self.endpoint == endpoint and not self._running and self._last_ended_s + oldest_s <= asked_s:
                self.endpoint, self.has_failed = nearer, False
            else:
                await waits.sleep(MOVE_POLL_S)
        if self.endpoint == endpoint:
            self._next_move_s = waits.now_s() + MOVE_RETRY_S


def _oldest_change_s(overview: bytes | None) -> float | None:
    """Return the age of a node's oldest waiting change, from its response to GET /v1/cluster, or None if unknown."""
    try:
        convergence = orjson.loads(overview or b"")["convergence"]
        return float(convergence.get("outbox_oldest_s", convergence.get("undelivered_oldest_s")))
    except ValueError, LookupError, TypeError, AttributeError:
        return None
