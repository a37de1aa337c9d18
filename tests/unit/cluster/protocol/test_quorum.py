"""Tests of counting replies towards a quorum."""

from itertools import product

from kvstore.cluster.protocol.quorum import Quorum, VoteResult


def test_quorum_result_matches_brute_force() -> None:
    """A quorum is achieved if no further reply can change it, and impossible if all further replies are too few."""
    for requested in range(1, 6):
        for needed, replies in product(range(1, requested + 2), product((True, False), repeat=requested)):
            quorum = Quorum(needed, range(requested))
            for received in range(requested):
                result = quorum.add(replies[received], received)
                granted = sum(replies[: received + 1])
                outstanding = requested - received - 1
                assert quorum.outstanding == outstanding
                possible_outcomes = {granted + more >= needed for more in range(outstanding + 1)}
                if possible_outcomes == {True}:
                    assert result is VoteResult.ACHIEVED
                elif possible_outcomes == {False}:
                    assert result is VoteResult.IMPOSSIBLE
                else:
                    assert result is VoteResult.PENDING
