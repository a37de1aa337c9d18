"""Counting votes: pending, achieved or impossible.

Gifford, "Weighted Voting for Replicated Data" (1979), with one vote per replica. A vote has three answers, not
two: that it can't be won any more is known as soon as too few votes are left, long before any timeout. Of several
candidates at most one has a majority, because two majorities of one replica set share a replica.

While a partition moves it has two replica sets, and a vote has to be won in both (Ongaro and Ousterhout, "In Search of
an Understandable Consensus Algorithm", 2014, section 6). So whoever counts replicas is given what to count them with:
`len`, or a Joint.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum

from kvstore.cluster.model.consistency import majority

VoteCounter = Callable[[Collection[int]], int]
"""For how many of a key's N replicas the nodes in these slots count."""


@dataclass(frozen=True, slots=True)
class JointVotes:
    """The Votes of several replica sets at once: nodes count for as much as in the set in which they count least."""

    n: int
    sets: tuple[frozenset[int], ...]

    def __call__(self, node_ids: Collection[int]) -> int:
        return min(
            self._scaled_count(len(replica_set.intersection(node_ids)), len(replica_set)) for replica_set in self.sets
        )

    def _scaled_count(self, count: int, size: int) -> int:
        """So many of a set of that size, as so many of N: a majority is a majority, and all are all."""
        if count < majority(size):
            return min(count, majority(self.n) - 1)
        return max(self.n - (size - count), majority(self.n))


class VoteResult(Enum):
    """How a vote stands."""

    PENDING = "pending"
    ACHIEVED = "achieved"
    IMPOSSIBLE = "impossible"


class Quorum:
    """Counts the answers of `asked` replicas of which `needed` must grant."""

    __slots__ = ("granted", "needed", "outstanding")

    def __init__(self, needed: int, contacted: int) -> None:
        self.needed = needed
        self.outstanding = contacted
        self.granted = 0

    def add(self, grants: bool, node_id: int = -1) -> VoteResult:
        """Counts one more answer; a refusal and a silence count the same."""
        self.outstanding -= 1
        self.granted += grants
        return self.result

    @property
    def result(self) -> VoteResult:
        """How the vote stands now."""
        if self.granted >= self.needed:
            return VoteResult.ACHIEVED
        if self.granted + self.outstanding < self.needed:
            return VoteResult.IMPOSSIBLE
        return VoteResult.PENDING


class JointQuorum(Quorum):
    """The same where it matters who grants."""

    __slots__ = ("_granting", "_possible", "_votes")

    def __init__(self, needed: int, contacted: Collection[int], votes: VoteCounter) -> None:
        super().__init__(needed, len(contacted))
        self._votes = votes
        self._possible = set(contacted)
        self._granting = set[int]()

    def add(self, grants: bool, node_id: int = -1) -> VoteResult:
        """Counts the answer of the node in that slot."""
        (self._granting.add if grants else self._possible.discard)(node_id)
        return super().add(grants)

    @property
    def result(self) -> VoteResult:
        """How the vote stands now."""
        if self._votes(self._granting) >= self.needed:
            return VoteResult.ACHIEVED
        return VoteResult.IMPOSSIBLE if self._votes(self._possible) < self.needed else VoteResult.PENDING


def quorum_of(needed: int, contacted: Collection[int], votes: VoteCounter) -> Quorum:
    """The count of one vote among the nodes in these slots."""
    return Quorum(needed, len(contacted)) if votes is len else JointQuorum(needed, contacted, votes)
