"""Pure functions that compare the replicas' rows in one block of a partition, and decide how each key is copied."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping

from kvstore.cluster.protocol.messages.rebalancing import ListPartitionReply
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.storage.engine import RowSummary

Rows = Mapping[bytes, RowSummary]
Copies = dict[tuple[int, tuple[int, ...]], list[RowSummary]]
"""The rows to copy, grouped by the id of the source replica and the ids of the replicas that lack the rows."""


def rows_up_to(page: ListPartitionReply, end: RowPosition | None) -> Rows:
    """Return a replica's rows up to the position `end`, by key."""
    count = len(page.rows) if end is None else bisect_right(page.rows, end, key=position_of)
    return {row.key: row for row in page.rows[:count]}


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
    others = {node_id: rows for node_id, rows in sources.items() if node_id != preferred}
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
