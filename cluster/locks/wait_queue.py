"""The queue of clients that wait for one lock. This module does no I/O.

The queue is ordered by ticket, a number that a waiter gets from the first lock manager that sees it. The ticket
survives a failover of the manager, because the client's node reports it to the new one. That node also announces its
waiters regularly. A waiter that has not been announced for some time is dropped, because the client or its node is
gone.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from kvstore.cluster.protocol.messages.locks import WaiterEntry

WAITER_TIMEOUT_S = 6.0
"""A client is dropped from a lock's queue if its node has not confirmed for this long that it is still waiting.

The time equals three of the intervals at which nodes announce their waiting clients.
"""
TICKETS_PER_MS = 1_000
"""The factor that converts a lock waiter's arrival time in Unix milliseconds to its ticket, which orders the queue.

The factor leaves room to order the waiters that arrive in the same millisecond.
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
        """Insert a waiter into the lock's queue, and return its ticket, the number by which the queue is sorted.

        A waiter that has no ticket yet goes to the end. Adding a waiter that is already queued only restarts its
        timeout.
        """
        waiter_id = waiting.node_id, waiting.number
        if waiter_id in self._announced_s:
            self._announced_s[waiter_id] = now_s
            return next(entry.ticket for entry in self._entries if (entry.node_id, entry.number) == waiter_id)
        last = self._entries[-1].ticket if self._entries else 0
        ticket = waiting.ticket or max(last + 1, now_ms * TICKETS_PER_MS)
        self._announced_s[waiter_id] = now_s
        insort(self._entries, replace(waiting, ticket=ticket), key=lambda entry: entry.sort_key)
        return ticket

    def remove(self, node_id: int, number: int) -> None:
        """Remove a waiter from the queue. Do nothing if the waiter is not queued."""
        if self._announced_s.pop((node_id, number), None) is not None:
            self._entries = [entry for entry in self._entries if (entry.node_id, entry.number) != (node_id, number)]

    def first(self, now_s: float, unresponsive: Collection[int]) -> WaiterEntry | None:
        """Return the first waiter that is not on an unresponsive node, dropping timed-out waiters on the way."""
        while found := next((entry for entry in self._entries if entry.node_id not in unresponsive), None):
            if now_s - self._announced_s[found.node_id, found.number] <= WAITER_TIMEOUT_S:
                return found
            self.remove(found.node_id, found.number)
        return None
