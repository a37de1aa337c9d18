"""Lists or counts the keys of a range, one page at a time. A page shows one moment only if it is read from a snapshot.

A page is built from the blocks that range_reader.py returns. At the strong level, a key on whose ballot a majority
agrees is listed as a strong read would return it. At the weak and eventual levels, the newest record is listed.
A key that a block leaves undecided gets its own read at the same level: its replicas differ, a transaction has locked
it, its value has expired, or this node or a replica has a deferred or displaced write of it.
So does a key of an Overlay, even if no replica has it.

The strong read of an expired value commits a tombstone, so that a node with a slower clock cannot show the value again.
That would take too long for a large number of expired values, so a page skips those. It first makes the other nodes'
clocks catch up with its own, and then compares all live replicas, so that it sees a renewal that is still in progress.

Keys that begin with a NUL byte are internal (locks and votes), and no application key begins that way. A listing skips
internal keys unless its prefix begins with NUL.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.coordination.reading.page_builder import PageBuilder
from kvstore.cluster.coordination.reading.range_comparison import MergedBlock
from kvstore.cluster.coordination.reading.range_reader import RangeReader
from kvstore.cluster.coordination.reading.replicating_read import ReadFunction, read_and_replicate
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.consistency import Level, LocalQuorum, adjusted_quorum_size
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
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
from kvstore.cluster.protocol.limits import LACKING_KEYS_MAX
from kvstore.cluster.runtime.workers import in_batches
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import ScanEntry
from kvstore.storage.ranges import UNLIMITED, KeyRange, RangeQuery, key_of, row_of
from kvstore.storage.record import Record

TIMEOUT_FRACTION = 0.5
"""A page reads no further block after this fraction of its timeout. It is returned as it is, with a cursor."""
EXPIRED_READS_MAX = 16
"""If a page meets more undecided keys than this, it skips expired values instead of reading each of them."""
READS_PER_BLOCK_MAX = LACKING_KEYS_MAX - 1
"""A block is cut short after this many undecided keys, so that a page can end soon after its time is up."""
STRONG_READS_AT_ONCE = 32
"""The limit on concurrent strong reads in a key listing. A listing reads a key separately if, say, its replicas differ.
"""
STRONG_READ_BYTES_MAX = 4 << 20
"""The limit on the total size of the values that a key listing fetches at once with strong reads. Those reads fetch
values even if the listing returns only keys.
"""

ListFunction = Callable[[ListRequest], Awaitable[ListOutcome]]
Failure = TimedOut | ReplicasUnavailable | NodeOverloaded


class Overlay(NamedTuple):
    """The keys for which this node has changes that the replicas may lack, and the read that includes those."""

    keys_in: Callable[[KeyRange], Iterable[tuple[bytes, int]]]
    """Yields the keys of a range in its direction, with the sizes of their values."""
    read: ReadFunction

    def first_keys(self, query: RangeQuery) -> tuple[dict[bytes, int], bytes | None]:
        """Return as many keys as fit into the query's block, and the last of them if there are more."""
        sizes: dict[bytes, int] = {}
        total = 0
        for key, size in self.keys_in(query.keys):
            if len(sizes) >= min(query.limit or 1, READS_PER_BLOCK_MAX) or 0 < query.bytes_max <= total:
                return sizes, next(reversed(sizes))
            sizes[key] = size
            total += size
        return sizes, None


@dataclass(slots=True)
class _PageRead:
    topology: Topology
    request: ListRequest
    deadline_s: float
    page: PageBuilder
    overlay: Overlay
    possibly_expired: int = 0
    """The number of undecided keys on which the replicas agreed, since `dead_until_ms` was last set."""
    dead_until_ms: int = 0
    """Values that expire at or before this time are skipped without a read of their own."""

    @property
    def is_strong(self) -> bool:
        return self.request.level is Level.STRONG


def _leave_undecided(block: MergedBlock, keys: KeyRange, sizes: Mapping[bytes, int]) -> None:
    """Make the keys in `sizes` undecided, as far as the block covers them."""
    if sizes:
        covered = keys if block.last is None else keys.through(block.last)
        block.undecided = block.undecided | {key: size for key, size in sizes.items() if key in covered}
        block.rows = [row for row in block.rows if row.key not in sizes]
        block.count = len(block.rows)


def _cut_short(block: MergedBlock, keys: KeyRange, last: bytes | None) -> None:
    """End a block that has rows at the key `last`, unless that is None or the block ends earlier."""
    if last is not None and keys.first_of((block.last, last)) == last:
        block.last = last
        covered = keys.through(last)
        block.undecided = {key: size for key, size in block.undecided.items() if key in covered}
        block.rows = [row for row in block.rows if row.key in covered]
        block.count = len(block.rows)


class KeyLister:
    def __init__(
        self,
        services: NodeServices,
        read: ReadFunction,
        announce_expiry: Callable[[int], Awaitable[bool]],
        deferred: Mapping[bytes, Record],
    ) -> None:
        """Create the lister. `announce_expiry(ms)` tells the live members that this time has passed, if they agree."""
        self._services = services
        self._context = services.context
        self._read = read
        self._no_overlay = Overlay(lambda _keys: (), read)
        self._topology = services.topology
        self._ranges = RangeReader(services)
        self._deferred = deferred
        self._announce_expiry = announce_expiry

    async def page(self, request: ListRequest, overlay: Overlay | None = None) -> ListOutcome:
        """Return one page of live keys or their number, or the reason why the page cannot be read."""
        deadline_s = self._context.clock.monotonic_s() + request.timeout_s
        while True:
            topology = self._topology()
            asked, needed = topology, adjusted_quorum_size(request.level, topology.n, request.needed)
            if type(request.needed) is LocalQuorum:
                asked, needed = self._services.local_read_quorum(topology)
            outcome = await self._page(asked, replace(request, needed=needed), deadline_s, overlay or self._no_overlay)
            if not isinstance(outcome, ReplicasUnavailable) or self._topology() is topology:
                return outcome

    async def _page(self, topology: Topology, request: ListRequest, deadline_s: float, overlay: Overlay) -> ListOutcome:
        """Add blocks to a page until it is full, the range ends, or the time for the page is up."""
        now_s = self._context.clock.monotonic_s
        stop_s = deadline_s - (1 - TIMEOUT_FRACTION) * request.timeout_s
        page = PageBuilder(request)
        read = _PageRead(topology, request, deadline_s, page, overlay)
        replied: tuple[int, ...] = ()
        while True:
            block = await self._next_block(read)
            if isinstance(block, TimedOut) and page.can_continue:
                break
            if not isinstance(block, MergedBlock):
                return block
            page.add(block)
            replied = block.replied
            if page.is_finished or (now_s() >= stop_s and page.can_continue):
                break
        return ListOk(page.rows, page.cursor, len(replied), topology.names(replied), page.count)

    async def _next_block(self, read: _PageRead) -> MergedBlock | Failure:
        """Return the next block of a page, with all its keys decided.

        If the block has too many undecided keys to read each of them, it is first requested again with another query.
        """
        if (snapshot := read.request.snapshot) is not None:
            needed = read.request.needed
            block = await self.snapshot_block(snapshot, read.page.next_query(), needed, read.deadline_s)
            return ReplicasUnavailable(needed, 0, ()) if isinstance(block, MergedBlock) and block.undecided else block
        may_skip_expired = True
        while True:
            query = self._next_query(read)
            deferred = {key: len(record.value or b"") for key, record in self._deferred.items() if key in query.keys}
            changed, last_changed = read.overlay.first_keys(query)
            if (deferred or changed) and not query.wants_rows:  # A count does not show whether it includes these keys.
                read.page.wants_rows = True
                continue
            block = await self._ranges.read(
                read.topology,
                query,
                read.request.needed,
                read.deadline_s,
                is_strong=read.is_strong,
                needs_copies=read.request.replicates,
            )
            if not isinstance(block, MergedBlock):
                return block
            read.possibly_expired += len(block.undecided) - block.differing
            is_clock_usable = query.live_after_ms != UNLIMITED
            if read.possibly_expired > EXPIRED_READS_MAX and is_clock_usable and may_skip_expired:
                read.dead_until_ms = await self._skip_expired_until_ms(read.is_strong)
                read.possibly_expired = 0
                may_skip_expired = False
            elif (block.lacking or len(block.undecided) > READS_PER_BLOCK_MAX) and not query.wants_rows:
                read.page.wants_rows = True  # Only a block with rows can have keys taken out, or be cut short.
            else:
                _leave_undecided(block, query.keys, deferred | block.lacking | changed)
                _cut_short(block, query.keys, last_changed)
                failure = await self._decide(read, block, query.keys)
                return block if failure is None else failure

    async def snapshot_block(
        self, snapshot: ListingSnapshot, query: RangeQuery, needed: int, deadline_s: float
    ) -> MergedBlock | Failure:
        """Read a block from a snapshot. Its undecided keys stay so, because a read would show a later moment."""
        topology = self._topology()
        needed = adjusted_quorum_size(Level.STRONG, topology.n, needed)
        dead_until_ms = snapshot.expiry_ms if snapshot.skips_expired else 0
        query = replace(query, dead_until_ms=dead_until_ms, live_after_ms=snapshot.expiry_ms)
        return await self._ranges.read(topology, query, needed, deadline_s, is_strong=True, snapshot=snapshot)

    async def settle(self, sizes: Mapping[bytes, int], request: ListRequest, deadline_s: float) -> Failure | None:
        """Read keys so that a majority agrees on them, and none is locked, expired or deferred. Return any failure."""
        for chunk in in_batches(sorted(sizes), sizes.__getitem__, STRONG_READ_BYTES_MAX, STRONG_READS_AT_ONCE):
            if self._context.clock.monotonic_s() >= deadline_s:
                return TimedOut(request.needed, 0, ())
            for outcome in await self._read_each(chunk, request, deadline_s, self._read):
                if not isinstance(outcome, ReadOk):
                    return outcome
        return None

    def _next_query(self, read: _PageRead) -> RangeQuery:
        """Return the query for the next block. With a wrong clock, a strong read cannot tell if a value has expired."""
        can_tell = not read.is_strong or self._context.peer_health.is_clock_right
        live_after_ms = max(self._context.ballots.cluster_time_ms() if can_tell else UNLIMITED, read.dead_until_ms)
        return replace(read.page.next_query(), dead_until_ms=read.dead_until_ms, live_after_ms=live_after_ms)

    async def _skip_expired_until_ms(self, is_strong: bool) -> int:
        """Return the expiry time up to which values may be skipped without a read, or 0 if none may be skipped."""
        now_ms = self._context.ballots.cluster_time_ms()
        return 0 if is_strong and not await self._announce_expiry(now_ms) else now_ms

    async def _decide(self, read: _PageRead, block: MergedBlock, keys: KeyRange) -> Failure | None:
        """Read the undecided keys of a block, and add those that have a value to the block. Return any failure."""
        if not block.undecided:
            return None
        undecided = sorted(block.undecided, reverse=keys.reverse)
        if len(undecided) > READS_PER_BLOCK_MAX:
            del undecided[READS_PER_BLOCK_MAX:]
            _cut_short(block, keys, undecided[-1])
        for chunk in in_batches(undecided, block.undecided.__getitem__, STRONG_READ_BYTES_MAX, STRONG_READS_AT_ONCE):
            outcomes = await self._read_each(chunk, read.request, read.deadline_s, read.overlay.read)
            for key, outcome in zip(chunk, outcomes, strict=True):
                if not isinstance(outcome, ReadOk):
                    return outcome
                if outcome.record is not None and outcome.record.value is not None:
                    entry = ScanEntry.from_record(key, outcome.record, True)
                    block.rows.append(row_of(entry, values=read.request.values))
                    block.count += 1
        block.rows.sort(key=key_of, reverse=keys.reverse)
        return None

    async def _read_each(
        self, keys: Iterable[bytes], request: ListRequest, deadline_s: float, read: ReadFunction
    ) -> list[ReadOutcome]:
        budget_s = max(deadline_s - self._context.clock.monotonic_s(), 0.001)
        read = partial(self._read_and_replicate, read) if request.replicates else read
        return await asyncio.gather(*(read(ReadRequest(key, request.level, request.needed, budget_s)) for key in keys))

    async def _read_and_replicate(self, read: ReadFunction, request: ReadRequest) -> ReadOutcome:
        """Return a key's committed record once enough replicas have it, including any write that a weak read finds."""
        deadline_s = self._context.clock.monotonic_s() + request.timeout_s
        weak_version = NONE
        if request.level is not Level.STRONG:
            found = await read(request)
            if not isinstance(found, ReadOk) or (found.is_estimate and found.record and found.record.value is not None):
                return found  # No replica can have an estimate.
            if found.record is not None and found.record.weak:
                weak_version = found.record.version
            read = self._read
        return await read_and_replicate(self._services, read, request.key, request.needed, deadline_s, weak_version)
