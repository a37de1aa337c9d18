"""Listings: pages of keys, merged from what the replicas hold.

Every live node is asked for the same page of its own keys, tombstones included. A merged page ends at the smallest
last key of a page that was cut short, for behind it somebody has said nothing yet. A key counts as heard when enough
nodes of its replica set have answered, whether they hold it or not.

strong: a key whose majority agrees on one ballot is as a strong read would have shown it; any other key, and one whose
value has expired, is read by a strong read of its own. weak, eventual: the newest of what was heard, unless it has
expired. A page is not a snapshot.

Keys that begin with NUL are this store's own (locks, votes). No application's does, so its listings begin behind them;
whoever wants them asks for a prefix that begins so.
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
"""Keys are UTF-8: no key that begins with NUL comes behind this one, and every other does."""
SCAN_SLACK = 16
"""Asked for beyond the page's limit, so that a few tombstones don't cost another round."""
STRONG_READS_AT_ONCE = 32
STRONG_READ_BYTES_MAX = 4 << 20
"""A strong read fetches the value, even for a listing that does not show it."""

Read = Callable[[ReadRequest], Awaitable[ReadOutcome]]
Pages = dict[int, ScanReply]


class KeyLister:
    """Answers list requests."""

    def __init__(self, context: ProtocolContext, read: Read, topology: Callable[[], Topology], own_id: int) -> None:
        self._context = context
        self._read = read
        self._topology = topology
        self._own_id = own_id

    async def page(self, request: ListRequest) -> ListOutcome:
        """One page of live keys, or why there is none."""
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
        is_alone = targets == (self._own_id,)
        entries: list[ScanEntry] = []
        after = _start_of(request)
        heard = targets
        while True:
            pages = await self._scan(topology, targets, request, after, request.limit - len(entries), deadline_s)
            heard = tuple(pages)
            short = _partition_short_of(topology, heard, request.needed)
            if short is not None and is_alone:  # what it holds of this page is damaged: the others are asked, too
                is_alone = False
                targets = self._all_alive(topology, request)
                if isinstance(targets, ReplicasUnavailable):
                    return targets
                continue
            if short is not None:
                refusal = TimedOut if self._context.clock.monotonic_s() >= deadline_s else ReplicasUnavailable
                return refusal(request.needed, short, topology.names(heard))
            keys, after = keys_of(pages)
            merged = await self._merge(topology, request, pages, keys, deadline_s)
            if not isinstance(merged, list):
                return merged
            room = request.limit - len(entries)
            names = topology.names(heard)
            if len(merged) > room:
                entries += merged[:room]
                return ListOk(entries, entries[-1].key, len(heard), names)
            entries += merged
            if after is None:
                return ListOk(entries, None, len(heard), names)
            if len(entries) == request.limit or (request.values and entries):
                return ListOk(entries, after, len(heard), names)

    def _targets(self, topology: Topology, request: ListRequest) -> tuple[int, ...] | ReplicasUnavailable:
        """Whom to ask: this node alone where it may, holds everything and one answer is enough, else all that live."""
        roster = self._context.peer_health
        suffices = request.level is not Level.STRONG and request.needed == 1 and roster.is_readable(self._own_id)
        if suffices and _partition_short_of(topology, (self._own_id,), 1) is None:
            return (self._own_id,)
        return self._all_alive(topology, request)

    def _all_alive(self, topology: Topology, request: ListRequest) -> tuple[int, ...] | ReplicasUnavailable:
        roster = self._context.peer_health
        alive = tuple(m.node_id for m in topology.members if roster.is_readable(m.node_id))
        short = _partition_short_of(topology, alive, request.needed)
        return alive if short is None else ReplicasUnavailable(request.needed, short, topology.names(alive))

    async def _scan(
        self,
        topology: Topology,
        targets: tuple[int, ...],
        request: ListRequest,
        after: bytes | None,
        limit: int,
        deadline_s: float,
    ) -> Pages:
        """The page of each target that answers in time."""
        scan = self._context.for_epoch(topology.epoch, Scan(request.prefix, after, limit + SCAN_SLACK, request.values))
        loop = asyncio.get_running_loop()
        waiting: set[asyncio.Future[tuple[int, PeerResult]]] = set()
        for node_id in targets:
            future: asyncio.Future[tuple[int, PeerResult]] = loop.create_future()
            waiting.add(future)
            self._context.transport.send(node_id, scan, _answering(future))
        answers = await self._collect(topology, request.needed, waiting, deadline_s)
        return {node_id: answer for node_id, answer in sorted(answers.items()) if isinstance(answer, ScanReply)}

    async def _collect(
        self, topology: Topology, needed: int, waiting: set[asyncio.Future[tuple[int, PeerResult]]], deadline_s: float
    ) -> dict[int, PeerResult]:
        """Waits for all, but for the slow ones only as long as the others don't suffice."""
        answers: dict[int, PeerResult] = {}
        now_s = began_s = self._context.clock.monotonic_s()
        while waiting and now_s < deadline_s:
            scanned = tuple(node_id for node_id, answer in answers.items() if isinstance(answer, ScanReply))
            if now_s - began_s >= SLOW_REPLICA_S and _partition_short_of(topology, scanned, needed) is None:
                break
            wait_s = min(SLOW_REPLICA_S, deadline_s - now_s)
            done, waiting = await asyncio.wait(waiting, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            answers.update(future.result() for future in done)
            now_s = self._context.clock.monotonic_s()
        return answers

    async def _merge(
        self, topology: Topology, request: ListRequest, pages: Pages, keys: list[bytes], deadline_s: float
    ) -> list[ScanEntry] | TimedOut | ReplicasUnavailable | NodeOverloaded:
        """The live entry of each key, in order."""
        held = {node_id: {entry.key: entry for entry in page.entries} for node_id, page in pages.items()}
        chosen: dict[bytes, ScanEntry | None] = {}
        doubtful: list[bytes] = []
        for key in keys:
            ballots = {
                node_id: _ballot(held[node_id].get(key)) for node_id in topology.replicas_of(key) if node_id in held
            }
            ballot: int | None = max(ballots.values(), default=NONE)
            if request.level is Level.STRONG:
                ballot = shared_ballot(ballots, topology.majority, topology.votes_of(key))
                if ballot is None:
                    doubtful.append(key)
                    continue
            entry = next((held[node_id].get(key) for node_id in ballots if ballots[node_id] == ballot), None)
            if request.level is not Level.STRONG and not (entry and is_intent(entry.record)):
                chosen[key] = None if entry is not None and is_expired(self._context, entry.record) else entry
            elif entry is not None and needs_read_back(self._context, entry.record):
                doubtful.append(key)
            else:
                chosen[key] = entry
        sizes = {key: max(entries[key].size for entries in held.values() if key in entries) for key in doubtful}
        for some in in_chunks(doubtful, sizes, STRONG_READ_BYTES_MAX, STRONG_READS_AT_ONCE):
            outcomes = await asyncio.gather(*(self._read_one(key, request, deadline_s) for key in some))
            for key, outcome in zip(some, outcomes, strict=True):
                if not isinstance(outcome, ReadOk):
                    return outcome
                chosen[key] = _entry(key, outcome, request.values)
        return [entry for key in keys if (entry := chosen[key]) is not None and not entry.tombstone]

    def _read_one(self, key: bytes, request: ListRequest, deadline_s: float) -> Awaitable[ReadOutcome]:
        budget_s = max(deadline_s - self._context.clock.monotonic_s(), 0.001)
        return self._read(ReadRequest(key, request.level, request.needed, budget_s))


def _start_of(request: ListRequest) -> bytes | None:
    """Behind which key the page begins."""
    if request.prefix:
        return request.after
    return max(request.after or b"", AFTER_INTERNAL_KEYS)


def _answering(future: asyncio.Future[tuple[int, PeerResult]]) -> Callable[[int, PeerResult], None]:
    def on_answer(node_id: int, answer: PeerResult) -> None:
        if not future.done():
            future.set_result((node_id, answer))

    return on_answer


def _partition_short_of(topology: Topology, heard: tuple[int, ...], needed: int) -> int | None:
    """The smallest number of replicas heard of any partition, if that is below `needed`; else None."""
    node_ids = set(heard)
    fewest = min(
        votes(node_ids.intersection(its)) for its, votes in zip(topology.replica_ids, topology.votes, strict=True)
    )
    return fewest if fewest < needed else None


def keys_of(pages: Pages) -> tuple[list[bytes], bytes | None]:
    """The keys that all pages cover, in order, and where they end; None when nobody has more."""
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
