"""Tests of finding the keys that differ between two replicas, and of grouping hash tree leaves for comparison."""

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

WATERMARK = 100
NOW_MS = 1_000


def row(key: bytes, ballot: int, *, tombstone: bool = False, expires_at_ms: int = 0) -> RowSummary:
    return RowSummary(key, ballot, ballot, ballot, tombstone, expires_at_ms)


def compare(local_rows: list[RowSummary], remote_rows: list[RowSummary]) -> list[Difference]:
    local_by_digest = rows_by_digest(local_rows)
    remote_by_digest = rows_by_digest(remote_rows)
    return find_differing_rows(
        local_by_digest,
        local_by_digest.keys() - remote_by_digest.keys(),
        [row for digest, row in remote_by_digest.items() if digest not in local_by_digest],
    )


def test_only_differing_rows_are_found_and_the_higher_ballot_is_newer() -> None:
    same = row(b"same", 5)
    older = row(b"both", 5)
    newer = row(b"both", 6)
    only_local = row(b"here", 1)
    only_remote = row(b"there", 1)
    found = compare([same, newer, only_local], [only_remote, older, same])
    assert found == [(b"both", newer, older), (b"here", only_local, None), (b"there", None, only_remote)]
    assert [difference.is_local_newer for difference in found] == [True, True, False]


def test_row_with_only_a_promise_counts_as_absent() -> None:
    promise = RowSummary(b"key", 9, 0, 0, False, 0)
    assert compare([promise], []) == compare([], [promise]) == []
    assert compare([row(b"key", 1)], [promise]) == [(b"key", row(b"key", 1), None)]


@pytest.mark.parametrize(
    ("local", "remote", "expected"),
    [
        (row(b"k", WATERMARK, tombstone=True), None, True),
        (None, row(b"k", WATERMARK, tombstone=True), True),
        (row(b"k", WATERMARK + 1, tombstone=True), None, False),
        (row(b"k", WATERMARK), None, False),
        (row(b"k", WATERMARK, expires_at_ms=NOW_MS), None, True),
        (row(b"k", WATERMARK, expires_at_ms=NOW_MS + 1), None, False),
        (row(b"k", WATERMARK, tombstone=True), row(b"k", WATERMARK - 1), False),
    ],
)
def test_tombstone_that_only_one_replica_has_purged_is_awaiting_purge(
    local: RowSummary | None, remote: RowSummary | None, expected: bool
) -> None:
    assert is_awaiting_purge(Difference(b"k", local, remote), WATERMARK, NOW_MS) is expected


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
def test_nearby_leaves_are_compared_in_one_run(leaves: list[int], expected: list[tuple[int, int]]) -> None:
    assert leaf_runs(leaves) == expected


def test_leaves_with_few_rows_share_a_request() -> None:
    leaves = range(0, 100, 10)
    assert leaf_runs(leaves, 1.0) == [(0, 91)]
    assert leaf_runs(leaves, 60.0) == [(leaf, 1) for leaf in leaves]
