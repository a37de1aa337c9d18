"""Produces expiry events by reading each watched value at the moment when it expires.

The strong read replaces the expired value with a tombstone, which enters the change logs like any other record. Only
the expiries of the next minute are kept in memory. They come from new log entries, and from periodic searches of the
replicas' disks.
"""

import asyncio
import heapq
from collections.abc import Iterable, Sequence

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.protocol.messages.replication import PeerReply, Unhealthy
from kvstore.cluster.protocol.messages.watches import ExpiringKeys, ListExpiringKeys
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.watching.events import WatchUnavailable, intersects_all_quorums
from kvstore.cluster.watching.peer_requests import READS_AT_ONCE, RETRY_DELAY_S, WatchRequester
from kvstore.cluster.watching.subscriber_index import SubscriberIndex, covering_prefixes
from kvstore.storage.engine import StorageError

LOOKAHEAD_S = 60
"""Watches track only the values that expire within this many seconds, to limit memory use."""
NEVER_MS = 1 << 60
PAGE_KEYS = 2_000
"""The maximum number of keys in one reply to ListExpiringKeys."""
PAGE_TIMEOUT_S = 20.0
"""The timeout for one ListExpiringKeys request."""


async def find_expiring(services: NodeServices, request: ListExpiringKeys) -> PeerReply:
    """Return one page of the keys on this replica whose values expire in the requested period."""
    if (reason := services.health.read_rejection()) is not None:
        return Unhealthy(reason)
    try:
        found = await services.engine.expiring(
            request.prefix, request.after, request.from_ms, request.until_ms, PAGE_KEYS
        )
    except StorageError as error:
        return Unhealthy(str(error))
    return ExpiringKeys(found, len(found) < PAGE_KEYS)


class ExpiryScheduler:
    """Reads each watched key when its value expires. It runs until the tasks in `tasks` are cancelled."""

    def __init__(self, requester: WatchRequester, tasks: Tasks, subscribers: SubscriberIndex) -> None:
        self._requester = requester
        self._tasks = tasks
        self._subscribers = subscribers
        self._due: dict[bytes, int] = {}
        self._heap: list[tuple[int, bytes]] = []
        self._reading: list[int] = []
        """The expiry times of the values that are currently being read."""
        self._pending_prefixes: set[bytes] = set()
        """The prefixes that the next search for expiring values must cover."""
        self._pending_from_ms = NEVER_MS
        """The earliest expiry time that the next search must cover."""
        self._searching_from_ms = NEVER_MS
        """The earliest expiry time that the running search covers."""
        self._searching: asyncio.Task[None] | None = None
        self.failing_since_s: float | None = None

    @property
    def done_ms(self) -> int:
        """Return the Unix time up to which all watched values that have expired have been replaced by tombstones."""
        next_due = [due_ms for due_ms, _ in self._heap[:1]]
        return min(self._requester.now_ms(), self._pending_from_ms, self._searching_from_ms, *next_due, *self._reading)

    def schedule(self, key: bytes, due_ms: int) -> None:
        """Schedule a read of `key` for the Unix time `due_ms`, at which its value may expire. Zero means no expiry.

        Only the earliest time for a key is kept, because the read reveals any later expiry.
        """
        if due_ms and due_ms < self._due.get(key, self._requester.now_ms() + 1000 * LOOKAHEAD_S):
            self._due[key] = due_ms
            heapq.heappush(self._heap, (due_ms, key))

    def read_due(self) -> None:
        """Start reading the watched keys whose TTL has run out, which produces their expiry events.

        Call this frequently.
        """
        while self._heap and self._heap[0][0] <= self._requester.now_ms() and len(self._reading) < READS_AT_ONCE:
            due_ms, key = heapq.heappop(self._heap)
            if self._due.get(key) == due_ms:
                del self._due[key]
                self._reading.append(due_ms)
                self._tasks.spawn(self._read(key, due_ms), "expire a watched value")

    async def _read(self, key: bytes, due_ms: int) -> None:
        try:
            if self._subscribers.is_watched(key) and (record := await self._requester.read(key)) is not None:
                self.schedule(key, record.expires_at_ms)
        except WatchUnavailable as error:
            for subscriber in self._subscribers.subscribers_of(key):
                subscriber.end(str(error))
        self._reading.remove(due_ms)
        self.read_due()

    def search(self, prefixes: Iterable[bytes], from_ms: int) -> None:
        """Ask the replicas in the background which values under `prefixes` expire from the Unix time `from_ms` on."""
        self._pending_prefixes.update(prefixes)
        self._pending_from_ms = min(from_ms, self._pending_from_ms) if self._pending_prefixes else NEVER_MS
        self._searching = self._tasks.keep_running(self._searching, self._search, "search for expiring values")

    async def _search(self) -> None:
        while self._pending_prefixes:
            prefixes = covering_prefixes(self._pending_prefixes)
            self._searching_from_ms = self._pending_from_ms
            self._pending_prefixes = set()
            self._pending_from_ms = NEVER_MS
            while not await self._search_members(prefixes):
                self.failing_since_s = self.failing_since_s or self._requester.now_s()
                await asyncio.sleep(RETRY_DELAY_S)
            self._searching_from_ms = NEVER_MS
            self.failing_since_s = None
            await asyncio.sleep(RETRY_DELAY_S)  # Watches that start close together share one search.

    async def _search_members(self, prefixes: Sequence[bytes]) -> bool:
        """Search all reachable members for expiring values. Return True once enough of them have replied in full."""
        topology = self._requester.services.topology()
        replied = set()
        node_ids = self._requester.reachable(topology.by_node_id)
        searches = (self._search_member(node_id, prefixes, self._searching_from_ms) for node_id in node_ids)
        for search in asyncio.as_completed([self._tasks.spawn(work, "search a member") for work in searches]):
            if (node_id := await search) is not None:
                replied.add(node_id)
            if intersects_all_quorums(topology, replied):
                return True
        return False

    async def _search_member(self, node_id: int, prefixes: Sequence[bytes], from_ms: int) -> int | None:
        """Schedule the expiring values that one member reports. Return its node id, or None if a request failed."""
        until_ms = self._requester.now_ms() + 1000 * LOOKAHEAD_S
        for prefix in prefixes:
            after: bytes | None = AFTER_INTERNAL_KEYS
            while after is not None:
                request = ListExpiringKeys(prefix, after, from_ms, until_ms)
                page = await self._requester.services.send(node_id, request, PAGE_TIMEOUT_S)
                if not isinstance(page, ExpiringKeys):
                    return None
                for key, due_ms in page.expiries:
                    self.schedule(key, due_ms)
                after = None if page.complete else page.expiries[-1][0]
        return node_id
