"""Pure functions that compare the replicas' rows in one block of a partition, and decide how each key is copied.

One old replica lists the rows of a block, and the other old replicas send only a digest of their own list. A replica
whose digest matches would have sent exactly the same list, so the digest leads to the same decisions as its rows.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from hashlib import sha256

import msgspec

from kvstore.cluster.protocol.messages.rebalancing import ListPartitionReply
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.storage.engine import RowSummary

Rows = Mapping[bytes, RowSummary]
Copies = dict[tuple[int, tuple[int, ...]], list[RowSummary]]
"""The rows to copy, grouped by the id of the source replica and the ids of the replicas that lack the rows."""


def block_digest(rows: Sequence[RowSummary], complete: bool) -> bytes:
    """Return a digest of a block of rows, and of whether the partition ends with that block.

    The digest covers every field of every row: the ballots, the promise, the fencing tokens and the request log. It
    includes tombstones and keys that have only a promise.
    """
    return sha256(msgspec.msgpack.encode((rows, complete))).digest()


def expand_digests(
    pages: Mapping[int, ListPartitionReply], listed: ListPartitionReply
) -> dict[int, ListPartitionReply]:
    """Return the pages whose rows are known, by node id. A page whose digest matches `listed` gets its rows."""
    digest = block_digest(listed.rows, listed.complete)
    return {
        node_id: page if page.digest is None else msgspec.structs.replace(page, rows=listed.rows)
        for node_id, page in pages.items()
        if page.digest in (None, digest)
    }


def rows_up_to(pages: Mapping[int, ListPartitionReply], end: RowPosition | None) -> dict[int, Rows]:
    """Return each replica's rows up to the position `end`, by key. Pages that share a list also share the result."""
    by_list: dict[int, Rows] = {}
    for page in pages.values():
        if id(page.rows) not in by_list:
            count = len(page.rows) if end is None else bisect_right(page.rows, end, key=position_of)
            by_list[id(page.rows)] = {row.key: row for row in page.rows[:count]}
    return {node_id: by_list[id(page.rows)] for node_id, page in pages.items()}


def plan_copies(sources: Mapping[int, Rows], targets: Mapping[int, Rows], preferred: int) -> tuple[Copies, list[bytes]]:
    """Split a block of keys into those that can be copied and those that need a consensus round.

    Args:
        sources: The rows of each old replica, by node id.
        targets: The rows of each new replica, by node id.
        preferred: The id of the old replica to copy from, unless another one has a higher promise for a key.

    Returns:
        The rows to copy, and the keys on which the sources differ.
    """
    listed = sources[preferred]
    others = {node_id: rows for node_id, rows in sources.items() if rows is not listed}
    if not others:
        targets = {node_id: rows for node_id, rows in targets.items() if rows is not listed}
        if not any(targets.values()):  # This is the usual case: the sources agree, and the new replicas have nothing.
            return ({(preferred, tuple(targets)): list(listed.values())} if targets else {}), []
    to_copy: Copies = defaultdict(list)
    to_resolve: list[bytes] = []
    for key in {key: None for rows in (listed, *others.values()) for key in rows}:
        source = preferred
        row = listed.get(key)
        for node_id, rows in others.items():
            other = rows.get(key)
            if row is None or other is None or not _is_same_record(row, other) or row.requests != other.requests:
                row = None
            elif other.promised > row.promised:
                source = node_id
                row = other
        if row is None:
            to_resolve.append(key)
        elif lacking := tuple([node_id for node_id, rows in targets.items() if not _covers(rows.get(key), row)]):
            to_copy[source, lacking].append(row)
    return to_copy, to_resolve


def _is_same_record(row: RowSummary, other: RowSummary) -> bool:
    return (row.ballot, row.fences) == (other.ballot, other.fences)


def _covers(existing: RowSummary | None, row: RowSummary) -> bool:
    return existing is not None and _is_same_record(existing, row) and existing.promised >= row.promised
