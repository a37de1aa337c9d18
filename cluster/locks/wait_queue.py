"""The line: who waits for one lock, in the order of their places. Pure.

A place is given once, by the keeper that the wait came to first, and is kept when the keeper changes: the next one
hears of it from the desks. A waiter that no desk has spoken of for a while is forgotten; it has gone, or its node has.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Collection, Iterator

from kvstore.cluster.protocol.lock_messages import WaiterEntry

HEARD_S_MAX = 6.0
"""Three times as long as desks take between two announcements."""
STAMPS_PER_MS = 1_000


class Line:
    """Those who wait for one lock."""

    def __init__(self) -> None:
        self._waiting: list[WaiterEntry] = []
        self._heard_s: dict[tuple[int, int], float] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[WaiterEntry]:
        return iter(self._waiting)

    def add(self, waiting: WaiterEntry, now_s: float, now_ms: int) -> int:
        """Puts somebody in at its place, or at the end if it has none yet; its stamp. Adding twice changes nothing."""
        name = waiting.node_id, waiting.number
        if name in self._heard_s:
            self._heard_s[name] = now_s
            return next(one.ticket for one in self._waiting if (one.node_id, one.number) == name)
        stamp = waiting.ticket
        if not stamp:
            last = self._waiting[-1].ticket if self._waiting else 0
            stamp = max(last + 1, now_ms * STAMPS_PER_MS)
        self._heard_s[name] = now_s
        insort(
            self._waiting,
            WaiterEntry(waiting.key, waiting.node_id, waiting.number, stamp, waiting.request),
            key=lambda one: one.sort_key,
        )
        return stamp

    def remove(self, node_id: int, number: int) -> None:
        """It waits no longer; nothing happens if it did not."""
        if self._heard_s.pop((node_id, number), None) is not None:
            self._waiting = [one for one in self._waiting if (one.node_id, one.number) != (node_id, number)]

    def first(self, now_s: float, silent: Collection[int]) -> WaiterEntry | None:
        """Whose turn it is: the first whose node is not silent. Forgets those who were not heard of for long."""
        while self._waiting:
            found = next((one for one in self._waiting if one.node_id not in silent), None)
            if found is None or now_s - self._heard_s[found.node_id, found.number] <= HEARD_S_MAX:
                return found
            self.remove(found.node_id, found.number)
        return None
