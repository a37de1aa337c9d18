"""Lists or counts the keys of a range, one page at a time. A page is not a snapshot.

A page is built from the blocks that range_reader.py returns. At the strong level, a key on whose ballot a majority
agrees is listed as a strong read would return it. At the weak and eventual levels, the newest record is listed.
A key that a block leaves undecided gets its own read at the same level: its replicas differ, a transaction has locked
it, or its value has expired.

The strong read of an expired value commits a tombstone, so that a node with a slower clock cannot show the value again.
That would take too long for a large number of expired values. A page skips those, and instead makes the other nodes'
clocks catch up with their expiry times before it is returned.

Keys that begin with a NUL byte are internal (locks and votes), and no application key begins that way. A listing skips
internal keys unless its prefix begins with NUL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.reading.page_builder import PageBuilder
from kvstore.cluster.coordination.reading.range_comparison import MergedBlock
from kvstore.cluster.coordination.reading.range_reader import RangeReader
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.consistency import Level, adjusted_quorum_size
from kvstore.cluster.model.requests import (
    ListOk,
    ListOutcome,
    ListRequest,
    NodeOverloaded,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
)
from kvstore.cluster.protocol.versions import RANGE_PROTOCOL
from kvstore.cluster.runtime.byte_pool import in_chunks
from kvstore.storage.engine import ScanEntry
from kvstore.storage.ranges import UNLIMITED, KeyRange, RangeQuery, key_of, row_of

TIMEOUT_FRACTION = 0.5
"""A page reads no further block after this fraction of its timeout. It is returned as it is, with a cursor."""
EXPIRED_READS_MAX = 16
"""If a page meets more undecided keys than this, it skips expired values instead of reading each of them."""
READS_PER_BLOCK_MAX = 256
"""A block is cut short after this many undecided keys, so that a page can end soon after its time is up."""
STRONG_READS_AT_ONCE = 32
"""The limit on concurrent strong reads in a key listing. A listing reads a key separately if, say, its replicas differ.
"""
STRONG_READ_BYTES_MAX = 4 << 20
"""The limit on the total size of the values that a key listing fetches at once with strong reads. Those reads fetch
values even if the listing returns only keys.
"""

ReadFunction = Callable[[ReadRequest], Awaitable[ReadOutcome]]
Failure = TimedOut | ReplicasUnavailable | NodeOverloaded


class KeyLister:
    """Executes list requests."""

    def __init__(
        self,
        context: ProtocolContext,
        read: ReadFunction,
        topology: Callable[[], Topology],
        own_id: int,
        announce_expiry: Callable[[int], Awaitable[None]],
    ) -> None:
        """Create the lister. `announce_expiry(ms)` returns once the live members know that this time has passed."""
        self._context = context
        self._read = read
        self._topology = topology
        self._ranges = RangeReader(context, own_id)
        self._announce_expiry = announce_expiry

    async def page(self, request: ListRequest) -> ListOutcome:
        """Return one page of live keys or their number, or the reason why the page cannot be read."""
        deadline_s = self._context.clock.monotonic_s() + request.timeout_s
        while True:
            topology = self._topology()
            needed = adjusted_quorum_size(request.level, topology.n, request.needed)
            outcome = await self._page(topology, replace(request, needed=needed), deadline_s)
            if not isinstance(outcome, ReplicasUnavailable) or self._topology() is topology:
                return outcome

    async def _page(self, topology: Topology, request: ListRequest, deadline_s: float) -> ListOutcome:
        now_s = self._context.clock.monotonic_s
        stop_s = deadline_s - (1 - TIMEOUT_FRACTION) * request.timeout_s
        is_strong = request.level is Level.STRONG
        page = PageBuilder(request)
        replied: tuple[int, ...] = ()
        undecided = 0
        expired_until_ms = 0
        while True:
            query = self._with_expiry(page.next_query(), topology, is_strong, undecided > EXPIRED_READS_MAX)
            block = await self._ranges.read(topology, query, request.needed, deadline_s, is_strong=is_strong)
            if isinstance(block, MergedBlock):
                undecided += len(block.undecided) - block.differing
                skipping = self._with_expiry(query, topology, is_strong, undecided > EXPIRED_READS_MAX)
                if skipping.dead_until_ms and not query.dead_until_ms:
                    continue
                if len(block.undecided) > READS_PER_BLOCK_MAX and not query.wants_rows:
                    page.wants_rows = True  # Only a block with rows can be cut short.
                    continue
            failure = (
                await self._decide(block, query.keys, request, deadline_s) if type(block) is MergedBlock else block
            )
            if isinstance(failure, TimedOut) and page.can_continue:
                break
            if isinstance(failure, Failure):
                return failure
            assert isinstance(block, MergedBlock)
            page.add(block)
            replied = block.replied
            expired_until_ms = max(expired_until_ms, block.expired_until_ms)
            if page.is_finished or (now_s() >= stop_s and page.can_continue):
                break
        if is_strong and expired_until_ms:
            await self._announce_expiry(expired_until_ms)
        return ListOk(page.rows, page.cursor, len(replied), topology.names(replied), page.count)

    def _with_expiry(self, query: RangeQuery, topology: Topology, is_strong: bool, skips_expired: bool) -> RangeQuery:
        """Add the times to a query that say which values with a TTL are live, and which are skipped without a read.

        A node that knows its clock to be wrong can decide neither at the strong level. Older nodes do not let their
        clocks catch up, so while there are any, a value is skipped only once it has expired by every clock.
        """
        peer_health = self._context.peer_health
        if is_strong and not peer_health.is_clock_right:
            return replace(query, dead_until_ms=0, live_after_ms=UNLIMITED)
        ballots = self._context.ballots
        now_ms = ballots.now_ms()
        if not skips_expired:
            return replace(query, dead_until_ms=0, live_after_ms=now_ms)
        protocols = (peer_health.protocols.get(node_id, RANGE_PROTOCOL) for node_id in topology.by_node_id)
        margin_ms = ballots.skew_max_ms if is_strong and min(protocols) < RANGE_PROTOCOL else 0
        return replace(query, dead_until_ms=now_ms - margin_ms, live_after_ms=now_ms)

    async def _decide(
        self, block: MergedBlock, keys: KeyRange, request: ListRequest, deadline_s: float
    ) -> Failure | None:
        """Read the undecided keys of a block, and add those that have a value to the block. Return any failure."""
        if not block.undecided:
            return None
        undecided = sorted(block.undecided, reverse=keys.reverse)
        if len(undecided) > READS_PER_BLOCK_MAX:
            del undecided[READS_PER_BLOCK_MAX:]
            block.last = undecided[-1]
            covered = keys.through(block.last)
            block.rows = [row for row in block.rows if row.key in covered]
            block.count = len(block.rows)
        for chunk in in_chunks(undecided, block.undecided, STRONG_READ_BYTES_MAX, STRONG_READS_AT_ONCE):
            outcomes = await asyncio.gather(*(self._read_one(key, request, deadline_s) for key in chunk))
            for key, outcome in zip(chunk, outcomes, strict=True):
                if not isinstance(outcome, ReadOk):
                    return outcome
                if outcome.record is not None and outcome.record.value is not None:
                    block.rows.append(row_of(ScanEntry.from_record(key, outcome.record, True), values=request.values))
                    block.count += 1
        block.rows.sort(key=key_of, reverse=keys.reverse)
        return None

    def _read_one(self, key: bytes, request: ListRequest, deadline_s: float) -> Awaitable[ReadOutcome]:
        budget_s = max(deadline_s - self._context.clock.monotonic_s(), 0.001)
        return self._read(ReadRequest(key, request.level, request.needed, budget_s))
