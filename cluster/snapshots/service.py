"""Takes a snapshot of the cluster and reads its pages. It keeps no state, so any node can continue reading a snapshot.

All members pause their commits, and therefore all acknowledgements, until the last member has paused. At that moment
the members hold what a power failure of all nodes would have left: every acknowledged write, and no write that was sent
later. Each member preserves that state while the snapshot is read (preimages.py).

A page is read like a block of a listing: one replica sends the rows, and the others send digests. All replicas take
part, because a backup includes a weak write that only one of them has. If a digest differs, every replica sends
its records for that page.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from msgspec import Struct

from kvstore.cluster.coordination.reading.range_comparison import Blocks, choose_quorums, merge_by_digest
from kvstore.cluster.coordination.reading.range_reader import read_aligned
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.patches import beneath_patches
from kvstore.cluster.model.snapshot_bodies import Snapshot
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.protocol.acceptor import newest
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.protocol.messages.replication import PeerResult, Unhealthy
from kvstore.cluster.protocol.messages.snapshots import (
    BackupRequest,
    DropSnapshot,
    PauseCommits,
    ReadSnapshot,
    ReadSnapshotRange,
    ReadSnapshotReply,
    ResumeCommits,
    SnapshotRangeReply,
)
from kvstore.cluster.protocol.reader import shared_ballot
from kvstore.cluster.snapshots.errors import SnapshotGone, TooFewReplicas
from kvstore.cluster.snapshots.preimages import PAUSE_S_MAX, SNAPSHOT_GONE
from kvstore.storage.ballot import NONE
from kvstore.storage.ranges import END_OF_KEYS, KeyRange, RangeQuery, key_of
from kvstore.storage.record import Record

PAUSED_STRAGGLERS_S = 0.25
"""How long a snapshot waits for the remaining members once a quorum has paused its writes.

The time is short because client writes are blocked meanwhile.
"""
STRAGGLERS_S = 2.0
"""How long a snapshot waits for the remaining members once a quorum has replied, while writes are not blocked.

The wait is worthwhile because a slow member may have weak writes that no other member has.
"""
REPLY_TIMEOUT_S = 15.0
"""The timeout for the members' replies to ResumeCommits and ReadSnapshot."""


PAGE_KEYS = 4_000
"""The maximum number of keys with values in a page that is read by digest."""


class SnapshotEntries(Struct, frozen=True):
    entries: list[SnapshotEntry]
    """The keys that have a value or fencing tokens, in key order."""
    last: bytes | None
    """The last key that the page covers, or None if this is the final page."""
    absent: tuple[str, ...]
    """The names of the members that did not contribute to the page."""


class SnapshotService:
    """Takes, reads and drops cluster-wide snapshots by sending requests to all members."""

    def __init__(self, services: NodeServices) -> None:
        self._context = services.context
        self._topology = services.topology
        self._services = services

    async def take(self) -> Snapshot:
        """Take a snapshot of the whole cluster. Raises SnapshotError if any partition lacks a majority."""
        name = self._context.random.randbytes(16).hex()
        topology = self._topology()
        participants = self._live_members()
        resumed: dict[int, Any] = {}
        try:
            paused = await self._request_from_quorum(topology, participants, PauseCommits(name, topology.epoch))
            moment_ms = self._context.ballots.cluster_time_ms()
            self._services.notify(participants - paused.keys(), DropSnapshot(name))
            resumed = await self._request_from_quorum(topology, paused, ResumeCommits(name))
        finally:
            self._services.notify(participants - resumed.keys(), DropSnapshot(name))
        return Snapshot(name, moment_ms, topology.cluster_id, max(ack.values for ack in resumed.values()), topology.n)

    async def page(self, name: str, after: bytes, limit: int = PAGE_KEYS) -> SnapshotEntries:
        """Return the snapshot's next page after the key `after`, with up to about `limit` keys.

        Raises SnapshotGone or TooFewReplicas if any partition lacks a majority.
        """
        topology = self._topology()
        if (page := await self._page_by_digest(topology, name, after, limit)) is not None:
            return page
        read = ReadSnapshot(name, topology.epoch, after, limit)
        pages: dict[int, ReadSnapshotReply] = await self._request_from_quorum(topology, self._live_members(), read)
        last = min((page.last for page in pages.values() if page.last is not None), default=None)
        keys = sorted({key for page in pages.values() for key in page.records if last is None or key <= last})
        entries = _choose_entries(keys, {node_id: page.records for node_id, page in pages.items()}, topology)
        return SnapshotEntries(entries, last, topology.names(sorted(topology.by_node_id.keys() - pages)))

    async def _page_by_digest(self, topology: Topology, name: str, after: bytes, limit: int) -> SnapshotEntries | None:
        """Return the page if all replicas that have the snapshot agree on it, and otherwise None."""
        members = sorted(self._live_members(), key=lambda node_id: node_id != self._services.node_id)
        keys = KeyRange(b"", END_OF_KEYS).after(after)
        query = RangeQuery(keys, limit, SCAN_VALUE_BYTES_MAX, wants_rows=True, wants_fenced_keys=True)
        records: dict[int, dict[bytes, Record]] = {}

        async def ask(queries: Mapping[int, RangeQuery]) -> Blocks | None:
            def is_enough(replies: dict[int, PeerResult]) -> bool:
                return _has_all_majorities(topology, {*members} - (queries.keys() - replies.keys()))

            requests = {node_id: ReadSnapshotRange(name, topology.epoch, one) for node_id, one in queries.items()}
            replies = await broadcast(
                self._context.transport, requests, REPLY_TIMEOUT_S, is_enough=is_enough, stragglers_s=STRAGGLERS_S
            )
            blocks = {}
            for node_id, reply in replies.items():
                if not isinstance(reply, SnapshotRangeReply):
                    members.remove(node_id)
                elif reply.block is not None:
                    blocks[node_id] = reply.block
                    records[node_id] = reply.records
            return blocks if len(blocks) == len(queries) else None

        while _has_all_majorities(topology, members) and (quorums := choose_quorums(topology, members, None)):
            members_before = len(members)
            records.clear()
            if (aligned := await read_aligned(ask, quorums, query)) is None:
                if len(members) < members_before:
                    continue  # A member does not have the snapshot, but the others may be enough.
                return None
            if (block := merge_by_digest(aligned[0], quorums, keys, aligned[1])) is None:
                return None
            entries = [
                SnapshotEntry(row.key, row.version, row.value, row.content_type, row.expires_at_ms)
                for row in block.rows
            ]
            if block.undecided:
                entries = sorted(entries + _choose_entries(block.undecided, records, topology), key=key_of)
            return SnapshotEntries(entries, block.last, topology.names(sorted(topology.by_node_id.keys() - members)))
        return None

    def drop(self, name: str, *, is_saved: bool) -> None:
        """Tell all members to discard a snapshot. A member that misses the request drops it after an idle timeout."""
        self._services.notify(self._live_members(), DropSnapshot(name, is_saved))

    def _live_members(self) -> set[int]:
        return set(filter(self._context.transport.is_alive, self._topology().by_node_id))

    async def _request_from_quorum(
        self, topology: Topology, node_ids: Collection[int], request: BackupRequest
    ) -> dict[int, Any]:
        """Send a request to the given nodes, and return the successful replies by node id.

        Raises SnapshotGone or TooFewReplicas unless those replies come from a majority of every partition's replicas.
        """

        def accepted(replies: dict[int, PeerResult]) -> dict[int, PeerResult]:
            return {node_id: reply for node_id, reply in replies.items() if isinstance(reply, request.reply_type)}

        def is_enough(replies: dict[int, PeerResult]) -> bool:
            return _has_all_majorities(topology, accepted(replies))

        transport = self._context.transport
        is_pause = isinstance(request, PauseCommits)
        timeout_s = PAUSE_S_MAX * 0.75 if is_pause else REPLY_TIMEOUT_S
        stragglers_s = PAUSED_STRAGGLERS_S if is_pause else STRAGGLERS_S
        requests = dict.fromkeys(node_ids, request)
        replies = await broadcast(transport, requests, timeout_s, is_enough=is_enough, stragglers_s=stragglers_s)
        if is_enough(replies):
            return accepted(replies)
        missing = sorted(topology.by_node_id.keys() - accepted(replies))
        reasons = "; ".join(f"{topology.name_of(node)}: {_failure_reason(replies.get(node))}" for node in missing)
        may_have_it = [node_id for node_id in topology.by_node_id if replies.get(node_id) != SNAPSHOT_GONE]
        raise TooFewReplicas(reasons) if _has_all_majorities(topology, may_have_it) else SnapshotGone(reasons)


def _failure_reason(reply: PeerResult | None) -> str:
    return reply.reason if isinstance(reply, Unhealthy) else "it did not reply"


def _choose_entries(
    keys: Iterable[bytes], pages: Mapping[int, Mapping[bytes, Record]], topology: Topology
) -> list[SnapshotEntry]:
    """Return the entries of the keys, given the records of each member. Keys that are equal to absent are left out."""
    records = ((key, _choose_record(key, pages, topology)) for key in keys)
    entries = (SnapshotEntry.from_record(key, record) for key, record in records if record is not None)
    return [entry for entry in entries if not entry.is_empty]


def _choose_record(key: bytes, pages: Mapping[int, Mapping[bytes, Record]], topology: Topology) -> Record | None:
    """Choose a key's record as a strong read would: the record that a majority holds, or else the newest one.

    A newer weak write wins even if only one replica has it, but goes beneath later patches.
    """
    held = {node_id: pages[node_id].get(key) for node_id in topology.replicas_of(key) if node_id in pages}
    copies = list(held.values())
    if copies.count(copies[0]) == len(copies):
        return copies[0]
    ballots = {node_id: record.ballot if record else NONE for node_id, record in held.items()}
    shared = shared_ballot(ballots, topology.majority, topology.votes_of(key))
    records = list(filter(None, copies))
    chosen = newest([copy for copy in records if shared in (None, copy.ballot)])
    weak = [copy for copy in records if copy.weak]
    if missed := newest([copy for copy in weak if not chosen or copy.version > chosen.value_version]):
        chosen = (chosen and beneath_patches(missed, chosen)) or missed
    for copy in records:
        chosen = chosen and chosen.with_fences(copy.fences)
    return chosen


def _has_all_majorities(topology: Topology, node_ids: Iterable[int]) -> bool:
    """Return True if `node_ids` includes a majority of the replicas of every partition."""
    return min(topology.votes_by_partition(node_ids)) >= topology.majority
