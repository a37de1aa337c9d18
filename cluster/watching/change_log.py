"""ChangeLog: what one replica has accepted lately, in order, in memory.

It is kept while nobody watches, too, for somebody may resume. That costs a write one note, and no message or timer.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import ChangePhase
from kvstore.cluster.model.changes import LOWEST_BALLOT
from kvstore.cluster.protocol.messages import PeerReply, Unhealthy
from kvstore.cluster.protocol.watch_messages import ChangeLogEntry, ChangeLogPage, ReadChangeLog
from kvstore.cluster.watching.events import rank_of
from kvstore.storage.record import INTENT_TYPE, Record, ReplicaState, is_intent

PAGES_MAX = 32
PAGE_BYTES = 512 * 1024
ENTRY_BYTES = 400
"""Some 35,000 notes of small values. An answer has one page at most."""
VALUE_BYTES_MAX = 16 * 1024
"""A larger one would push out too many notes: who wants it reads the key."""
LONG_POLL_S = 0.5
"""After so long a follower is told that nothing has happened."""
READ_TIMEOUT_S = 2.0


class ChangeLog:
    """One replica's."""

    def __init__(self, services: NodeServices, boot_id: int) -> None:
        """boot: tells this run of the process from others."""
        self._services = services
        self._boot_id = boot_id & 0xFFFF_FFFF
        self._pages: deque[list[ChangeLogEntry]] = deque(maxlen=PAGES_MAX)
        self._end = self._page_bytes_left = self._ticket = 0
        self._waiters: dict[int, asyncio.Event] = {}
        self._incoming_partitions: set[int] = set()
        self.on_topology_changed()

    def on_topology_changed(self) -> None:
        """There is a new topology. What is streamed here is no news, and what is written meanwhile others note, too."""
        topology = self._services.topology()
        node_id = self._services.node_id
        is_streaming = topology.change is not None and topology.change.phase is ChangePhase.STREAMING
        self._incoming_partitions = {
            partition
            for partition in topology.moving_partitions
            if is_streaming and node_id not in topology.owners[partition]
        }

    def add(self, key: bytes, before: Record | None, record: Record, ticket: int) -> None:
        """The record has taken the other's place, and is on disk with that commit."""
        if not key[0] or (
            self._incoming_partitions and self._services.trees.partition_of(key) in self._incoming_partitions
        ):
            return
        value = record.value
        is_locked = record.content_type == INTENT_TYPE
        rank = rank_of(record) if is_locked else 2 * record.version + (value is None)
        size = len(value) if value else 0
        previous_rank = rank_of(before) if before is not None else self._rank_of_absent_key(key) if rank % 2 else 1
        if rank == previous_rank and not is_locked and not is_intent(before):
            return
        has_value = size <= VALUE_BYTES_MAX and not is_locked
        if not has_value:
            record = replace(record, value=None, fences=None, requests=None)
            size = 0
        elif record.requests is not None or record.fences is not None:
            record = replace(record, fences=None, requests=None)
        if self._page_bytes_left <= 0:
            self._pages.append([])
            self._page_bytes_left = PAGE_BYTES
        self._pages[-1].append(ChangeLogEntry(self._end, key, record, has_value, rank, previous_rank))
        self._page_bytes_left -= ENTRY_BYTES + len(key) + size
        self._end += 1
        self._ticket = ticket
        while self._waiters:
            self._waiters.popitem()[1].set()

    def _rank_of_absent_key(self, key: bytes) -> int:
        """That of the tombstone which an absent key is given to bear a fence or an intent."""
        return 2 * max(self._services.watermarks.apply(key, ReplicaState()).watermark, LOWEST_BALLOT) + 1

    async def read(self, request: ReadChangeLog) -> PeerReply:
        """The notes that it asks for."""
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                page = await self._long_poll(request)
                await self._services.commits.wait(self._ticket)
        except TimeoutError:
            return Unhealthy("nothing can be written to its disk just now")
        return page

    async def _long_poll(self, request: ReadChangeLog) -> ChangeLogPage:
        page = self._page_from(request.position, request)
        with suppress(TimeoutError):
            async with asyncio.timeout(LONG_POLL_S):
                while (
                    request.long_poll_node_id is not None and page.is_contiguous and page.complete and not page.entries
                ):
                    grown = self._waiters[request.long_poll_node_id] = (
                        asyncio.Event()
                    )  # what he asked before he has given up
                    await grown.wait()
                    page = self._page_from(page.position, request)
        return page

    def _page_from(self, position: int, request: ReadChangeLog) -> ChangeLogPage:
        first = self._pages[0][0].position if self._pages else 0
        if request.boot_id != self._boot_id or not first <= position <= self._end:
            return ChangeLogPage(self._boot_id, self._end, [], is_contiguous=False)
        position = max(first, position - request.lookback)
        entries = []
        for page in self._pages:
            if page[-1].position >= position:
                entries = [
                    entry for entry in page[position - page[0].position :] if entry.key.startswith(request.prefixes)
                ]
                position = page[-1].position + 1
                break
        return ChangeLogPage(self._boot_id, position, entries, is_contiguous=True, complete=position == self._end)
