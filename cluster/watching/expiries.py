"""Expiries: reads each watched value when its time is over. That leaves a tombstone, which is noted like any record.

Only the next minute is in memory: from notes as they come, and from what the replicas find on their disks.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterable, Sequence

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages import PeerReply, Unhealthy
from kvstore.cluster.protocol.watch_messages import ExpiringKeys, ListExpiringKeys
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.watching.events import Blind, are_witnesses
from kvstore.cluster.watching.peer_requests import READS_AT_ONCE, RETRY_S, Asking
from kvstore.cluster.watching.subscriber_index import Audience, few
from kvstore.storage.engine import StorageError

AHEAD_S = 60
NEVER_MS = 1 << 60
PAGE_KEYS = 2_000
PAGE_S = 20.0


async def find_expiring(parts: NodeServices, asked: ListExpiringKeys) -> PeerReply:
    """A replica's answer."""
    if (reason := parts.health.read_rejection()) is not None:
        return Unhealthy(reason)
    try:
        found = await parts.engine.expiring(asked.prefix, asked.after, asked.from_ms, asked.until_ms, PAGE_KEYS)
    except StorageError as error:
        return Unhealthy(str(error))
    return ExpiringKeys(found, len(found) < PAGE_KEYS)


class Expiries:
    """Lasts as long as its tasks."""

    def __init__(self, asking: Asking, tasks: Tasks, audience: Audience) -> None:
        self._asking = asking
        self._tasks = tasks
        self._audience = audience
        self._due: dict[bytes, int] = {}
        self._heap: list[tuple[int, bytes]] = []
        self._reading: list[int] = []
        """When those were due that are being read."""
        self._wanted: set[bytes] = set()
        self._wanted_ms = self._searched_ms = NEVER_MS
        """From which moment on these prefixes are to be searched, and others are being."""
        self._searching: asyncio.Task[None] | None = None
        self.failing_since_s: float | None = None

    @property
    def done_ms(self) -> int:
        """See Cursor.expired_ms."""
        waiting = [due_ms for due_ms, _ in self._heap[:1]]
        return min(self._asking.now_ms(), self._wanted_ms, self._searched_ms, *waiting, *self._reading)

    def expect(self, key: bytes, due_ms: int) -> None:
        """Its value may expire then; 0 is never. The earliest counts: the read tells of a later one."""
        if due_ms and due_ms < self._due.get(key, self._asking.now_ms() + 1000 * AHEAD_S):
            self._due[key] = due_ms
            heapq.heappush(self._heap, (due_ms, key))

    def read_due(self) -> None:
        """To be called often."""
        while self._heap and self._heap[0][0] <= self._asking.now_ms() and len(self._reading) < READS_AT_ONCE:
            due_ms, key = heapq.heappop(self._heap)
            if self._due.get(key) == due_ms:
                del self._due[key]
                self._reading.append(due_ms)
                self._tasks.spawn(self._read(key, due_ms), "end a value")

    async def _read(self, key: bytes, due_ms: int) -> None:
        try:
            if self._audience.wants(key) and (record := await self._asking.read(key)) is not None:
                self.expect(key, record.expires_at_ms)
        except Blind as blind:
            for watcher in self._audience.of(key):
                watcher.end(str(blind))
        self._reading.remove(due_ms)
        self.read_due()

    def search(self, prefixes: Iterable[bytes], from_ms: int) -> None:
        """Has the replicas asked what expires there, from then on."""
        self._wanted.update(prefixes)
        self._wanted_ms = min(from_ms, self._wanted_ms) if self._wanted else NEVER_MS
        self._searching = self._tasks.keep_running(self._searching, self._search, "find what expires")

    async def _search(self) -> None:
        while self._wanted:
            prefixes = few(self._wanted)
            self._searched_ms = self._wanted_ms
            self._wanted = set()
            self._wanted_ms = NEVER_MS
            while not await self._ask_all(prefixes):
                self.failing_since_s = self.failing_since_s or self._asking.now_s()
                await asyncio.sleep(RETRY_S)
            self._searched_ms = NEVER_MS
            self.failing_since_s = None
            await asyncio.sleep(RETRY_S)  # those who come together share a search

    async def _ask_all(self, prefixes: Sequence[bytes]) -> bool:
        topology = self._asking.parts.topology()
        heard = set()
        node_ids = self._asking.reachable(topology.by_node_id)
        asked = [
            self._tasks.spawn(self._ask(node_id, prefixes, self._searched_ms), "ask what expires")
            for node_id in node_ids
        ]
        for answer in asyncio.as_completed(asked):
            if (node_id := await answer) is not None:
                heard.add(node_id)
            if are_witnesses(topology, heard):
                return True
        return False

    async def _ask(self, node_id: int, prefixes: Sequence[bytes], from_ms: int) -> int | None:
        """The slot, once it has told all."""
        until_ms = self._asking.now_ms() + 1000 * AHEAD_S
        for prefix in prefixes:
            after: bytes | None = b""
            while after is not None:
                page = await self._asking.ask(node_id, ListExpiringKeys(prefix, after, from_ms, until_ms), PAGE_S)
                if not isinstance(page, ExpiringKeys):
                    return None
                for key, due_ms in page.expiries:
                    self.expect(key, due_ms)
                after = None if page.complete else page.expiries[-1][0]
        return node_id
