"""The queue of clients that wait for one lock. This module does no I/O.

The queue is ordered by ticket, a number that a waiter gets from the first lock manager that sees it. The ticket
survives a failover of the manager, because the client's node reports it to the new one. That node also announces its
waiters regularly. A waiter that has not been announced for some time is dropped, because the client or its node is
gone.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator
from heapq import merge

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
    """Keeps the clients that wait for one lock in the order in which they will be served.

    No operation scans the queue, because every waiter causes one at each announcement.
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[int, int], WaiterEntry] = {}
        """The waiters, by node id and waiter number."""
        self._announced_s: dict[tuple[int, int], float] = {}
        self._order_by_node: dict[int, list[tuple[int, int, int]]] = {}
        """The sorted sort keys of each node's waiters, so that an unresponsive node is skipped in one step."""

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[WaiterEntry]:
        return (self._entries[node_id, number] for _, node_id, number in merge(*self._order_by_node.values()))

    def add(self, waiting: WaiterEntry, now_s: float, now_ms: int) -> int:
        """Insert a waiter into the lock's queue, and return its ticket, the number by which the queue is sorted.

        A waiter that has no ticket yet goes to the end. Adding a waiter that is already queued only restarts its
        timeout.
        """
        waiter_id = waiting.node_id, waiting.number
        self._announced_s[waiter_id] = now_s
        if (entry := self._entries.get(waiter_id)) is None:
            last = max((order[-1][0] for order in self._order_by_node.values()), default=0)
            entry = replace(waiting, ticket=waiting.ticket or max(last + 1, now_ms * TICKETS_PER_MS))
            self._entries[waiter_id] = entry
            insort(self._order_by_node.setdefault(entry.node_id, []), entry.sort_key)
        return entry.ticket

    def remove(self, node_id: int, number: int) -> None:
        """Remove a waiter from the queue. Do nothing if the waiter is not queued."""
        if (entry := self._entries.pop((node_id, number), None)) is not None:
            del self._announced_s[node_id, number]
            order = self._order_by_node[node_id]
            del order[bisect_left(order, entry.sort_key)]
            if not order:
                del self._order_by_node[node_id]

    def first(self, now_s: float, unresponsive: Collection[int]) -> WaiterEntry | None:
        """Return the first waiter that is not on an unresponsive node, dropping timed-out waiters on the way."""
        while heads := [order[0] for node_id, order in self._order_by_node.items() if node_id not in unresponsive]:
            _, node_id, number = min(heads)
            if now_s - self._announced_s[node_id, number] <= WAITER_TIMEOUT_S:
                return self._entries[node_id, number]
            self.remove(node_id, number)
        return None
