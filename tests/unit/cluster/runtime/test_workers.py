"""Tests of how items are grouped into batches."""

from kvstore.cluster.runtime.workers import in_batches


def test_batches_keep_both_limits_and_an_oversized_item_is_alone() -> None:
    assert [*in_batches([1, 1, 1, 1, 9, 2, 3, 1], int, 5, 3)] == [[1, 1, 1], [1], [9], [2, 3], [1]]


def test_full_batch_does_not_wait_for_the_next_item() -> None:
    items = iter([1, 2, 3])
    assert next(in_batches(items, int, 9, 2)) == [1, 2]
    assert [*items] == [3]
