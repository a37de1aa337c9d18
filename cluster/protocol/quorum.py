"""Counts replies to decide whether a quorum is reached, still possible, or impossible.

This is Gifford's "Weighted Voting for Replicated Data" (1979) with one vote per replica. A quorum is known to be
impossible as soon as too few replies are outstanding, which can be long before a timeout. At most one of several
proposals can get a majority, because any two majorities of a replica set overlap.

During rebalancing a partition has two replica sets, and a request needs a quorum in both (joint consensus; Ongaro and
Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014, section 6). So code that counts replicas takes a
VoteCounter, which is `len` unless a membership change or a local quorum needs another rule.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum

from kvstore.cluster.model.consistency import majority

VoteCounter = Callable[[Collection[int]], int]
"""A function that counts how many votes a group of node ids has toward a key's quorum, out of N replicas."""


@dataclass(frozen=True, slots=True)
class JointVotes:
    """Counts quorum votes while a partition has an old and a new replica set. The lower of the two counts applies."""

    n: int
    sets: tuple[frozenset[int], ...]

    def __call__(self, node_ids: Collection[int]) -> int:
        return min(
            self._scaled_count(len(replica_set.intersection(node_ids)), len(replica_set)) for replica_set in self.sets
        )

    def _scaled_count(self, count: int, size: int) -> int:
        """Scale `count` votes in a replica set of `size` nodes to the replication factor N.

        A majority stays a majority, and all votes stay all votes.
        """
        if count < majority(size):
            return min(count, majority(self.n) - 1)
        return max(self.n - (size - count), majority(self.n))


@dataclass(frozen=True, slots=True)
class SiteVotes:
    """Counts the votes for a local write, which is sent to the replicas of all sites."""

    node_ids: frozenset[int]
    """The nodes at the site."""
    votes: VoteCounter
    """Counts the votes of the site's replicas."""
    needs_second_copy: bool = False
    """True if the site's only replica has one vote, and all other replicas together have a second one."""

    def __call__(self, node_ids: Collection[int]) -> int:
        votes = self.votes(self.node_ids.intersection(node_ids))
        return votes + (self.needs_second_copy and not self.node_ids.issuperset(node_ids))


class VoteResult(Enum):
    """Says whether a quorum is reached, impossible, or still undecided."""

    PENDING = "pending"
    ACHIEVED = "achieved"
    IMPOSSIBLE = "impossible"


class Quorum:
    """Counts the replies to a request that was sent to the `contacted` replicas and must get `needed` votes."""

    __slots__ = ("_granting", "_needed", "_possible", "_votes")

    def __init__(self, needed: int, contacted: Collection[int], votes: VoteCounter = len) -> None:
        self._needed = needed
        self._votes = votes
        self._possible = set(contacted)
        """The replicas that have granted the request or still may."""
        self._granting: set[int] = set()

    def add(self, grants: bool, node_id: int) -> VoteResult:
        """Count one reply and return the state of the quorum. Pass False for both a refusal and a missing reply."""
        (self._granting.add if grants else self._possible.discard)(node_id)
        return self.result

    @property
    def outstanding(self) -> int:
        return len(self._possible) - len(self._granting)

    @property
    def result(self) -> VoteResult:
        if self._votes(self._granting) >= self._needed:
            return VoteResult.ACHIEVED
        return VoteResult.IMPOSSIBLE if self._votes(self._possible) < self._needed else VoteResult.PENDING
