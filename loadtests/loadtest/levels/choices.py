"""The combinations of a consistency level, W and R that are worth comparing, and what each one guarantees."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.values import Consistency

GUARANTEES = {
    "linearizable": "requests take effect in one order, and a read sees every acknowledged write",
    "not stale": "R + W > N, so a read sees every acknowledged write",
    "none": "a read can miss an acknowledged write",
}


@dataclass(frozen=True)
class Choice:
    """A level with its W and R, in a cluster that has `n` replicas of each key."""

    level: Consistency
    w: int
    r: int
    n: int

    @property
    def name(self) -> str:
        return f"weak w={self.w} r={self.r}" if self.level == "weak" else self.level

    @property
    def guarantee(self) -> str:
        """A key of GUARANTEES."""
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
