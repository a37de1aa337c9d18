"""The three consistency levels, and the number of replicas that each level needs.

This module only computes quorum sizes. R + W > N alone does not make a store linearizable; docs/design/protocol.md
explains what each level guarantees. N is the replication factor, or the number of members if that is smaller.
"""

from enum import StrEnum
from typing import NamedTuple, Self


class Level(StrEnum):
    """The consistency level of a request. A stronger level needs more agreement between replicas, and costs more."""

    STRONG = "strong"
    WEAK = "weak"
    EVENTUAL = "eventual"


BOUNDED = "bounded"
"""What receipts show as the level of a read with a bound on staleness. A request chooses it only by giving a bound."""
LOCAL = "local"
"""The `r` or `w` that means a majority of a key's replicas at the site of the node that takes the request."""


class QuorumTooSmall(ValueError):
    """The request's `r` or `w` is lower than its consistency level requires."""


class QuorumTooLarge(ValueError):
    """The request's `r` or `w` is higher than the number of replicas of the key."""


def majority(n: int) -> int:
    """Return the smallest group size for which any two groups out of `n` replicas overlap."""
    return n // 2 + 1


def quorum_size(level: Level, n: int, requested: int | str | None) -> int:
    """Return how many of `n` replicas must reply to a read or acknowledge a write.

    Args:
        level: The consistency level of the request.
        n: The number of replicas of the key.
        requested: The request's `r` or `w`: a number, "one", "quorum" or "all". None selects the default, which is a
            majority at the strong level and one replica at the other levels.

    Raises:
        QuorumTooSmall, QuorumTooLarge: The number is not allowed. The message is shown to the client.
    """
    named = {"one": 1, "quorum": majority(n), "all": n}
    if requested is None:
        return majority(n) if level is Level.STRONG else 1
    count = named[requested] if isinstance(requested, str) else requested
    if count > n:
        raise QuorumTooLarge(
            f"Quorum too large: r or w is {count}, but the replica count of this key is {n}. Use {n} or fewer"
        )
    if count < 1:
        raise QuorumTooSmall(f"Quorum too small: r or w is {count}. Use at least 1")
    if level is Level.STRONG and count < majority(n):
        raise QuorumTooSmall(
            f"Quorum too small: a strong request needs a majority of the {n} replicas. Use {majority(n)} or more, "
            "or choose consistency=weak"
        )
    return count


def adjusted_quorum_size(level: Level, n: int, needed: int) -> int:
    """Adjust a result of quorum_size() to a replica count `n` that may have changed since the result was computed."""
    return min(n, max(needed, majority(n) if level is Level.STRONG else 1))


class Site(NamedTuple):
    """The replicas that one node's site has of every key. A cluster without sites is one site without a name."""

    name: str
    replicas: int
    n: int

    @property
    def needs_second_copy(self) -> bool:
        """True if a majority here is a single disk, so that a local write must also reach a replica elsewhere."""
        return self.replicas == 1 < self.n

    @property
    def spanning_quorum(self) -> int:
        """The number of replicas, at any sites, that certainly includes a majority of this site."""
        return self.n - self.replicas + majority(self.replicas)

    def quorum(self, *, is_write: bool) -> LocalQuorum:
        return LocalQuorum(majority(self.replicas) + (is_write and self.needs_second_copy), self)


class LocalQuorum(int):
    """A number of replicas of which only those at one site count. It stands wherever a request has an `r` or a `w`."""

    site: Site

    def __new__(cls, count: int, site: Site) -> Self:
        quorum = super().__new__(cls, count)
        quorum.site = site
        return quorum


def strong_quorum(needed: int, majority: int) -> int:
    """Return the quorum of a weak request that the node must run at the strong level, with all its guarantees."""
    return max(needed.site.spanning_quorum if isinstance(needed, LocalQuorum) else needed, majority)
