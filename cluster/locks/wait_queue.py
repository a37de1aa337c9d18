"""The queue of clients that wait for one lock, ordered by queue ticket. This module does no I/O.

A waiter gets its ticket once, from the first lock manager that sees it. The ticket survives a change of manager,
because the lock proxies report it to the new one. A waiter that its proxy has not announced for some time is dropped,
because the client or its node is gone.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Collection, Iterator

from kvstore.cluster.protocol.lock_messages import WaiterEntry

WAITER_TIMEOUT_S = 6.0
"""A waiter is dropped if its lock proxy has not announced it for this long, which is three announcement intervals."""
TICKETS_PER_MS = 1_000
"""A queue ticket is the waiter's arrival time in Unix milliseconds multiplied by this factor, which leaves room to
order the waiters that arrive in the same millisecond.
"""


class LockWaitQueue:
    """Keeps the clients that wait for one lock in the order in which they will be served."""

    def __init__(self) -> None:
        self._entries: list[WaiterEntry] = []
        self._announced_s: dict[tuple[int, int], float] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[WaiterEntry]:
        return iter(self._entries)

    def add(self, waiting: WaiterEntry, now_s: float, now_ms: int) -> int:
        """Insert a waiter at the position of its ticket, or at the end if it has no ticket yet. Return the ticket.

        Adding a waiter that is already queued only records that it was announced again.
        """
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
        """Remove a waiter from the queue. Do nothing if the waiter is not queued."""
        if self._announced_s.pop((node_id, number), None) is not None:
            self._entries = [entry for entry in self._entries if (entry.node_id, entry.number) != (node_id, number)]

    def first(self, now_s: float, unresponsive: Collection[int]) -> WaiterEntry | None:
        """Return the first waiter that is not on an unresponsive node, dropping timed-out waiters on the way."""
        while self._entries:
            found = next((entry for entry in self._entries if entry.node_id not in unresponsive), None)
            if found is None or now_s - self._announced_s[found.node_id, found.number] <= WAITER_TIMEOUT_S:
                return found
            self.remove(found.node_id, found.number)
        return None
