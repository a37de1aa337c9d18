"""Takes the snapshot for a listing that shows one moment. It keeps no state, so any node can serve the later pages.

    mark   each replica starts to preserve the range (marks.py)
    seal   after a quorum has replied, those replicas check that the range has not changed since their marks
    read   a key has the record that a majority preserves; without one, or with an intent, the attempt fails
    hold   after a failed attempt, all members delay writes to the range during the next mark and seal (write_gate.py)

A replica's reply to the mark names the keys whose records lack a deferred or displaced write. The attempt then fails,
unless each has had a strong read since the listing began.

The moment of the listing lies between the last mark that counts and the first seal. See
docs/design/protocol.md#snapshot-listings.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from kvstore.cluster.coordination.reading.listing import EXPIRED_READS_MAX, KeyLister
from kvstore.cluster.coordination.reading.range_comparison import MergedBlock, votes_below_quorum
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.write_gate import DRAIN_SHARE, GAP_SHARE
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.model.consistency import Level, adjusted_quorum_size
from kvstore.cluster.model.key_set import KeySet
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.cluster.model.requests import (
    ListOk,
    ListOutcome,
    ListRequest,
    NodeOverloaded,
    ReplicasUnavailable,
    TimedOut,
)
from kvstore.cluster.protocol.limits import LACKING_KEYS_MAX
from kvstore.cluster.protocol.messages.replication import PeerResult
from kvstore.cluster.protocol.messages.snapshots import (
    DropMark,
    HoldReply,
    HoldWrites,
    MarkRange,
    MarkRefusal,
    MarkRefused,
    ReleaseWrites,
    SealRange,
    SnapshotAck,
)
from kvstore.cluster.protocol.overlap import must_find_deferred
from kvstore.cluster.snapshots.errors import ListingTooLarge, SnapshotGone
from kvstore.storage.ranges import KeyRange, RangeQuery
from kvstore.storage.record import Record

HOLD_S = 0.08
"""The time limit of a hold between near nodes. Writers wait less than 100 ms even if the timer fires late."""
HOLD_ROUND_TRIPS = 10
"""With distant members, a hold may last this many round trips longer, for a transaction, the mark and the seal."""
HOLD_GROWTH_MAX = 8
"""If running writes or the seal keep outlasting the hold, as under overload, its limit grows up to this factor."""
SHORT_HOLDS = 4
"""The limit of the hold doubles each time that this many holds of a listing were outlasted."""
STRAGGLERS_S = 0.005
"""How long a mark waits for the other replicas after a quorum has replied. With them, it survives a failure."""
RETRY_DELAY_S = 0.01
"""The longest random pause between two attempts."""
CHECK_SHARE = 0.4
"""The fraction of the remaining time for which an attempt may look for undecided keys beyond its first page."""
UNDECIDED_KEYS_MAX = 10_000
"""An attempt stops looking for undecided keys once it has found this many."""
CLOCK_WRONG = "its clock is wrong, so it cannot tell which values have expired"

ReadPage = Callable[[ListingSnapshot, float], Awaitable[ListOutcome]]
"""Reads one page of a listing from a snapshot, within a timeout in seconds."""
_Failure = ReplicasUnavailable | NodeOverloaded | TimedOut


@dataclass(slots=True)
class _Listing:
    """What the attempts of one listing have in common."""

    ranges: Sequence[KeyRange]
    request: ListRequest
    deadline_s: float
    expiry_ms: int
    """The time by which TTLs are judged. Attempts share it, so that constantly expiring values cannot fail them all."""
    possibly_expired: int = 0
    skips_expired: bool = False
    outlasted_holds: int = 0
    unsettled: dict[bytes, int] = field(default_factory=dict)
    """The keys with deferred or displaced writes that need a strong read before the next attempt, with their sizes."""
    settled: set[bytes] = field(default_factory=set)


class SnapshotListings:
    """Takes, reads and drops the snapshots of listings."""

    def __init__(
        self,
        services: NodeServices,
        lister: KeyLister,
        *,
        announce_expiry: Callable[[int], Awaitable[bool]],
        deferred: Mapping[bytes, Record],
        wait_for_outbox: Callable[[Sequence[KeyRange], float], Awaitable[float | ReplicasUnavailable]],
    ) -> None:
        self._services = services
        self._lister = lister
        self._announce_expiry = announce_expiry
        self._deferred = deferred
        self._wait_for_outbox = wait_for_outbox
        self._context = services.context
        self._topology = services.topology
        self._now_s = self._context.clock.monotonic_s

    async def first_page(self, request: ListRequest, ranges: Sequence[KeyRange], read_page: ReadPage) -> ListOutcome:
        """Take a snapshot of `ranges`, and return its first page. Failed attempts are repeated within the timeout.

        Raises SnapshotGone if no attempt succeeds in time, or ListingTooLarge.
        """
        if isinstance(left_s := await self._wait_for_outbox(ranges, request.timeout_s), ReplicasUnavailable):
            return left_s
        listing = _Listing(ranges, request, self._now_s() + left_s, self._context.ballots.cluster_time_ms())
        keys = KeySet(ranges)
        listing.unsettled = {key: len(record.value or b"") for key, record in self._deferred.items() if key in keys}
        take: Callable[[_Listing], Awaitable[ListingSnapshot | _Failure | None]] = self._mark_and_seal
        while self._now_s() < listing.deadline_s:
            if failure := await self._lister.settle(listing.unsettled, request, listing.deadline_s):
                return failure
            listing.settled.update(listing.unsettled)
            listing.unsettled = {}
            if not self._context.peer_health.is_clock_right:
                return ReplicasUnavailable(request.needed, 0, (), CLOCK_WRONG)
            outcome: ListingSnapshot | ListOutcome | None = await take(listing)
            if isinstance(outcome, ListingSnapshot):
                outcome = await self._read_checked(listing, outcome, read_page)
            if outcome is not None:
                return outcome
            take = self._take_under_hold
            await asyncio.sleep(RETRY_DELAY_S * self._context.random.random())
        raise SnapshotGone("writes to the range or differences between its replicas did not end within the timeout")

    async def next_page(self, snapshot: ListingSnapshot, timeout_s: float, read_page: ReadPage) -> ListOutcome:
        """Return a later page, and drop the snapshot after the last one. Raises SnapshotGone or ListingTooLarge."""
        page = await read_page(snapshot, timeout_s)
        if isinstance(page, ReplicasUnavailable) or (isinstance(page, ListOk) and page.next_after is None):
            self.drop(snapshot)
        if isinstance(page, ReplicasUnavailable):
            raise ListingTooLarge if snapshot.is_too_large else SnapshotGone("too few replicas still have the snapshot")
        return replace(page, snapshot_id=snapshot.id) if isinstance(page, ListOk) and page.next_after else page

    def drop(self, snapshot: ListingSnapshot) -> None:
        """Tell all members to free a snapshot. A member that misses the request frees it after an idle timeout."""
        self._services.notify(self._live_members(), DropMark(snapshot.name))

    # -- taking a snapshot -------------------------------------------------------------------------------------------

    async def _mark_and_seal(
        self, listing: _Listing, stragglers_s: float = STRAGGLERS_S
    ) -> ListingSnapshot | _Failure | None:
        """Mark the range and send the seals without waiting for their replies. Return None if a retry may succeed.

        A read seals too, so the first page can follow at once, and it fails if the seals do.
        """
        context = self._context
        topology = self._topology()
        needed = adjusted_quorum_size(Level.STRONG, topology.n, listing.request.needed)
        asked = context.peer_health.readable(self._live_members())
        if (votes := votes_below_quorum(topology, asked, needed)) is not None:
            return ReplicasUnavailable(needed, votes, topology.names(asked))
        # The first replies choose the snapshot's replicas, and a node with a bad disk replies at once but reads slowly.
        penalties = {node_id: context.peer_health.read_penalty(node_id) for node_id in asked}
        for penalty_max in sorted(set(penalties.values())):
            asked = [node_id for node_id, penalty in penalties.items() if penalty <= penalty_max]
            if votes_below_quorum(topology, asked, needed) is None:
                break
        name = context.random.randbytes(12).hex()
        wants_deferred = must_find_deferred(needed, topology.n)
        replies = await broadcast(
            context.transport,
            dict.fromkeys(asked, MarkRange(name, topology.epoch, list(listing.ranges), wants_deferred=wants_deferred)),
            listing.deadline_s - self._now_s(),
            is_enough=lambda replies: votes_below_quorum(topology, _acknowledged(replies), needed) is None,
            stragglers_s=stragglers_s,
        )
        marked = _acknowledged(replies)
        if (votes := votes_below_quorum(topology, marked, needed)) is not None:
            self._services.notify(asked, DropMark(name))
            if MarkRefused(MarkRefusal.TOO_MANY) in replies.values():
                return NodeOverloaded(1.0)
            return TimedOut(needed, votes, topology.names(marked)) if self._now_s() >= listing.deadline_s else None
        if _has_unsettled_keys(listing, replies, wants_deferred=wants_deferred):
            self._services.notify(asked, DropMark(name))
            return None
        # Another listing may have skipped the values that had expired by the time to which the clock has caught up.
        expiry_ms = max(listing.expiry_ms, context.ballots.floor_ms)
        self._services.notify((node_id for node_id in asked if node_id not in marked), DropMark(name))
        self._services.notify(marked, SealRange(name, expiry_ms))
        return ListingSnapshot(name, topology.epoch, marked, expiry_ms, listing.skips_expired)

    async def _take_under_hold(self, listing: _Listing) -> ListingSnapshot | _Failure | None:
        """Take a snapshot while writes are held. Return None if the range has not stopped changing in time."""
        # The near replicas may differ, so the marks of the distant ones are awaited too.
        stragglers_s = STRAGGLERS_S + self._context.peer_health.distances.longest_s(self._live_members())
        async with self._hold(listing) as end_s:
            while isinstance(snapshot := await self._mark_and_seal(listing, stragglers_s), ListingSnapshot):
                if await self._is_sealed(listing, snapshot):
                    break
                self.drop(snapshot)
                if self._now_s() >= end_s:
                    listing.outlasted_holds += 1
                    return None
            return snapshot

    async def _is_sealed(self, listing: _Listing, snapshot: ListingSnapshot) -> bool:
        """Wait for the seals, and remove the replicas that have no vote. Return True if a quorum remains."""
        topology = self._topology()
        needed = adjusted_quorum_size(Level.STRONG, topology.n, listing.request.needed)

        def has_quorum(replies: dict[int, PeerResult]) -> bool:
            return votes_below_quorum(topology, _acknowledged(replies), needed) is None

        requests = dict.fromkeys(snapshot.node_ids, SealRange(snapshot.name, snapshot.expiry_ms))
        timeout_s = min(self._hold_length_s(listing), listing.deadline_s - self._now_s())
        replies = await broadcast(
            self._context.transport, requests, timeout_s, is_enough=has_quorum, stragglers_s=STRAGGLERS_S
        )
        snapshot.node_ids = [node_id for node_id in replies if not isinstance(replies[node_id], MarkRefused)]
        return has_quorum(replies)

    @asynccontextmanager
    async def _hold(self, listing: _Listing) -> AsyncIterator[float]:
        """Hold the writes to the range on all members. Yield the time by which the hold has expired at the latest."""
        transport = self._context.transport
        members = self._live_members()
        length_s = self._hold_length_s(listing)
        hold = HoldWrites(self._context.random.randbytes(12).hex(), list(listing.ranges), round(length_s * 1000))
        began_s = self._now_s()  # A member may first have to finish its current period and the gap.
        end_s = min(began_s + (2 + GAP_SHARE - DRAIN_SHARE) * length_s, listing.deadline_s)
        awaited = {node for node in members if node == self._services.node_id or not transport.is_quiet(node)}
        awaited.difference_update(self._context.peer_health.sick)
        requests = dict.fromkeys(members, hold)
        try:
            replies = await broadcast(transport, requests, end_s - self._now_s(), is_enough=awaited.issubset)
            if self._now_s() - began_s > length_s / 2:  # Otherwise the hold has joined a period that was nearly over.
                listing.outlasted_holds += HoldReply(is_drained=False) in replies.values()
            yield end_s
        finally:
            self._services.notify(members, ReleaseWrites(hold.hold))

    def _hold_length_s(self, listing: _Listing) -> float:
        round_trip_s = self._context.peer_health.distances.longest_s(self._live_members())
        growth = min(1 << listing.outlasted_holds // SHORT_HOLDS, HOLD_GROWTH_MAX)
        return HOLD_S * growth + HOLD_ROUND_TRIPS * round_trip_s

    # -- reading the first page --------------------------------------------------------------------------------------

    async def _read_checked(
        self, listing: _Listing, snapshot: ListingSnapshot, read_page: ReadPage
    ) -> ListOutcome | None:
        """Read the first page, and meanwhile look for undecided keys in the whole range, which would fail a later page.

        If there are any, settle them and return None. The snapshot stays open only if the page has a cursor.
        """
        start_check = partial(self._services.tasks.spawn, name="check a snapshot listing")
        is_count = not listing.request.limit  # The first page of a count reaches as far as the check would.
        check = None if is_count else start_check(self._find_undecided(listing, snapshot))
        is_open = False
        try:
            page = await read_page(snapshot, listing.deadline_s - self._now_s())
            if isinstance(page, TimedOut | NodeOverloaded) or (isinstance(page, ListOk) and page.next_after is None):
                return page
            undecided: dict[bytes, int] | None = {}
            if check is not None or not isinstance(page, ListOk):
                check = check or start_check(self._find_undecided(listing, snapshot))
                await asyncio.wait([check], timeout=listing.deadline_s - self._now_s())
                undecided = check.result() if check.done() else None
            if isinstance(page, ListOk) and undecided == {}:
                is_open = True
                return replace(page, snapshot_id=snapshot.id)
        finally:
            if check is not None:
                check.cancel()
            if not is_open:
                self.drop(snapshot)
        if snapshot.is_too_large:
            raise ListingTooLarge
        failure = await self._lister.settle(undecided or {}, listing.request, listing.deadline_s)
        # The next hold empties the queue of a busy key.
        return None if isinstance(failure, NodeOverloaded) else failure

    async def _find_undecided(self, listing: _Listing, snapshot: ListingSnapshot) -> dict[bytes, int] | None:
        """Return the keys that need a strong read, with their sizes, or None if the attempt fails otherwise."""
        stop_s = self._now_s() + CHECK_SHARE * (listing.deadline_s - self._now_s())
        needed = listing.request.needed
        undecided: dict[bytes, int] = {}
        remaining = list(listing.ranges[::-1])
        while remaining and len(undecided) < UNDECIDED_KEYS_MAX and self._now_s() < stop_s:
            keys = remaining.pop()
            block = await self._lister.snapshot_block(snapshot, RangeQuery(keys), needed, listing.deadline_s)
            if not isinstance(block, MergedBlock):
                return undecided or None
            undecided |= block.undecided
            if block.last is not None:
                remaining.append(keys.after(block.last))
            listing.possibly_expired += len(block.undecided) - block.differing
            if listing.possibly_expired > EXPIRED_READS_MAX and not listing.skips_expired:
                listing.skips_expired = await self._announce_expiry(snapshot.expiry_ms)
                return None
        return undecided

    # -- members -----------------------------------------------------------------------------------------------------

    def _live_members(self) -> list[int]:
        return list(filter(self._context.transport.is_alive, self._topology().by_node_id))


def _has_unsettled_keys(listing: _Listing, replies: Mapping[int, PeerResult], *, wants_deferred: bool) -> bool:
    """Note the keys that need a strong read, and return True if the attempt must fail.

    A full reply may leave out more of them. A read of all replicas merges the named ones, which makes room for those.
    """
    named = [reply.lacking for reply in replies.values() if isinstance(reply, SnapshotAck)]
    listing.unsettled = {key: size for sizes in named for key, size in sizes.items() if key not in listing.settled}
    return bool(listing.unsettled) or (wants_deferred and any(len(sizes) >= LACKING_KEYS_MAX for sizes in named))


def _acknowledged(replies: Mapping[int, PeerResult]) -> list[int]:
    return [node_id for node_id, reply in replies.items() if isinstance(reply, SnapshotAck)]
