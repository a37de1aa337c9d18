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

PAGES = 32
PAGE_BYTES = 512 * 1024
NOTE_BYTES = 400
"""Some 35,000 notes of small values. An answer has one page at most."""
VALUE_BYTES_MAX = 16 * 1024
"""A larger one would push out too many notes: who wants it reads the key."""
WAIT_S = 0.5
"""After so long a follower is told that nothing has happened."""
ANSWER_S = 2.0


class ChangeLog:
    """One replica's."""

    def __init__(self, parts: NodeServices, boot: int) -> None:
        """boot: tells this run of the process from others."""
        self._parts = parts
        self._boot = boot & 0xFFFF_FFFF
        self._pages: deque[list[ChangeLogEntry]] = deque(maxlen=PAGES)
        self._end = self._room = self._ticket = 0
        self._waiters: dict[int, asyncio.Event] = {}
        self._gaining: set[int] = set()
        self.entered()

    def entered(self) -> None:
        """There is a new topology. What is streamed here is no news, and what is written meanwhile others note, too."""
        topology = self._parts.topology()
        node_id = self._parts.node_id
        is_streaming = topology.change is not None and topology.change.phase is ChangePhase.STREAMING
        self._gaining = {
            one for one in topology.moving_partitions if is_streaming and node_id not in topology.owners[one]
        }

    def add(self, key: bytes, before: Record | None, record: Record, ticket: int) -> None:
        """The record has taken the other's place, and is on disk with that commit."""
        if not key[0] or (self._gaining and self._parts.trees.partition_of(key) in self._gaining):
            return
        value = record.value
        is_locked = record.content_type == INTENT_TYPE
        rank = rank_of(record) if is_locked else 2 * record.version + (value is None)
        size = len(value) if value else 0
        was = rank_of(before) if before is not None else self._rank_of_nothing(key) if rank % 2 else 1
        if rank == was and not is_locked and not is_intent(before):
            return
        is_whole = size <= VALUE_BYTES_MAX and not is_locked
        if not is_whole:
            record = replace(record, value=None, fences=None, requests=None)
            size = 0
        elif record.requests is not None or record.fences is not None:
            record = replace(record, fences=None, requests=None)
        if self._room <= 0:
            self._pages.append([])
            self._room = PAGE_BYTES
        self._pages[-1].append(ChangeLogEntry(self._end, key, record, is_whole, rank, was))
        self._room -= NOTE_BYTES + len(key) + size
        self._end += 1
        self._ticket = ticket
        while self._waiters:
            self._waiters.popitem()[1].set()

    def _rank_of_nothing(self, key: bytes) -> int:
        """That of the tombstone which an absent key is given to bear a fence or an intent."""
        return 2 * max(self._parts.watermarks.apply(key, ReplicaState()).watermark, LOWEST_BALLOT) + 1

    async def answer(self, follow: ReadChangeLog) -> PeerReply:
        """The notes that it asks for."""
        try:
            async with asyncio.timeout(ANSWER_S):
                notes = await self._awaited(follow)
                await self._parts.commits.wait(self._ticket)
        except TimeoutError:
            return Unhealthy("nothing can be written to its disk just now")
        return notes

    async def _awaited(self, follow: ReadChangeLog) -> ChangeLogPage:
        found = self._from(follow.position, follow)
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while (
                    follow.long_poll_node_id is not None
                    and found.is_contiguous
                    and found.complete
                    and not found.entries
                ):
                    grown = self._waiters[follow.long_poll_node_id] = (
                        asyncio.Event()
                    )  # what he asked before he has given up
                    await grown.wait()
                    found = self._from(found.position, follow)
        return found

    def _from(self, position: int, follow: ReadChangeLog) -> ChangeLogPage:
        first = self._pages[0][0].position if self._pages else 0
        if follow.boot_id != self._boot or not first <= position <= self._end:
            return ChangeLogPage(self._boot, self._end, [], is_contiguous=False)
        position = max(first, position - follow.lookback)
        notes = []
        for page in self._pages:
            if page[-1].position >= position:
                notes = [note for note in page[position - page[0].position :] if note.key.startswith(follow.prefixes)]
                position = page[-1].position + 1
                break
        return ChangeLogPage(self._boot, position, notes, is_contiguous=True, complete=position == self._end)
