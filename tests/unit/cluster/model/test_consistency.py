"""Tests of majorities and of the quorum size of each consistency level."""

from itertools import product

import pytest

from kvstore.cluster.model.consistency import Level, QuorumTooLarge, QuorumTooSmall, majority, quorum_size


def test_majority_is_the_smallest_size_at_which_any_two_quorums_overlap() -> None:
    for n in range(1, 10):
        assert 2 * majority(n) > n
        assert 2 * (majority(n) - 1) <= n


@pytest.mark.parametrize("n", range(1, 8))
def test_invalid_quorum_size_is_rejected_and_never_adjusted(n: int) -> None:
    for level, requested in product(Level, range(-1, n + 3)):
        minimum = majority(n) if level is Level.STRONG else 1
        if requested > n:
            with pytest.raises(QuorumTooLarge):
                quorum_size(level, n, requested)
        elif requested < minimum:
            with pytest.raises(QuorumTooSmall):
                quorum_size(level, n, requested)
        else:
            assert quorum_size(level, n, requested) == requested
        assert quorum_size(level, n, None) == minimum
    assert quorum_size(Level.WEAK, n, "one") == 1
    assert quorum_size(Level.WEAK, n, "quorum") == majority(n)
    assert quorum_size(Level.STRONG, n, "all") == n
