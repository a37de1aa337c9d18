"""Reads a key range from a node without RANGE_PROTOCOL, which understands only Scan requests."""

from __future__ import annotations

from kvstore.cluster.model.keys import common_prefix_length
from kvstore.cluster.protocol.messages.replication import Scan, ScanReply
from kvstore.storage.ranges import RangeBlock, RangeQuery, block_of


def as_scan(query: RangeQuery) -> Scan:
    start = query.keys.start
    after = None
    if start:  # Keys never contain 0xFF, so no key lies between `after` and `start`.
        after = start[:-1] + bytes([start[-1] - 1, 0xFF]) if start[-1] else start[:-1]
    return Scan(start[: common_prefix_length(start, query.keys.end)], after, query.limit, query.bytes_max > 0)


def as_block(reply: ScanReply, query: RangeQuery) -> RangeBlock:
    """Convert an older node's page of records to the block that a current node would have sent."""
    entries = [entry for entry in reply.entries if entry.key in query.keys]
    block = block_of(entries, query)
    if block.last is None and not reply.complete and len(entries) == len(reply.entries):
        block.last = entries[-1].key
    return block
