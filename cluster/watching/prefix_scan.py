"""Compares the members' records under a prefix, for coverage.py.

A key is *settled* if its scanned replicas are a majority, and all hold one record that is neither an intent nor an
expired value. Nearly all keys are, and their ballots show it. The records, which cost several times as much to read,
are fetched only for the other keys.
"""

import asyncio
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass

from kvstore.cluster.coordination.reading.replica_inspector import merged_keys
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.protocol.messages.ranges import RangeReply, ReadRange
from kvstore.cluster.protocol.messages.replication import PeerResult, Scan, ScanReply
from kvstore.cluster.watching.peer_requests import READS_AT_ONCE, WatchRequester
from kvstore.storage.engine import ScanEntry
from kvstore.storage.keyspace import partition_of
from kvstore.storage.ranges import END_OF_KEYS, KeyRange, RangeBlock, RangeQuery

BLOCK_KEYS = 12_000
"""The size of a block of ballots. Each costs a round trip, and blocks the event loop for some milliseconds."""
PAGE_KEYS = 4_000
"""The size of a page of records, which takes about as long."""
TIMEOUT_S = 20.0
"""A scan that times out on busy members only starts again. The event feed notices sooner if they are unreachable."""


@dataclass
class PrefixScan:
    requester: WatchRequester
    prefix: bytes
    node_ids: Collection[int]
    """The members that have answered every request so far, or none if those are too few."""
    is_enough: Callable[..., bool]
    straggler_s: float
    on_unsettled: Callable[[bytes, Mapping[int, Mapping[bytes, ScanEntry]]], None]
    """Gets a key, and the records of each member in a range that includes it."""

    async def run(self) -> None:
        after: bytes | None = AFTER_INTERNAL_KEYS
        while after is not None:
            after = await self._scan_block(after)

    async def _scan_block(self, after: bytes) -> bytes | None:
        """Return the block's last key, or None at the end of the scan."""
        keys = KeyRange(self.prefix, self.prefix + END_OF_KEYS).after(after)
        query = RangeQuery(keys, scan_max=BLOCK_KEYS, wants_ballots=True, live_after_ms=self.requester.now_ms())
        blocks = {node_id: reply.block for node_id, reply in (await self._ask(ReadRange(query), RangeReply)).items()}
        if not blocks:
            return None
        last = keys.first_of(block.last for block in blocks.values())
        found = _unsettled(self.requester.services.topology(), blocks)
        unsettled = sorted(key for key in found if last is None or key <= last)
        if len(unsettled) > READS_AT_ONCE:
            await self._read_pages(after, unsettled[-1], found)
        else:
            await asyncio.gather(*(self._read_page(Scan(key, None, 1, values=False), [key]) for key in unsettled))
        return last

    async def _read_pages(self, after: bytes | None, last: bytes, wanted: Container[bytes]) -> None:
        while after is not None and after < last:
            after = await self._read_page(Scan(self.prefix, after, PAGE_KEYS, values=False), wanted)

    async def _read_page(self, scan: Scan, wanted: Container[bytes]) -> bytes | None:
        pages = await self._ask(scan, ScanReply)
        entries = {node_id: {entry.key: entry for entry in page.entries} for node_id, page in pages.items()}
        keys, last = merged_keys(pages)
        for key in filter(wanted.__contains__, keys):
            self.on_unsettled(key, entries)
        return last

    async def _ask[Reply](self, request: Scan | ReadRange, reply_type: type[Reply]) -> dict[int, Reply]:
        def replies_among(results: dict[int, PeerResult]) -> dict[int, Reply]:
            return {
                node_id: reply for node_id in self.node_ids if isinstance(reply := results.get(node_id), reply_type)
            }

        results = await broadcast(
            self.requester.services.context.transport,
            dict.fromkeys(self.node_ids, request),
            TIMEOUT_S,
            is_enough=lambda results: self.is_enough(*replies_among(results)),
            stragglers_s=self.straggler_s,
        )
        replies = replies_among(results)
        self.node_ids = list(replies) if self.is_enough(*replies) else []
        return replies if self.node_ids else {}


def _unsettled(topology: Topology, blocks: Mapping[int, RangeBlock]) -> set[bytes]:
    quorums = []
    for replica_ids, votes in zip(topology.replica_ids, topology.votes, strict=True):
        node_ids = [node_id for node_id in replica_ids if node_id in blocks]
        quorums.append(
            [blocks[node_id].ballots for node_id in node_ids] if votes(node_ids) >= topology.majority else []
        )
    first, *others = (block.ballots for block in blocks.values())
    candidates: Iterable[bytes]
    if all(len(quorum) == len(blocks) for quorum in quorums):
        candidates = {key for other in others for key, _ in first.items() ^ other.items()}
    else:
        candidates = set(first).union(*others)
    unsettled = {key for block in blocks.values() for key in block.undecided}
    for key in candidates:
        if len({ballots.get(key) for ballots in quorums[partition_of(key, topology.partitions)]}) != 1:
            unsettled.add(key)
    return unsettled
