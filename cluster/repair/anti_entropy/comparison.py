"""Finds the keys that differ between two replicas, by comparing their hash trees (Merkle trees).

A comparison checks the roots, then the leaves, then the rows under the leaves that differ. The module contains both
sides: the node that sends the requests, and the peer that replies. Each step sends the requests for all partitions at
once, so the number of round trips does not depend on the number of partitions.

Under load some leaves always differ briefly, while a write is on its way to the other replica. Listing their rows would
be costly and useless, because it forces journalled writes into the main table
(storage/sqlite/journals/state_journal.py). So the leaves are checked again, as long as each check at least halves the
number that differ. Rows are listed only for the leaves that differed every time.

While the replicas purge a partition's tombstones, each at its own pace, almost all of its leaves differ. Both sides
therefore wait for the end of their purge before they check the leaves.

A reply is sent only after the data that it describes is on disk, so a peer never learns of a record that a power
failure could still undo.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from operator import ne

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.repair import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
    EntriesCompared,
    LeavesCompared,
    RootsCompared,
)
from kvstore.cluster.protocol.messages.replication import PeerReply, PeerResult, Respond, Unhealthy
from kvstore.cluster.repair.anti_entropy.differences import (
    Difference,
    find_differing_rows,
    is_awaiting_purge,
    leaf_runs,
    rows_by_digest,
)
from kvstore.cluster.repair.anti_entropy.peer_session import CompareRequest, PeerSession
from kvstore.cluster.repair.anti_entropy.stats import AntiEntropyStats
from kvstore.cluster.replica.hash_trees import LEAVES, MASK, pack, row_pages, unpack
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary, StorageError

ROWS_MAX = 2_000
"""The maximum number of rows in one reply of an anti-entropy comparison, which is 2 MiB with the longest keys.

Later comparisons find the remaining rows.
"""
CONCURRENT_PARTITIONS = 1_024
"""The most partitions whose hash tree leaves are compared with one peer at the same time, which takes up to 2 MiB."""
ROWS_PER_LEAF_GUESSED = 256
"""The number of rows that a hash tree leaf is assumed to have at first: that of four million keys in 64 partitions."""
CONCURRENT_RUNS = 4_096
"""The most ranges of hash tree leaves that are compared with one peer at the same time, however few rows they have."""
CONCURRENT_READS = 4
"""The most ranges of hash tree leaves that a node reads at the same time. Listings of clients wait behind these."""
RECHECK_DELAY_S = 0.25
"""The delay between two checks of the hash tree leaves. Most writes that were in flight arrive within this time."""
PURGE_WAIT_S = 2.0
"""How long a comparison waits for a partition's purge. After that, the partition is left to the next comparison."""
STILL_PURGING = Unhealthy("the partition's tombstones are being purged")
LEAF_CHECKS_MAX = 5
"""The maximum number of times that anti-entropy checks a differing hash tree leaf before it lists the leaf's rows.

A limit is needed because a leaf whose keys are written constantly differs every time.
"""
MANY_LEAVES = LEAVES // 4
"""If more hash tree leaves than this differ per partition on average, their rows are compared without a second check.

That many differences mean that data is missing, and not only that writes are in flight.
"""
KEYS_PER_BATCH = 20_000
"""The approximate number of differing keys at which a comparison stops, so that those keys can be repaired first.

It is also the approximate number of rows that are compared at the same time.
"""
OnHigherWatermark = Callable[[int, int], None]
"""A callback for when another replica has purged tombstones up to a higher ballot (GC watermark) than this node.

The callback receives the partition and that watermark.
"""
log = structlog.get_logger()


@dataclass(slots=True)
class ComparisonResult:
    """The keys and partitions that one anti-entropy comparison found to differ between this node and a peer."""

    differences: list[Difference] = field(default_factory=list)
    incomplete: set[int] = field(default_factory=set)
    """The partitions that differ from the peer's but were not fully compared, usually because too many keys differ."""


class ReplicaComparer:
    """Compares this node's replicas with a peer's to find the keys that differ, and replies to peers that do so."""

    def __init__(self, services: NodeServices, stats: AntiEntropyStats, on_higher_watermark: OnHigherWatermark) -> None:
        self._services = services
        self._stats = stats
        self._on_higher_watermark = on_higher_watermark
        self._reads = asyncio.Semaphore(CONCURRENT_READS)

    # -- starting a comparison ---------------------------------------------------------------------------------

    async def find_differences(
        self, session: PeerSession, partitions: Sequence[int], *, checks_once: bool = False
    ) -> ComparisonResult | None:
        """Return up to about KEYS_PER_BATCH keys that differ from the peer, or None if the peer cannot be compared now.

        With `checks_once`, the hash tree leaves are not checked again, so the result includes keys that differ only
        because a write is in flight. If the session is catching up, the result may miss a key.
        """
        roots = await self._compare_roots(session, partitions)
        if roots is None:
            return None
        differing = sorted(set(roots.differing).intersection(partitions))
        self._services.context.random.shuffle(differing)  # so that nodes start at different partitions of the peer
        leaves = await self._differing_leaves(session, differing)
        if not checks_once:
            await self._recheck_leaves(session, leaves, MANY_LEAVES * len(differing))
        found = ComparisonResult(incomplete=set(differing) - leaves.keys())
        pending = deque(leaves[partition] for partition in differing if leaves.get(partition))
        await self._compare_rows(session, pending, dict(roots.watermarks), found)
        return found

    async def _compare_roots(self, session: PeerSession, partitions: Sequence[int]) -> RootsCompared | None:
        """Exchange each partition's hash tree root and tombstone GC watermark with the peer.

        Return None if the peer rejects the request or does not reply.
        """
        services = self._services
        watermarks: Mapping[int, int] = services.watermarks.gc_watermarks
        differed = self._stats.differing.get(session.node_id)
        request = CompareRoots(
            services.node_id,
            [(partition, services.trees.root(partition)) for partition in partitions],
            [(partition, watermarks[partition]) for partition in partitions if partition in watermarks],
            None if differed is None else sorted(differed),
        )
        await services.commits.wait(services.commits.ticket)
        reply = await session.compare(request)
        if not isinstance(reply, RootsCompared):
            return None
        if services.replica.trust.unconfirmed:
            for partition in set(partitions).difference(reply.differing):
                self._note_equal(session, partition, differing=())
        for partition, watermark in reply.watermarks:
            if partition in partitions and watermark > watermarks.get(partition, NONE):
                self._on_higher_watermark(partition, watermark)
        return reply

    def _note_equal(self, session: PeerSession, partition: int, differing: Iterable[int]) -> None:
        """Count the peer towards confirming the partition's leaves, except for those that differ."""
        services = self._services
        equal = set(services.trees.leaves_of(partition)).difference(differing)
        services.replica.trust.note_equal(session.node_id, equal, services.other_replicas(partition))

    async def _recheck_leaves(self, session: PeerSession, differing: dict[int, set[int]], leaves_max: int) -> None:
        """Remove from `differing` the hash tree leaves that match the peer's in a later check.

        Nothing is checked if more than `leaves_max` leaves differ. A partition that cannot be checked again, usually
        because its purge has begun, is removed and left to the next comparison.
        """
        for _ in range(LEAF_CHECKS_MAX - 1):
            before = sum(map(len, differing.values()))
            if not before or before > leaves_max:
                return
            await asyncio.sleep(RECHECK_DELAY_S)
            partitions = [partition for partition in differing if differing[partition]]
            rechecked = await self._differing_leaves(session, partitions)
            for partition in partitions:
                if partition in rechecked:
                    differing[partition] &= rechecked[partition]
                else:
                    del differing[partition]
            if sum(map(len, differing.values())) > before / 2:
                return

    async def _differing_leaves(self, session: PeerSession, partitions: Sequence[int]) -> dict[int, set[int]]:
        """Return, by partition, the hash tree leaves that differ from the peer's now.

        Omit partitions that get no reply.
        """
        trees = self._services.trees
        differing = {}

        async def compare(partition: int) -> None:
            reply = None if session.should_stop else await self._compare_leaves(session, partition)
            if isinstance(reply, LeavesCompared):
                differing[partition] = set(reply.leaves).intersection(trees.leaves_of(partition))

        await for_each_concurrently(partitions, compare, CONCURRENT_PARTITIONS)
        return differing

    async def _compare_leaves(self, session: PeerSession, partition: int) -> PeerResult:
        """Send a partition's hash tree leaves to the peer. Send them again if a purge began before the reply came."""
        services = self._services
        operations = services.replica.partitions
        watermarks = services.watermarks.gc_watermarks
        # TCP sends only a few packets per round trip after an outage, so a quarter of the bytes saves round trips.
        # Short sums cannot confirm a leaf, however.
        confirms = not services.replica.trust.unconfirmed.isdisjoint(services.trees.leaves_of(partition))
        short = session.is_catching_up and not confirms
        while await self._has_purge_ended(partition):
            watermark = watermarks.get(partition)
            sums = pack(services.trees.leaf_sums(partition, short=short), short=short)
            reply = await session.compare(CompareLeaves(partition, sums, short))
            if confirms and isinstance(reply, LeavesCompared):
                self._note_equal(session, partition, reply.leaves)
            if session.should_stop or (watermarks.get(partition) == watermark and not operations.is_purging(partition)):
                return reply
        return STILL_PURGING

    async def _has_purge_ended(self, partition: int) -> bool:
        """Wait briefly for the partition's purge, and return True if there is none any more."""
        operations = self._services.replica.partitions
        if operations.is_purging(partition):
            with suppress(TimeoutError):
                async with asyncio.timeout(PURGE_WAIT_S):
                    await operations.wait_for_purge(partition)
        return not operations.is_purging(partition)

    async def _compare_rows(
        self, session: PeerSession, pending: deque[set[int]], watermarks: Mapping[int, int], found: ComparisonResult
    ) -> None:
        """Add to `found` the keys that differ under each partition's `pending` leaves. `watermarks` are the peer's.

        Keys are spread evenly, so the leaves that have been compared show how many more fit in a request and in memory.
        """
        own_watermarks = self._services.watermarks.gc_watermarks
        now_ms = self._services.context.ballots.now_ms()
        rows = leaves = 0

        async def compare(run: tuple[int, int]) -> None:
            nonlocal rows, leaves
            first, count = run
            partition = first // LEAVES
            watermark = max(watermarks.get(partition, NONE), own_watermarks.get(partition, NONE))
            differing, own_rows, is_complete = await self._compare_run(session, first, count)
            rows += own_rows + sum(difference.local is None for difference in differing)
            leaves += count
            found.differences += [one for one in differing if not is_awaiting_purge(one, watermark, now_ms)]
            if not is_complete:
                found.incomplete.add(partition)

        runs: deque[tuple[int, int]] = deque()
        while (runs or pending) and not session.should_stop and len(found.differences) < KEYS_PER_BATCH:
            rows_per_leaf = rows / leaves if rows else ROWS_PER_LEAF_GUESSED
            group: list[tuple[int, int]] = []
            expected_rows = 0.0
            while (runs or pending) and len(group) < CONCURRENT_RUNS and expected_rows < KEYS_PER_BATCH:
                runs = runs or deque(leaf_runs(pending.popleft(), rows_per_leaf))
                group.append(runs.popleft())
                expected_rows += group[-1][1] * rows_per_leaf
            await for_each_concurrently(group, compare, len(group))
        found.incomplete.update(min(rest) // LEAVES for rest in pending)
        found.incomplete.update(first // LEAVES for first, _ in runs)

    async def _compare_run(self, session: PeerSession, first: int, count: int) -> tuple[list[Difference], int, bool]:
        """Compare `count` hash tree leaves from `first` on.

        Return the keys that differ, the number of this node's rows, and whether the list of keys is complete.
        """
        try:
            own = await self._read_rows(first, count)
        except StorageError as error:
            log.error("Anti-entropy failed to read the rows to compare", first_leaf=first, error=str(error))
            return [], 0, False
        reply = None if session.should_stop else await session.compare(CompareEntries(first, count, pack(own)))
        if not isinstance(reply, EntriesCompared):
            return [], len(own), False
        is_run_complete = len(reply.rows) < ROWS_MAX
        if not is_run_complete and count > 1:  # the reply was truncated, so compare each half separately
            half = count // 2
            lower, _, is_lower_complete = await self._compare_run(session, first, half)
            upper, _, is_upper_complete = await self._compare_run(session, first + half, count - half)
            return lower + upper, len(own), is_lower_complete and is_upper_complete
        return find_differing_rows(own, unpack(reply.missing), reply.rows), len(own), is_run_complete

    # -- replying to a peer's comparison -----------------------------------------------------------------------

    def handle(self, request: CompareRequest, respond: Respond, token: int) -> None:
        """Handle a peer's request to compare hash trees or rows, and send the reply through `respond(token, reply)`."""
        try:
            reason = self._rejection_reason(request)
        except ValueError as error:
            reason = str(error)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, CompareEntries):
            self._services.tasks.spawn(self._reply_with_entries(request, respond, token), "compare entries")
        elif isinstance(request, CompareLeaves) and self._services.replica.partitions.is_purging(request.partition):
            self._services.tasks.spawn(self._handle_after_purge(request, respond, token), "compare leaves")
        else:
            reply = self._roots_reply(request) if isinstance(request, CompareRoots) else self._leaves_reply(request)
            commits = self._services.commits
            commits.on_durable(commits.ticket, partial(respond, token, reply))

    async def _handle_after_purge(self, request: CompareLeaves, respond: Respond, token: int) -> None:
        if await self._has_purge_ended(request.partition):
            self.handle(request, respond, token)
        else:
            respond(token, STILL_PURGING)

    def _rejection_reason(self, request: CompareRequest) -> str | None:
        """Return why this node cannot serve a comparison request, or None. Raises ValueError if unpack() fails."""
        services = self._services
        if isinstance(request, CompareRoots):
            partitions = [partition for partition, _ in request.roots]
        elif isinstance(request, CompareLeaves):
            partitions = [request.partition]
            if len(unpack(request.sums, short=request.short)) != LEAVES:
                return f"invalid anti-entropy request: a partition's hash tree has exactly {LEAVES} leaves"
        else:
            unpack(request.digests)
            partitions = [request.first // LEAVES]
            if not 1 <= request.count <= LEAVES - request.first % LEAVES:
                return f"invalid anti-entropy request: it must cover 1 to {LEAVES} hash tree leaves of one partition"
        return next(filter(None, map(services.no_replica_reason, partitions)), None) or services.health.read_rejection()

    def _roots_reply(self, request: CompareRoots) -> PeerReply:
        now_s = self._services.context.clock.monotonic_s()
        self._stats.last_request_s[request.node_id] = now_s
        if request.differed is not None:
            self._stats.record_comparison(request.node_id, set(request.differed), now_s)
        watermarks = self._services.watermarks.gc_watermarks
        peer_watermarks = dict(request.watermarks)
        higher = []
        for partition, _ in request.roots:
            own, theirs = watermarks.get(partition, NONE), peer_watermarks.get(partition, NONE)
            if theirs > own:
                self._on_higher_watermark(partition, theirs)
            elif own > theirs:
                higher.append((partition, own))
        differing = [partition for partition, root in request.roots if self._services.trees.root(partition) != root]
        return RootsCompared(differing, higher)

    def _leaves_reply(self, request: CompareLeaves) -> PeerReply:
        own_sums = self._services.trees.leaf_sums(request.partition, short=request.short)
        peer_sums = unpack(request.sums, short=request.short)
        leaves = self._services.trees.leaves_of(request.partition)
        return LeavesCompared(list(compress(leaves, map(ne, own_sums, peer_sums, strict=False))))

    async def _reply_with_entries(self, request: CompareEntries, respond: Respond, token: int) -> None:
        try:
            own = await self._read_rows(request.first, request.count)
        except StorageError as error:
            log.error("Anti-entropy failed to read the rows to compare", first_leaf=request.first, error=str(error))
            respond(token, Unhealthy(str(error)))
            return
        peer_digests = unpack(request.digests)
        missing = pack(digest for digest in peer_digests if digest not in own)
        for digest in peer_digests:
            own.pop(digest, None)
        respond(token, EntriesCompared(missing, list(own.values())[:ROWS_MAX]))

    # -- used by both sides ------------------------------------------------------------------------------------

    async def _read_rows(self, first: int, count: int) -> dict[int, RowSummary]:
        """Return the stored records under `count` hash tree leaves starting at `first`, indexed by their digests.

        All earlier writes are on disk before the read starts. Raises StorageError if the read fails.

        A leaf that does not seem to match its rows is verified at once, instead of waiting for the scrub.
        """
        trees = self._services.trees
        commits = self._services.commits
        before = [trees.sum_of(leaf) for leaf in range(first, first + count)]
        await commits.wait(commits.ticket)
        start = trees.leaf_bounds(first)[0]
        end = trees.leaf_bounds(first + count - 1)[1]
        found: dict[int, RowSummary] = {}
        async with self._reads:
            async for rows in row_pages(self._services.engine, start, end):
                found |= rows_by_digest(rows)
        totals = [0] * count
        for digest, row in found.items():
            totals[trees.leaf_of(row.key) - first] += digest
        for leaf, (total, sum_) in enumerate(zip(totals, before, strict=True), start=first):
            if sum_ == trees.sum_of(leaf) != total & MASK:
                await self._services.replica.restorer.leaves.verify(range(leaf, leaf + 1))
        return found
