"""Tests which rows of a block are copied to the new replicas."""

from kvstore.cluster.protocol.messages.rebalancing import ListPartitionReply
from kvstore.cluster.rebalancing.blocks import plan_copies, rows_up_to
from kvstore.storage.engine import RowSummary

ROW = RowSummary(b"k", promised=5, ballot=4, version=3, tombstone=False, expires_at_ms=0)
LISTED = ListPartitionReply([ROW], True, 0, 0)
EMPTY = ListPartitionReply([], True, 0, 0)


def test_rows_are_copied_only_to_the_replica_that_lacks_them() -> None:
    rows, empty = rows_up_to(LISTED, None), rows_up_to(EMPTY, None)
    assert plan_copies({0: rows, 1: rows}, {1: rows, 2: empty}, 0) == ({(0, (2,)): [ROW]}, [])
