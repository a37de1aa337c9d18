"""Shows what each replica holds for a key, side by side, for operators who inspect the cluster.

These queries are not reads. They need no quorum, and they neither commit nor repair anything.
"""

import asyncio
from collections.abc import Callable
from typing import Literal, NamedTuple

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import ask_live_nodes
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.intents import visible_record
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.protocol.messages.replication import (
    PeerResult,
    ReadRecord,
    RecordReply,
    Scan,
    ScanReply,
    Unhealthy,
)
from kvstore.storage.engine import ScanEntry
from kvstore.storage.keyspace import partition_of

RECHECK_DELAY_S = 0.5
"""How long a lagging replica gets to receive a write in flight before it is reported as different.

The age of a version does not show whether its write is still in flight, because the ballot may have been prepared a
minute earlier.
"""

State = Literal["value", "deleted", "expired", "absent", "unfit", "unreachable"]
Agreement = Literal["same", "changing", "different", "unknown"]


class ReplicaCopy(NamedTuple):
    """The state of one key on one replica, as that replica reported it."""

    node: str
    state: State
    entry: ScanEntry | None = None

    @property
    def has_replied(self) -> bool:
        """True if the replica has reported what it holds for the key."""
        return self.state not in ("unfit", "unreachable")

    @property
    def version(self) -> int | None:
        """The version of the value that a read from this replica would return, or None if it would return no value."""
        return self.entry.record.version if self.entry is not None and self.state == "value" else None


class KeyComparison(NamedTuple):
    """The state of one key on each of its replicas, and whether the replicas agree."""

    key: bytes
    partition: int
    copies: list[ReplicaCopy]
    behind: list[ReplicaCopy]
    """The replicas that are out of date: a read from them would differ from a read from the most up-to-date replica."""
    agreement: Agreement


class ComparisonPage(NamedTuple):
    """A page of per-key replica comparisons in byte order, including deleted keys."""

    keys: list[KeyComparison]
    next_after: bytes | None
    unresponsive: tuple[str, ...]


def compare(key: bytes, partition: int, copies: list[ReplicaCopy]) -> KeyComparison:
    """Compare the replicas of a key. Deleted, expired and absent count as equal, as they do for a read."""
    versions = {copy.entry.record.ballot: copy.version for copy in copies if copy.entry is not None}
    newest = max(versions, default=0)
    behind = [copy for copy in copies if copy.has_replied and copy.version != versions.get(newest)]
    if behind:
        return KeyComparison(key, partition, copies, behind, "changing")
    return KeyComparison(key, partition, copies, [], "same" if all(copy.has_replied for copy in copies) else "unknown")


def confirm(first: KeyComparison | None, second: KeyComparison) -> KeyComparison:
    """Combine two successive comparisons of a key's replicas.

    The result is "different" if a replica was out of date both times and did not change in between.
    """
    is_stuck = first is not None and any(copy in first.behind for copy in second.behind)
    return second._replace(agreement="different") if is_stuck else second


class ReplicaInspector:
    """Asks replicas what they hold and compares the replies. It skips nodes that are still receiving a partition."""

    def __init__(self, context: ProtocolContext, topology: Callable[[], Topology]) -> None:
        self._context = context
        self._topology = topology

    async def inspect_key(self, key: bytes, timeout_s: float) -> KeyComparison:
        """Compare the replicas of one key, with values. A key that a transaction has locked shows its old value."""
        first = await self._compare_key(key, timeout_s / 2)
        if not first.behind:
            return first
        await asyncio.sleep(RECHECK_DELAY_S)
        return confirm(first, await self._compare_key(key, timeout_s / 2))

    async def _compare_key(self, key: bytes, timeout_s: float) -> KeyComparison:
        topology = self._topology()
        now_ms = self._context.clock.wall_ms()
        partition = partition_of(key, topology.partitions)
        read = ReadRecord(key, value=True)
        replies = await ask_live_nodes(self._context.transport, topology.owners[partition], read, timeout_s)
        copies = []
        for node_id, reply in replies.items():
            record = visible_record(reply.record) if isinstance(reply, RecordReply) else None
            entry = ScanEntry.from_record(key, record, values=True) if record is not None and record.version else None
            copies.append(_copy(topology.name_of(node_id), reply, entry, now_ms))
        return compare(key, partition, copies)

    async def page(self, prefix: bytes, after: bytes, limit: int, timeout_s: float) -> ComparisonPage:
        """Compare the replicas of at most `limit` application keys, without their values."""
        scan = Scan(prefix, max(after, AFTER_INTERNAL_KEYS), limit, values=False)
        first = await self._compare_page(scan, timeout_s / 2)
        suspects = {comparison.key: comparison for comparison in first.keys if comparison.behind}
        if not suspects:
            return first
        await asyncio.sleep(RECHECK_DELAY_S)
        second = await self._compare_page(scan, timeout_s / 2)
        return second._replace(keys=[confirm(suspects.get(comparison.key), comparison) for comparison in second.keys])

    async def _compare_page(self, scan: Scan, timeout_s: float) -> ComparisonPage:
        topology = self._topology()
        now_ms = self._context.clock.wall_ms()
        replies = await ask_live_nodes(self._context.transport, topology.by_node_id, scan, timeout_s)
        pages = {node_id: reply for node_id, reply in replies.items() if isinstance(reply, ScanReply)}
        entries = {(node_id, entry.key): entry for node_id, page in pages.items() for entry in page.entries}

        def compare_one(key: bytes) -> KeyComparison:
            partition = partition_of(key, topology.partitions)
            node_ids = topology.owners[partition]
            copies = [
                _copy(topology.name_of(node_id), replies[node_id], entries.get((node_id, key)), now_ms)
                for node_id in node_ids
            ]
            return compare(key, partition, copies)

        keys, end = merged_keys(pages)
        if len(keys) > scan.limit:
            end = keys[scan.limit - 1]
            keys = keys[: scan.limit]
        unresponsive = topology.names(node_id for node_id in replies if node_id not in pages)
        return ComparisonPage([*map(compare_one, keys)], end, unresponsive)


def _copy(node: str, reply: PeerResult | None, entry: ScanEntry | None, now_ms: int) -> ReplicaCopy:
    if not isinstance(reply, RecordReply | ScanReply):
        return ReplicaCopy(node, "unfit" if isinstance(reply, Unhealthy) else "unreachable")
    if entry is None:
        return ReplicaCopy(node, "absent")
    if entry.tombstone:
        return ReplicaCopy(node, "deleted", entry)
    return ReplicaCopy(node, "expired" if entry.record.is_expired(now_ms) else "value", entry)


def merged_keys(pages: dict[int, ScanReply]) -> tuple[list[bytes], bytes | None]:
    """Merge the keys of several replicas' pages, up to the point that every page reaches.

    Return the sorted keys and the key at that point. That key is None if no page was truncated.
    """
    ends = [page.entries[-1].key for page in pages.values() if not page.complete and page.entries]
    end = min(ends, default=None)
    keys = {entry.key for page in pages.values() for entry in page.entries}
    return sorted(key for key in keys if end is None or key <= end), end
