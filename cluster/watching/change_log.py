"""The change log: an ordered, in-memory log of the records that one replica has recently accepted.

The log is kept even while there are no watches, because a client may resume one later. That costs each write one log
entry, and no message or timer.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import ChangePhase
from kvstore.cluster.model.changes import LOWEST_BALLOT
from kvstore.cluster.model.intents import attempt_number_of
from kvstore.cluster.protocol.messages.replication import PeerReply, Unhealthy
from kvstore.cluster.protocol.messages.watches import ChangeLogEntry, ChangeLogPage, ReadChangeLog
from kvstore.cluster.watching.events import NEVER_WRITTEN_RANK, is_tombstone_rank, rank_of, tombstone_rank
from kvstore.storage.record import INTENT_TYPE, Record, ReplicaState, is_intent

PAGES_MAX = 32
"""The number of pages that the change log keeps. Together they hold about 35,000 entries with small values."""
PAGE_BYTES = 512 * 1024
"""The size of one page of the change log. A reply contains at most one page."""
ENTRY_BYTES = 400
"""The estimated memory use of one change log entry, without its key and value."""
VALUE_BYTES_MAX = 16 * 1024
"""Larger values are left out of the change log, because they would evict too many entries.

A node that needs such a value reads the key.
"""
LONG_POLL_S = 0.5
"""How long a read of the change log waits for new entries before it returns an empty page."""
READ_TIMEOUT_S = 2.0
"""The timeout for a read of the change log, including the wait for its entries to reach the disk."""


class ChangeLog:
    """Records the changes that this replica accepts, and serves them to the nodes that have watch subscribers."""

    def __init__(self, services: NodeServices, boot_id: int) -> None:
        """Create an empty change log.

        `boot_id` is a random id that tells this log apart from those of other process starts.
        """
        self._services = services
        self._boot_id = boot_id & 0xFFFF_FFFF
        self._pages: deque[list[ChangeLogEntry]] = deque(maxlen=PAGES_MAX)
        self._end = 0
        """The sequence number that the next entry of the change log will get."""
        self._page_bytes_left = 0
        self._ticket = 0
        """The number of the disk commit that contains the change log's newest write.

        Once it is done, all are on disk.
        """
        self._waiters: dict[int, asyncio.Event] = {}
        self._incoming_partitions: set[int] = set()
        self.on_topology_changed()

    def on_topology_changed(self) -> None:
        """Update the set of partitions that this node is receiving through rebalancing, which the change log ignores.

        Copied records are not new writes, and the partitions' current replicas log any write that is made in the
        meantime.
        """
        topology = self._services.topology()
        is_streaming = topology.change is not None and topology.change.phase is ChangePhase.STREAMING
        moving = topology.moving_partitions if is_streaming else ()
        node_id = self._services.node_id
        self._incoming_partitions = {partition for partition in moving if node_id not in topology.owners[partition]}

    def add(self, writes: Sequence[tuple[bytes, Record | None, Record]], ticket: int) -> None:
        """Log writes, each given as (key, old record, new record). `ticket` is the disk commit that stores them.

        Internal keys are not logged. Neither is a record that only repeats the key's current version, unless a
        transaction locks or unlocks the key with it.
        """
        if self._incoming_partitions:
            partition_of = self._services.trees.partition_of
            writes = [write for write in writes if partition_of(write[0]) not in self._incoming_partitions]
        pages = self._pages
        page = pages[-1] if pages else []
        end = self._end
        bytes_left = self._page_bytes_left
        for key, before, record in writes:
            if not key[0]:
                continue
            if (
                (value := record.value) is not None
                and (size := len(value)) <= VALUE_BYTES_MAX
                and record.content_type != INTENT_TYPE
                and (
                    before is None
                    or (
                        before.value is not None
                        and before.content_type != INTENT_TYPE
                        and before.version != record.version
                    )
                )
            ):  # This is _entry_of() for an ordinary put, inlined because it runs on three replicas.
                previous_rank = NEVER_WRITTEN_RANK if before is None else 2 * before.version
                logged = record if record.requests is None and record.fences is None else record.without_fences()
                entry = ChangeLogEntry(end, key, logged, True, 2 * record.version, previous_rank)
            elif (other := self._entry_of(end, key, before, record)) is not None:
                entry, size = other, len(other.record.value or b"")
            else:
                continue
            if bytes_left <= 0:
                pages.append(page := [])
                bytes_left = PAGE_BYTES
            page.append(entry)
            bytes_left -= ENTRY_BYTES + len(key) + size
            end += 1
        if end != self._end:
            self._end = end
            self._page_bytes_left = bytes_left
            self._ticket = ticket
            while self._waiters:
                self._waiters.popitem()[1].set()

    def _entry_of(self, position: int, key: bytes, before: Record | None, record: Record) -> ChangeLogEntry | None:
        """Return the entry for a write, or None if the write is not logged."""
        rank = rank_of(record)
        if before is not None:
            previous_rank = rank_of(before)
        elif is_tombstone_rank(rank):
            previous_rank = self._rank_of_absent_key(key)
        else:
            previous_rank = NEVER_WRITTEN_RANK
        attempt = attempt_number_of(record) if record.content_type == INTENT_TYPE else None
        if rank == previous_rank and attempt is None and not is_intent(before):
            return None
        if not (has_value := attempt is None and len(record.value or b"") <= VALUE_BYTES_MAX):
            record = replace(record, value=None, fences=None, requests=None)
        elif record.requests is not None or record.fences is not None:
            record = record.without_fences()
        if record.ancestry is not None:
            record = record.without_marks()
        return ChangeLogEntry(position, key, record, has_value, rank, previous_rank, attempt)

    def mark_gap(self, ticket: int) -> None:
        """Invalidate all positions as a restart does, because the commit `ticket` stores a record without an entry."""
        self._boot_id = (self._boot_id + 1) & 0xFFFF_FFFF
        self._ticket = ticket

    def on_clock_set_back(self) -> None:
        """Invalidate all positions. No entry shows the values that were purged too early, or that are live again."""
        self.mark_gap(self._ticket)

    def _rank_of_absent_key(self, key: bytes) -> int:
        """Return the rank (see events.py) of a key that has no record.

        It is the rank of the placeholder tombstone that lets an absent key carry a fencing token or a transaction's
        lock.
        """
        watermark = self._services.watermarks.apply(key, ReplicaState()).watermark
        return tombstone_rank(max(watermark, LOWEST_BALLOT))

    async def read(self, request: ReadChangeLog) -> PeerReply:
        """Return the requested page of the change log once its entries are on disk, or Unhealthy on a timeout."""
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                page = await self._long_poll(request)
                await self._services.commits.wait(self._ticket)
        except TimeoutError:
            return Unhealthy("timeout while waiting for a write to reach the disk")
        return page

    async def _long_poll(self, request: ReadChangeLog) -> ChangeLogPage:
        page = self._page_from(request.position, request)
        poller_id = request.long_poll_node_id
        with suppress(TimeoutError):
            async with asyncio.timeout(LONG_POLL_S):
                while poller_id is not None and page.is_contiguous and page.complete and not page.entries:
                    # This replaces the node's previous long poll, which the node has already abandoned.
                    self._waiters[poller_id] = asyncio.Event()
                    await self._waiters[poller_id].wait()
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
                unread = page[position - page[0].position :]
                entries = [entry for entry in unread if entry.key.startswith(request.prefixes)]
                position = page[-1].position + 1
                break
        return ChangeLogPage(self._boot_id, position, entries, is_contiguous=True, complete=position == self._end)
