"""The combinations of a consistency level, W and R that are worth comparing, and what each one guarantees."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from kvstore.api.parsers.durations import duration_text
from kvstore.values import Consistency, Count

GUARANTEES = {
    "linearizable": "requests take effect in one order, and a read sees every acknowledged write",
    "not stale": "R + W > N, so a read sees every acknowledged write",
    "same site": "a read sees every write that was acknowledged at its own site",
    "own writes": "a read sees the writes of its own session, but can miss those of other clients",
    "within bound": "a read sees every strong write that was acknowledged more than the bound ago",
    "none": "a read can miss an acknowledged write",
}
NEVER_STALE = ("linearizable", "not stale")


@dataclass(frozen=True)
class Choice:
    """A level with its W and R, in a cluster that has `n` replicas of each key."""

    level: Consistency
    w: int
    r: int
    n: int
    in_session: bool = False
    bound_s: float | None = None
    """The bound on staleness of the reads. The level and W then apply only to the writes."""
    read_site: Literal["same", "other"] | None = None
    """For local quorums, where a write is read. `w`, `r` and `n` then count the replicas of one site."""

    @property
    def requested_w(self) -> Count:
        return "local" if self.read_site else self.w

    @property
    def requested_r(self) -> Count:
        return "local" if self.read_site else self.r

    @property
    def name(self) -> str:
        if self.bound_s is not None:
            return f"bounded {duration_text(self.bound_s)}"
        if self.in_session:
            return "weak session"
        if self.read_site:
            return f"local, {self.read_site} site"
        return f"weak w={self.w} r={self.r}" if self.level == "weak" else self.level

    @property
    def guarantee(self) -> str:
        """A key of GUARANTEES."""
        if self.bound_s is not None:
            return "within bound"
        if self.in_session:
            return "own writes"
        if self.read_site:
            return "same site" if self.read_site == "same" else "none"
        if self.level == "strong":
            return "linearizable"
        return "not stale" if self.r + self.w > self.n else "none"

    def failures_tolerated_by_writes(self, members: int) -> int:
        """Return how many replicas may be down. Any member can accept an eventual write as a hint."""
        return min(self.n, members - 1) if self.level == "eventual" else self.n - self.w


def choices_for(n: int) -> list[Choice]:
    """Return strong, the useful weak choices and eventual.

    W is one, a quorum or all. R is one, a quorum, or the lowest number for which R + W > N. A higher R than that would
    only be slower.
    """
    quorum = n // 2 + 1
    pairs = {(w, r) for w in (1, quorum, n) for r in (1, quorum, n + 1 - w) if r + w <= n + 1}
    weak = [Choice("weak", w, r, n) for w, r in sorted(pairs, key=lambda pair: (-sum(pair), -pair[0]))]
    return [Choice("strong", quorum, quorum, n), *weak, Choice("eventual", 1, 1, n)]


def requested_choices(n: int, quorums: Iterable[tuple[Count, Count]]) -> list[Choice]:
    """Return a weak choice for each pair of W and R. Raises ValueError if a number does not fit `n` replicas."""
    named = {"one": 1, "quorum": n // 2 + 1, "all": n}
    pairs = [[named[count] if isinstance(count, str) else count for count in pair] for pair in quorums]
    if (highest := max(map(max, pairs), default=0)) > n:
        raise ValueError(f"Quorum too large: r or w is {highest}, but each key has {n} replicas. Use {n} or fewer")
    return [Choice("weak", w, r, n) for w, r in pairs]


def session_and_bounded_choices(n: int, bound_s: float) -> list[Choice]:
    """Return the choices in which a read can be served by one node and still has a guarantee."""
    quorum = n // 2 + 1
    return [Choice("weak", 1, 1, n, in_session=True), Choice("strong", quorum, quorum, n, bound_s=bound_s)]


def local_choices(replicas_per_site: int) -> list[Choice]:
    """Return `w=local` and `r=local`, with reads at the site of the write, and at another one."""
    quorum = replicas_per_site // 2 + 1
    return [Choice("weak", quorum, quorum, replicas_per_site, read_site=site) for site in ("same", "other")]
