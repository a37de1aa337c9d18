"""Reads one block of a key range from a quorum of replicas. Listings, counts, prefix deletes and backups build on it.

A block is first read by digest: one replica of each partition sends its rows, and just enough others for a quorum send
only their digests. If the digests differ, or one of those replicas fails or is slow, every live node sends its rows and
ballots, which are compared key by key. A long block whose digests differ is first cut shorter, so that only a few
thousand keys are ever compared one by one. Digests save sending every row from every replica and comparing the rows
in Python, which would make listings and backups much slower.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S
from kvstore.cluster.coordination.reading.range_comparison import (
    Blocks,
    MergedBlock,
    Quorums,
    choose_quorums,
    merge_by_digest,
    merge_by_key,
    votes_below_quorum,
)
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.cluster.model.requests import ReplicasUnavailable, TimedOut
from kvstore.cluster.protocol.messages.ranges import RangeReply, ReadRange
from kvstore.cluster.protocol.messages.replication import NoReply, PeerRequest, PeerResult
from kvstore.cluster.protocol.messages.snapshots import MarkRefusal, MarkRefused, ReadMarkedRange
from kvstore.cluster.protocol.overlap import must_find_deferred
from kvstore.storage.ballot import NONE
from kvstore.storage.ranges import UNLIMITED, RangeBlock, RangeQuery

COMPARED_ROWS = 4_096
"""The number of stored rows in a block that is compared key by key."""
DIGEST_STRAGGLERS_S = 0.4
"""How long after the first reply a block waits for the other digests, before it turns to other nodes."""
AVOID_S = 5.0
"""For this long, a node that was slow or far behind is asked for digests only if there are too few other nodes."""
OUTVOTED_KEYS_MAX = 16
"""A node is far behind if more keys of a block differ from the result. A few keys differ because of running writes."""
ALIGNMENTS_MAX = 3
"""How often replicas are asked again so that their blocks end at the same key."""
WATERMARKS_PERIOD_MS = 15_000
"""Digests are requested with the same GC watermarks for up to this long, because new ones outdate cached digests.

The periods follow the wall clock, so that all coordinators change to the same watermarks at about the same time.
"""
WATERMARK_ATTEMPTS_MAX = 3
"""After this many attempts with different digests, new GC watermarks no longer count as the likely cause."""

Ask = Callable[[Mapping[int, RangeQuery]], Awaitable[Blocks | None]]
"""Sends each node its query. Returns the blocks, or None unless every node has replied."""


async def read_aligned(ask: Ask, quorums: Quorums, query: RangeQuery) -> tuple[Blocks, bytes | None] | None:
    """Read blocks that all end at the same key from the nodes of `quorums`. Return them with that key, or else None.

    Replicas with the same records usually end their blocks at the same key. Otherwise those that read further are asked
    again for the shortest block. If the nodes hold different partitions, one node is asked first to find that key.
    """
    sources = {quorum[0] for quorum in quorums}
    node_ids = list(dict.fromkeys(node_id for quorum in quorums for node_id in quorum))
    query = replace(query, slices=len(quorums))
    digest_query = replace(query, wants_rows=False)
    blocks: dict[int, RangeBlock] = {}
    last = None
    asked = node_ids if len(quorums) == 1 else node_ids[:1]
    for _ in range(1 + ALIGNMENTS_MAX):
        replies = await ask({node_id: query if node_id in sources else digest_query for node_id in asked})
        if replies is None:
            return None
        ends = {node_id: block.last or last for node_id, block in replies.items()}
        shortest = query.keys.first_of(ends.values())
        blocks = blocks if shortest == last else {}
        blocks |= {node_id: replies[node_id] for node_id, end in ends.items() if end == shortest}
        last = shortest
        asked = [node_id for node_id in node_ids if node_id not in blocks]
        if not asked:
            return blocks, last
        keys = query.keys if last is None else query.keys.through(last)
        query = replace(query, keys=keys, limit=2 * query.limit, scan_max=UNLIMITED)
        digest_query = replace(query, wants_rows=False)
    return None


class _BlockRead(NamedTuple):
    """What all requests for one block have in common."""

    topology: Topology
    snapshot: ListingSnapshot | None
    needed: int
    deadline_s: float
    wants_deferred: bool
    lacking: dict[bytes, int]
    """The keys for which any reply has named a deferred or displaced write."""
    needs_copies: bool

    def note_replies(self, replies: Mapping[int, PeerResult]) -> None:
        """Collect the lacking keys, and remove the nodes that no longer have the snapshot from its replicas."""
        for node_id, reply in replies.items():
            if isinstance(reply, RangeReply):
                self.lacking.update(reply.lacking)
            elif self.snapshot is not None and isinstance(reply, MarkRefused):
                self.snapshot.node_ids = [other for other in self.snapshot.node_ids if other != node_id]
                self.snapshot.is_too_large |= reply.reason is MarkRefusal.TOO_LARGE


def _blocks_of_all(replies: Mapping[int, PeerResult]) -> Blocks | None:
    blocks = {node_id: reply.block for node_id, reply in replies.items() if isinstance(reply, RangeReply)}
    return blocks if len(blocks) == len(replies) else None


class RangeReader:
    """Reads blocks of key ranges for the requests that this node coordinates."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._context = context = services.context
        self._own_id = services.node_id
        self._now_s = context.clock.monotonic_s
        self._avoided_until_s: dict[int, float] = {}
        self._watermarks: tuple[int, ...] = ()
        """The highest GC watermark of each partition that a replica has reported in the topology epoch `_epoch`."""
        self._digest_watermarks: tuple[int, ...] = ()
        self._watermarks_period = 0
        self._epoch = 0

    async def read(
        self,
        topology: Topology,
        query: RangeQuery,
        needed: int,
        deadline_s: float,
        *,
        is_strong: bool,
        snapshot: ListingSnapshot | None = None,
        needs_copies: bool = False,
    ) -> MergedBlock | ReplicasUnavailable | TimedOut:
        """Return the first part of the query's range, as `needed` replicas of each partition report it.

        With `needs_copies`, a key is undecided unless that many replicas hold the same record of it.
        """
        wants_deferred = not is_strong or must_find_deferred(needed, topology.n)
        read = _BlockRead(topology, snapshot, needed, deadline_s, wants_deferred, {}, needs_copies)
        block = await self._read(read, query, is_strong)
        if isinstance(block, MergedBlock):
            block.lacking = read.lacking
        return block

    async def _read(
        self, read: _BlockRead, query: RangeQuery, is_strong: bool
    ) -> MergedBlock | ReplicasUnavailable | TimedOut:
        topology, snapshot, needed, deadline_s, *_ = read
        alive = self._readable(topology, snapshot)
        if (fewest_votes := votes_below_quorum(topology, alive, needed)) is not None:
            merged = None if is_strong or needed > 1 else await self._read_unverified(read, query)
            return merged or ReplicasUnavailable(needed, fewest_votes, topology.names(alive))
        if self._epoch != topology.epoch:
            self._epoch = topology.epoch
            self._watermarks = self._digest_watermarks = ()
        needs_all = is_strong and query.dead_until_ms > 0
        if (quorums := self._choose(topology, alive, needed, needs_all)) is not None:
            ask = partial(self._ask_for_blocks, read)
            merged = await self._read_by_digest(ask, query, quorums)
            if merged is None and snapshot is not None and len(self._readable(topology, snapshot)) < len(alive):
                return await self._read(read, query, is_strong)
            if merged is None and (others := self._choose(topology, alive, needed, needs_all)) not in (None, quorums):
                merged = await self._read_by_digest(ask, query, others or quorums)  # A node was slow.
            if merged is not None:
                return merged
        limit = query.limit or COMPARED_ROWS
        query = replace(query, limit=limit, scan_max=COMPARED_ROWS, wants_rows=True, wants_ballots=True)
        query = replace(query, watermarks=self._watermarks)
        blocks = await self._read_all(read, query, alive)
        if (fewest_votes := votes_below_quorum(topology, blocks, needed)) is not None:
            failure = TimedOut if self._now_s() >= deadline_s else ReplicasUnavailable
            return failure(needed, fewest_votes, topology.names(sorted(blocks)))
        merged, outvoted = merge_by_key(
            blocks, topology, query, needed, is_strong=is_strong, needs_copies=read.needs_copies
        )
        self._avoid(node_id for node_id, keys in outvoted.items() if keys > OUTVOTED_KEYS_MAX)
        return merged

    def _readable(self, topology: Topology, snapshot: ListingSnapshot | None) -> list[int]:
        peer_health = self._context.peer_health
        alive = peer_health.readable(topology.by_node_id)
        if snapshot is None:
            return alive
        marked = snapshot.node_ids if snapshot.epoch == topology.epoch else ()
        return [node for node in alive if node in marked]

    def _request(self, read: _BlockRead, query: RangeQuery) -> PeerRequest:
        if read.snapshot is not None:
            return ReadMarkedRange(read.snapshot.name, query)
        request = ReadRange(query, is_only_replica=read.needed == 1, wants_deferred=read.wants_deferred)
        return self._context.for_epoch(read.topology.epoch, request)

    async def _read_unverified(self, read: _BlockRead, query: RangeQuery) -> MergedBlock | None:
        """Read a block from one replica of each partition, including those that restarted without a majority."""

        async def ask(queries: Mapping[int, RangeQuery]) -> Blocks | None:
            request = partial(ReadRange, allows_unverified=True, is_only_replica=True, wants_deferred=True)
            requests = {node_id: request(one) for node_id, one in queries.items()}
            replies = await broadcast(self._context.transport, requests, read.deadline_s - self._now_s())
            read.note_replies(replies)
            return _blocks_of_all(replies)

        topology = read.topology
        running = self._readable(topology, None) + self._context.peer_health.unverified(topology.by_node_id)
        quorums = self._choose(topology, running, 1, needs_all=False)
        return None if quorums is None else await self._read_by_digest(ask, query, quorums)

    def _choose(self, topology: Topology, node_ids: list[int], needed: int, needs_all: bool) -> Quorums | None:
        """Choose the nodes whose digests are compared. With `needs_all`, add all others that are not being avoided.

        A listing that skips expired values needs all, because a renewal may have reached only one replica so far.
        """
        preferred = self._in_order_of_preference(node_ids)
        quorums = choose_quorums(topology, preferred, needed)
        if quorums is None or not needs_all:
            return quorums
        chosen = {node_id for quorum in quorums for node_id in quorum}
        usable = [node_id for node_id in preferred if node_id in chosen or not self._is_avoided(node_id)]
        return choose_quorums(topology, usable, None)

    def _learn_watermarks(self, topology: Topology, replies: Mapping[int, PeerResult]) -> None:
        for reply in replies.values():
            if isinstance(reply, RangeReply) and reply.watermarks and self._epoch == topology.epoch:
                known = self._watermarks or (NONE,) * topology.partitions
                self._watermarks = tuple(max(old, reply.watermarks.get(at, NONE)) for at, old in enumerate(known))

    def _avoid(self, node_ids: Iterable[int]) -> None:
        self._avoided_until_s |= dict.fromkeys(node_ids, self._now_s() + AVOID_S)

    def _in_order_of_preference(self, node_ids: list[int]) -> list[int]:
        """Sort the nodes by distance, and then by id beginning with this node's. Avoided nodes come last."""
        rank = self._services.remoteness
        return sorted(node_ids, key=lambda node: (self._is_avoided(node), rank(node), node < self._own_id, node))

    def _is_avoided(self, node_id: int) -> bool:
        if self._context.peer_health.read_penalty(node_id):
            return True
        return node_id in self._avoided_until_s and self._now_s() < self._avoided_until_s[node_id]

    async def _read_by_digest(self, ask: Ask, query: RangeQuery, quorums: Quorums) -> MergedBlock | None:
        """Return the block if the digests of the quorums agree, or None if the keys must be compared one by one."""
        if (period := self._context.ballots.now_ms() // WATERMARKS_PERIOD_MS) != self._watermarks_period:
            self._watermarks_period = period
            self._digest_watermarks = self._watermarks
        attempts = 0
        next_query: RangeQuery | None = query
        while next_query is not None:
            query = replace(next_query, watermarks=self._digest_watermarks)
            if (aligned := await read_aligned(ask, quorums, query)) is None:
                return None
            blocks, last = aligned
            if (merged := merge_by_digest(blocks, quorums, query.keys, last)) is not None:
                return merged
            attempts += 1
            scanned = min(query.scan_max, max(block.scanned for block in blocks.values()))
            next_query = self._prepare_retry(query, scanned, attempts)
        return None

    async def _ask_for_blocks(self, read: _BlockRead, queries: Mapping[int, RangeQuery]) -> Blocks | None:
        """Send each node its query, and return the blocks, or None unless every node has replied in time."""
        requests = {node_id: self._request(read, query) for node_id, query in queries.items()}
        timeout_s = (read.deadline_s - self._now_s()) / 2
        replies = await broadcast(
            self._context.transport, requests, timeout_s, is_enough=bool, stragglers_s=DIGEST_STRAGGLERS_S
        )
        self._avoid(node_id for node_id, reply in replies.items() if isinstance(reply, NoReply))
        self._learn_watermarks(read.topology, replies)
        read.note_replies(replies)
        return _blocks_of_all(replies)

    def _prepare_retry(self, query: RangeQuery, scanned: int, attempts: int) -> RangeQuery | None:
        """Return the query to send after the digests of `scanned` rows differed, or None to compare key by key.

        Comparing a long block key by key is slow, so each retry rules out one likely cause of the difference.
        """
        is_first_length = query.scan_max == UNLIMITED
        if scanned <= (2 * query.limit if query.limit and is_first_length else COMPARED_ROWS):
            return None
        if attempts == 1:
            return query  # A write may have been on its way to one of the replicas.
        if query.watermarks != self._watermarks and attempts <= WATERMARK_ATTEMPTS_MAX:
            self._digest_watermarks = self._watermarks  # One replica may have purged its tombstones before the others.
            return query
        if scanned <= 2 * COMPARED_ROWS:
            return None
        # The difference is most likely among recent writes at the end of the block. If not, shorten the block faster.
        return replace(query, scan_max=scanned - 2 * COMPARED_ROWS if is_first_length else scanned // 4)

    async def _read_all(self, read: _BlockRead, query: RangeQuery, node_ids: list[int]) -> Blocks:
        """Ask all given nodes for a block. Slow nodes are awaited only while the other replies lack a quorum."""

        def is_enough(replies: dict[int, PeerResult]) -> bool:
            replied = (node_id for node_id, reply in replies.items() if isinstance(reply, RangeReply))
            return votes_below_quorum(read.topology, replied, read.needed) is None

        requests = dict.fromkeys(node_ids, self._request(read, query))
        timeout_s = read.deadline_s - self._now_s()
        stragglers_s = 0.0 if any(map(self._context.peer_health.read_penalty, node_ids)) else SLOW_REPLICA_S
        replies = await broadcast(
            self._context.transport, requests, timeout_s, is_enough=is_enough, stragglers_s=stragglers_s
        )
        read.note_replies(replies)
        return {node_id: reply.block for node_id, reply in replies.items() if isinstance(reply, RangeReply)}
