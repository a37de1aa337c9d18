"""Tests that comparing a block of a partition by digest leads to the same copies as comparing its rows."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvstore.cluster.protocol.messages.rebalancing import ListPartitionReply
from kvstore.cluster.rebalancing.blocks import block_digest, expand_digests, plan_copies, rows_up_to
from kvstore.storage.engine import RowSummary

ROW = RowSummary(b"k", promised=5, ballot=4, version=3, tombstone=False, expires_at_ms=0)
LISTED = ListPartitionReply([ROW], True, 0, 0)
EMPTY = ListPartitionReply([], True, 0, 0)


def digest_reply(rows: list[RowSummary], complete: bool = True) -> ListPartitionReply:
    return ListPartitionReply([], complete, 7, 8, block_digest(rows, complete))


@pytest.mark.parametrize(
    "reply",
    [
        *(digest_reply([replace(ROW, **{field: 9})]) for field in ("promised", "ballot", "fences", "requests")),
        digest_reply([ROW, replace(ROW, key=b"deleted", tombstone=True)]),
        digest_reply([ROW], complete=False),
        digest_reply([]),
    ],
)
def test_digest_of_a_replica_that_differs_does_not_stand_for_its_rows(reply: ListPartitionReply) -> None:
    assert expand_digests({0: LISTED, 1: reply}, LISTED).keys() == {0}


def test_replica_with_a_matching_digest_keeps_its_own_watermark_and_promise() -> None:
    page = expand_digests({0: LISTED, 1: digest_reply([ROW])}, LISTED)[1]
    assert (page.rows, page.watermark, page.promise) == ([ROW], 7, 8)


@pytest.mark.parametrize("reply", [digest_reply([ROW]), replace(LISTED, rows=[ROW])], ids=["digest", "older node"])
def test_rows_are_copied_only_to_the_replica_that_lacks_them(reply: ListPartitionReply) -> None:
    rows = rows_up_to(expand_digests({0: LISTED, 1: reply, 2: EMPTY}, LISTED), None)
    assert plan_copies({0: rows[0], 1: rows[1]}, {1: rows[1], 2: rows[2]}, 0) == ({(0, (2,)): [ROW]}, [])
