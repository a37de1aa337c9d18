"""Copies: what each replica holds, side by side, for people who look inside.

These are questions to each replica, not reads: they need no majority, and nothing is settled or repaired by them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.reading.listing import AFTER_INTERNAL_KEYS, keys_of
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.intents import visible_record
from kvstore.cluster.protocol.messages import PeerResult, ReadRecord, RecordReply, Scan, ScanReply, Unhealthy
from kvstore.storage.engine import ScanEntry
from kvstore.storage.keyspace import partition_of

RECHECK_DELAY_S = 0.5
"""A replica that is behind gets so long for a write that is on its way. A version's age does not tell whether one is:
its ballot may have been prepared a minute before."""

State = Literal["value", "deleted", "expired", "absent", "unfit", "unreachable"]
Agreement = Literal["same", "changing", "different", "unknown"]


class ReplicaCopy(NamedTuple):
    """One replica's own answer about a key."""

    node: str
    state: State
    entry: ScanEntry | None = None

    @property
    def has_replied(self) -> bool:
        """Whether the replica has said what it holds."""
        return self.state not in ("unfit", "unreachable")

    @property
    def version(self) -> int | None:
        """Of the value that a reader would get there; None where he would get none."""
        return self.entry.record.version if self.entry is not None and self.state == "value" else None


class KeyComparison(NamedTuple):
    """The copies of one key."""

    key: bytes
    partition: int
    copies: list[ReplicaCopy]
    behind: list[ReplicaCopy]
    """Those that would show a reader something else than the one with the highest ballot does."""
    agreement: Agreement


class ComparisonPage(NamedTuple):
    """Keys in byte order, deleted ones too."""

    keys: list[KeyComparison]
    next_after: bytes | None
    unresponsive: tuple[str, ...]


def compare(key: bytes, partition: int, copies: list[ReplicaCopy]) -> KeyComparison:
    """Deleted, expired and absent are the same to readers, and so they are here."""
    versions = {copy.entry.record.ballot: copy.version for copy in copies if copy.entry is not None}
    newest = max(versions, default=0)
    behind = [copy for copy in copies if copy.has_replied and copy.version != versions.get(newest)]
    if behind:
        return KeyComparison(key, partition, copies, behind, "changing")
    return KeyComparison(key, partition, copies, [], "same" if all(copy.has_replied for copy in copies) else "unknown")


def confirm(first: KeyComparison | None, second: KeyComparison) -> KeyComparison:
    """The second look. Replicas differ where one was behind at both, and has not moved in between."""
    is_stuck = first is not None and any(copy in first.behind for copy in second.behind)
    return second._replace(agreement="different") if is_stuck else second


class ReplicaInspector:
    """Asks replicas what they hold. Those to which a partition is still moving are left out."""

    def __init__(self, context: ProtocolContext, topology: Callable[[], Topology]) -> None:
        self._context = context
        self._topology = topology

    async def inspect_key(self, key: bytes, timeout_s: float) -> KeyComparison:
        """With their values; of a key that a transaction holds, those from before it."""
        first = await self._look_at_key(key, timeout_s / 2)
        if not first.behind:
            return first
        await asyncio.sleep(RECHECK_DELAY_S)
        return confirm(first, await self._look_at_key(key, timeout_s / 2))

    async def _look_at_key(self, key: bytes, timeout_s: float) -> KeyComparison:
        topology = self._topology()
        now_ms = self._context.clock.wall_ms()
        partition = partition_of(key, topology.partitions)
        answers = await self._ask(topology.owners[partition], ReadRecord(key, value=True), timeout_s)
        copies = []
        for node_id, answer in answers.items():
            record = visible_record(answer.record) if isinstance(answer, RecordReply) else None
            entry = ScanEntry.from_record(key, record, values=True) if record is not None and record.version else None
            copies.append(_copy(topology.name_of(node_id), answer, entry, now_ms))
        return compare(key, partition, copies)

    async def page(self, prefix: bytes, after: bytes, limit: int, timeout_s: float) -> ComparisonPage:
        """Of at most `limit` keys of applications, without their values."""
        scan = Scan(prefix, max(after, AFTER_INTERNAL_KEYS), limit, values=False)
        first = await self._look_at_page(scan, timeout_s / 2)
        suspects = {one.key: one for one in first.keys if one.behind}
        if not suspects:
            return first
        await asyncio.sleep(RECHECK_DELAY_S)
        second = await self._look_at_page(scan, timeout_s / 2)
        return second._replace(keys=[confirm(suspects.get(one.key), one) for one in second.keys])

    async def _look_at_page(self, scan: Scan, timeout_s: float) -> ComparisonPage:
        topology = self._topology()
        now_ms = self._context.clock.wall_ms()
        answers = await self._ask(topology.by_node_id, scan, timeout_s)
        pages = {node_id: answer for node_id, answer in answers.items() if isinstance(answer, ScanReply)}
        entries = {(node_id, entry.key): entry for node_id, page in pages.items() for entry in page.entries}

        def compared(key: bytes) -> KeyComparison:
            partition = partition_of(key, topology.partitions)
            node_ids = topology.owners[partition]
            copies = [
                _copy(topology.name_of(node_id), answers[node_id], entries.get((node_id, key)), now_ms)
                for node_id in node_ids
            ]
            return compare(key, partition, copies)

        keys, end = keys_of(pages)
        if len(keys) > scan.limit:
            keys, end = keys[: scan.limit], keys[scan.limit - 1]
        unheard = topology.names(node_id for node_id in answers if node_id not in pages)
        return ComparisonPage([*map(compared, keys)], end, unheard)

    async def _ask(
        self, node_ids: Iterable[int], request: ReadRecord | Scan, timeout_s: float
    ) -> dict[int, PeerResult | None]:
        """None of those that seem to be away."""
        transport = self._context.transport
        unasked = dict.fromkeys(node_ids)
        alive = list(filter(transport.is_alive, unasked))
        return unasked | await broadcast(transport, dict.fromkeys(alive, request), timeout_s)


def _copy(node: str, answer: PeerResult | None, entry: ScanEntry | None, now_ms: int) -> ReplicaCopy:
    if not isinstance(answer, RecordReply | ScanReply):
        return ReplicaCopy(node, "unfit" if isinstance(answer, Unhealthy) else "unreachable")
    if entry is None:
        return ReplicaCopy(node, "absent")
    if entry.tombstone:
        return ReplicaCopy(node, "deleted", entry)
    return ReplicaCopy(node, "expired" if entry.record.is_expired(now_ms) else "value", entry)
