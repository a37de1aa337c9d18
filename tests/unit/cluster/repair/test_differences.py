"""What differs between two replicas, and which leaves are looked at for it."""

from __future__ import annotations

import pytest

from kvstore.cluster.repair.anti_entropy.differences import (
    GAP_LEAVES,
    RUN_LEAVES,
    Difference,
    find_differing_rows,
    is_awaiting_purge,
    leaf_runs,
    rows_by_digest,
)
from kvstore.cluster.replica.hash_trees import LEAVES
from kvstore.storage.engine import RowSummary

FLOOR = 100
NOW_MS = 1_000


def row(key: bytes, ballot: int, *, tombstone: bool = False, expires_at_ms: int = 0) -> RowSummary:
    return RowSummary(key, ballot, ballot, ballot, tombstone, expires_at_ms)


def compared(mine: list[RowSummary], theirs: list[RowSummary]) -> list[Difference]:
    own = rows_by_digest(mine)
    other = rows_by_digest(theirs)
    return find_differing_rows(
        own, own.keys() - other.keys(), [row for number, row in other.items() if number not in own]
    )


def test_only_what_differs_is_found_and_the_higher_ballot_is_newer() -> None:
    same = row(b"same", 5)
    older = row(b"both", 5)
    newer = row(b"both", 6)
    only_here = row(b"here", 1)
    only_there = row(b"there", 1)
    found = compared([same, newer, only_here], [only_there, older, same])
    assert found == [(b"both", newer, older), (b"here", only_here, None), (b"there", None, only_there)]
    assert [one.is_local_newer for one in found] == [True, True, False]


def test_a_promise_alone_is_no_entry() -> None:
    promise = RowSummary(b"key", 9, 0, 0, False, 0)
    assert compared([promise], []) == compared([], [promise]) == []
    assert compared([row(b"key", 1)], [promise]) == [(b"key", row(b"key", 1), None)]


@pytest.mark.parametrize(
    ("here", "there", "covered"),
    [
        (row(b"k", FLOOR, tombstone=True), None, True),
        (None, row(b"k", FLOOR, tombstone=True), True),
        (row(b"k", FLOOR + 1, tombstone=True), None, False),
        (row(b"k", FLOOR), None, False),
        (row(b"k", FLOOR, expires_at_ms=NOW_MS), None, True),
        (row(b"k", FLOOR, expires_at_ms=NOW_MS + 1), None, False),
        (row(b"k", FLOOR, tombstone=True), row(b"k", FLOOR - 1), False),
    ],
)
def test_what_is_gone_for_good_on_one_side_is_covered(
    here: RowSummary | None, there: RowSummary | None, covered: bool
) -> None:
    assert is_awaiting_purge(Difference(b"k", here, there), FLOOR, NOW_MS) is covered


@pytest.mark.parametrize(
    ("leaves", "expected"),
    [
        ([], []),
        ([7], [(7, 1)]),
        ([9, 7, 8], [(7, 3)]),
        ([7, 8 + GAP_LEAVES], [(7, 2 + GAP_LEAVES)]),
        ([7, 9 + GAP_LEAVES], [(7, 1), (9 + GAP_LEAVES, 1)]),
        ([LEAVES - 1, LEAVES], [(LEAVES - 1, 1), (LEAVES, 1)]),
        (list(range(RUN_LEAVES + 2)), [(0, RUN_LEAVES), (RUN_LEAVES, 2)]),
    ],
)
def test_leaves_near_one_another_are_compared_together(leaves: list[int], expected: list[tuple[int, int]]) -> None:
    assert leaf_runs(leaves) == expected
