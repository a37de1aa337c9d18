"""The line: who waits for one lock, in the order of their places. Pure.

A place is given once, by the keeper that the wait came to first, and is kept when the keeper changes: the next one
hears of it from the desks. A waiter that no desk has spoken of for a while is forgotten; it has gone, or its node has.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Collection, Iterator

from kvstore.cluster.protocol.lock_messages import WaiterEntry

WAITER_TIMEOUT_S = 6.0
"""Three times as long as desks take between two announcements."""
TICKETS_PER_MS = 1_000


class LockWaitQueue:
    """Those who wait for one lock."""

    def __init__(self) -> None:
        self._entries: list[WaiterEntry] = []
        self._announced_s: dict[tuple[int, int], float] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[WaiterEntry]:
        return iter(self._entries)

    def add(self, waiting: WaiterEntry, now_s: float, now_ms: int) -> int:
        """Puts somebody in at its place, or at the end if it has none yet; its stamp. Adding twice changes nothing."""
        waiter_id = waiting.node_id, waiting.number
        if waiter_id in self._announced_s:
            self._announced_s[waiter_id] = now_s
            return next(entry.ticket for entry in self._entries if (entry.node_id, entry.number) == waiter_id)
        ticket = waiting.ticket
        if not ticket:
            last = self._entries[-1].ticket if self._entries else 0
            ticket = max(last + 1, now_ms * TICKETS_PER_MS)
        self._announced_s[waiter_id] = now_s
        insort(
            self._entries,
            WaiterEntry(waiting.key, waiting.node_id, waiting.number, ticket, waiting.request),
            key=lambda entry: entry.sort_key,
        )
        return ticket

    def remove(self, node_id: int, number: int) -> None:
        """It waits no longer; nothing happens if it did not."""
        if self._announced_s.pop((node_id, number), None) is not None:
            self._entries = [entry for entry in self._entries if (entry.node_id, entry.number) != (node_id, number)]

    def first(self, now_s: float, unresponsive: Collection[int]) -> WaiterEntry | None:
        """Whose turn it is: the first whose node is not silent. Forgets those who were not heard of for long."""
        while self._entries:
            found = next((entry for entry in self._entries if entry.node_id not in unresponsive), None)
            if found is None or now_s - self._announced_s[found.node_id, found.number] <= WAITER_TIMEOUT_S:
                return found
            self.remove(found.node_id, found.number)
        return None
