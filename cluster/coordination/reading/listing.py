"""Lists keys page by page, by merging the keys that the replicas hold.

Every live node is asked for the same page of its own keys, including tombstones. The merged page ends at the smallest
last key of any truncated page, because some node has not reported the keys after that. A key has a quorum when enough
of its replicas have replied, whether or not they hold the key.

At the strong level, a key on whose ballot a majority agrees is listed as a strong read would return it. Any other key,
and any key whose value has expired, gets its own strong read. At the weak and eventual levels, the newest reported
record is listed unless it has expired. A page is not a snapshot.

Keys that begin with a NUL byte are internal (locks and votes), and no application key begins that way. A listing skips
internal keys unless its prefix begins with NUL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S, ProtocolContext
from kvstore.cluster.coordination.expiry import is_expired, needs_read_back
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
from kvstore.cluster.protocol.messages import PeerResult, Scan, ScanReply
from kvstore.cluster.protocol.reader import shared_ballot
from kvstore.cluster.runtime.byte_pool import in_chunks
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import is_intent

AFTER_INTERNAL_KEYS = b"\0\xff"
"""A key that sorts after all internal keys and before all application keys. Keys are UTF-8, so none contains 0xFF."""
SCAN_SLACK = 16
"""How many keys a scan requests beyond the page's limit, so that a few tombstones do not cost another round trip."""
STRONG_READS_AT_ONCE = 32
"""The limit on concurrent strong reads in a key listing. A listing reads a key separately if, say, its replicas differ.
"""
STRONG_READ_BYTES_MAX = 4 << 20
"""The limit on the total size of the values that a key listing fetches at once with strong reads. Those reads fetch
values even if the listing returns only keys.
"""

ReadFunction = Callable[[ReadRequest], Awaitable[ReadOutcome]]
Pages = dict[int, ScanReply]


class KeyLister:
    """Executes list requests by scanning the replicas and merging their pages."""

    def __init__(
        self, context: ProtocolContext, read: ReadFunction, topology: Callable[[], Topology], own_id: int
    ) -> None:
        self._context = context
        self._read = read
        self._topology = topology
        self._own_id = own_id

    async def page(self, request: ListRequest) -> ListOutcome:
        """Return one page of live keys, or the reason why the page cannot be read."""
        deadline_s = self._context.clock.monotonic_s() + request.timeout_s
        while True:
            topology = self._topology()
            needed = adjusted_quorum_size(request.level, topology.n, request.needed)
            outcome = await self._page(topology, replace(request, needed=needed), deadline_s)
            if not isinstance(outcome, ReplicasUnavailable) or self._topology() is topology:
                return outcome

    async def _page(self, topology: Topology, request: ListRequest, deadline_s: float) -> ListOutcome:
        targets = self._targets(topology, request)
        if isinstance(targets, ReplicasUnavailable):
            return targets
        is_local_only = targets == (self._own_id,)
        entries: list[ScanEntry] = []
        after = _start_of(request)
        replied = targets
        while True:
            pages = await self._scan(topology, targets, request, after, request.limit - len(entries), deadline_s)
            replied = tuple(pages)
            fewest_votes = _votes_below_quorum(topology, replied, request.needed)
            if (
                fewest_votes is not None and is_local_only
            ):  # The local scan failed, for example on a corrupt record: ask all nodes.
                is_local_only = False
                targets = self._all_alive(topology, request)
                if isinstance(targets, ReplicasUnavailable):
                    return targets
                continue
            if fewest_votes is not None:
                failure = TimedOut if self._context.clock.monotonic_s() >= deadline_s else ReplicasUnavailable
                return failure(request.needed, fewest_votes, topology.names(replied))
            keys, after = keys_of(pages)
            merged = await self._merge(topology, request, pages, keys, deadline_s)
            if not isinstance(merged, list):
                return merged
            space_left = request.limit - len(entries)
            names = topology.names(replied)
            if len(merged) > space_left:
                entries += merged[:space_left]
                return ListOk(entries, entries[-1].key, len(replied), names)
            entries += merged
            if after is None:
                return ListOk(entries, None, len(replied), names)
            if len(entries) == request.limit or (request.values and entries):
                return ListOk(entries, after, len(replied), names)

    def _targets(self, topology: Topology, request: ListRequest) -> tuple[int, ...] | ReplicasUnavailable:
        """Return the nodes to ask for a key listing.

        This node alone is enough if the request needs one reply and this node holds every partition. Otherwise all live
        nodes are asked.
        """
        peer_health = self._context.peer_health
        suffices = request.level is not Level.STRONG and request.needed == 1 and peer_health.is_readable(self._own_id)
        if suffices and _votes_below_quorum(topology, (self._own_id,), 1) is None:
            return (self._own_id,)
        return self._all_alive(topology, request)

    def _all_alive(self, topology: Topology, request: ListRequest) -> tuple[int, ...] | ReplicasUnavailable:
        peer_health = self._context.peer_health
        alive = tuple(member.node_id for member in topology.members if peer_health.is_readable(member.node_id))
        fewest_votes = _votes_below_quorum(topology, alive, request.needed)
        return (
            alive if fewest_votes is None else ReplicasUnavailable(request.needed, fewest_votes, topology.names(alive))
        )

    async def _scan(
        self,
        topology: Topology,
        targets: tuple[int, ...],
        request: ListRequest,
        after: bytes | None,
        limit: int,
        deadline_s: float,
    ) -> Pages:
        """Scan the target nodes, and return the page of each node that replies in time."""
        scan = self._context.for_epoch(topology.epoch, Scan(request.prefix, after, limit + SCAN_SLACK, request.values))
        loop = asyncio.get_running_loop()
        waiting: set[asyncio.Future[tuple[int, PeerResult]]] = set()
        for node_id in targets:
            future: asyncio.Future[tuple[int, PeerResult]] = loop.create_future()
            waiting.add(future)
            self._context.transport.send(node_id, scan, _reply_setter(future))
        replies = await self._collect(topology, request.needed, waiting, deadline_s)
        return {node_id: reply for node_id, reply in sorted(replies.items()) if isinstance(reply, ScanReply)}

    async def _collect(
        self, topology: Topology, needed: int, waiting: set[asyncio.Future[tuple[int, PeerResult]]], deadline_s: float
    ) -> dict[int, PeerResult]:
        """Wait for the replies to a scan. Slow nodes are awaited only while the other replies lack a quorum."""
        replies: dict[int, PeerResult] = {}
        now_s = began_s = self._context.clock.monotonic_s()
        while waiting and now_s < deadline_s:
            scanned = tuple(node_id for node_id, reply in replies.items() if isinstance(reply, ScanReply))
            if now_s - began_s >= SLOW_REPLICA_S and _votes_below_quorum(topology, scanned, needed) is None:
                break
            wait_s = min(SLOW_REPLICA_S, deadline_s - now_s)
            done, waiting = await asyncio.wait(waiting, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            replies.update(future.result() for future in done)
            now_s = self._context.clock.monotonic_s()
        return replies

    async def _merge(
        self, topology: Topology, request: ListRequest, pages: Pages, keys: list[bytes], deadline_s: float
    ) -> list[ScanEntry] | TimedOut | ReplicasUnavailable | NodeOverloaded:
        """Merge the replicas' pages into one sorted list with the current state of each key, without deleted or expired
        keys.
        """
        entries_by_node = {node_id: {entry.key: entry for entry in page.entries} for node_id, page in pages.items()}
        chosen: dict[bytes, ScanEntry | None] = {}
        needs_read: list[bytes] = []
        for key in keys:
            ballots = {
                node_id: _ballot(entries_by_node[node_id].get(key))
                for node_id in topology.replicas_of(key)
                if node_id in entries_by_node
            }
            ballot: int | None = max(ballots.values(), default=NONE)
            if request.level is Level.STRONG:
                ballot = shared_ballot(ballots, topology.majority, topology.votes_of(key))
                if ballot is None:
                    needs_read.append(key)
                    continue
            entry = next((entries_by_node[node_id].get(key) for node_id in ballots if ballots[node_id] == ballot), None)
            if request.level is not Level.STRONG and not (entry and is_intent(entry.record)):
                chosen[key] = None if entry is not None and is_expired(self._context, entry.record) else entry
            elif entry is not None and needs_read_back(self._context, entry.record):
                needs_read.append(key)
            else:
                chosen[key] = entry
        sizes = {
            key: max(entries[key].size for entries in entries_by_node.values() if key in entries) for key in needs_read
        }
        for chunk in in_chunks(needs_read, sizes, STRONG_READ_BYTES_MAX, STRONG_READS_AT_ONCE):
            outcomes = await asyncio.gather(*(self._read_one(key, request, deadline_s) for key in chunk))
            for key, outcome in zip(chunk, outcomes, strict=True):
                if not isinstance(outcome, ReadOk):
                    return outcome
                chosen[key] = _entry(key, outcome, request.values)
        return [entry for key in keys if (entry := chosen[key]) is not None and not entry.tombstone]

    def _read_one(self, key: bytes, request: ListRequest, deadline_s: float) -> Awaitable[ReadOutcome]:
        budget_s = max(deadline_s - self._context.clock.monotonic_s(), 0.001)
        return self._read(ReadRequest(key, request.level, request.needed, budget_s))


def _start_of(request: ListRequest) -> bytes | None:
    """Return the key after which the requested page starts."""
    if request.prefix:
        return request.after
    return max(request.after or b"", AFTER_INTERNAL_KEYS)


def _reply_setter(future: asyncio.Future[tuple[int, PeerResult]]) -> Callable[[int, PeerResult], None]:
    def on_reply(node_id: int, reply: PeerResult) -> None:
        if not future.done():
            future.set_result((node_id, reply))

    return on_reply


def _votes_below_quorum(topology: Topology, replied: tuple[int, ...], needed: int) -> int | None:
    """Return None if the nodes in `replied` form a quorum in every partition, and otherwise their lowest vote count."""
    node_ids = set(replied)
    fewest = min(
        votes(node_ids.intersection(replicas))
        for replicas, votes in zip(topology.replica_ids, topology.votes, strict=True)
    )
    return fewest if fewest < needed else None


def keys_of(pages: Pages) -> tuple[list[bytes], bytes | None]:
    """Merge the keys of several replicas' pages, up to the point that every page reaches.

    Return the sorted keys and the key at that point. That key is None if no page was truncated.
    """
    ends = [page.entries[-1].key for page in pages.values() if not page.complete and page.entries]
    end = min(ends, default=None)
    keys = {entry.key for page in pages.values() for entry in page.entries}
    return sorted(key for key in keys if end is None or key <= end), end


def _ballot(entry: ScanEntry | None) -> int:
    return entry.record.ballot if entry is not None else NONE


def _entry(key: bytes, found: ReadOk, values: bool) -> ScanEntry | None:
    record = found.record
    if record is None:
        return None
    size = len(record.value or b"")
    return ScanEntry(key, record if values else record.without_value(), size, record.value is None)
