"""How many replicas a request needs, and whether it is served while some of them are down."""

from enum import Enum, auto
from typing import NamedTuple

from tests.specification.model.state import Refused

Count = int | str | None
"""The value of `r` or `w`, or None if the request has none."""


class Levels(Enum):
    """What an operation does if it names the weak or the eventual level."""

    ANY = auto()
    """It runs at that level."""
    ANY_WITH_ONE_REPLICA = auto()
    """It runs at that level, but only with `w=1`. That is the rule for increments and appends."""
    STRONG_ABOVE_ONE_REPLICA = auto()
    """It runs at that level with `w=1`, and is otherwise raised to the strong level. That is the rule for patches."""
    RAISED_TO_STRONG = auto()
    """It accepts the counts of that level, but runs at the strong level, with at least a majority."""
    ONLY_STRONG = auto()
    """It is refused."""


class Quorum(NamedTuple):
    level: str
    needed: int


def quorum_of(levels: Levels, level: str | None, count: Count, n: int, takes_local: bool = False) -> Quorum:
    """Return what the receipt of a request must state. Raises Refused if the level or the count is not allowed.

    A cluster without sites is one site, so a local quorum is a majority there.
    """
    level, majority = level or "strong", n // 2 + 1
    least = majority if level == "strong" else 1
    needed = {None: least, "one": 1, "local": majority, "quorum": majority, "all": n}.get(count, count)
    errors = ["QuorumTooSmall"] * (needed < least) + ["QuorumTooLarge"] * (needed > n)
    if level != "strong" and levels is Levels.ONLY_STRONG:
        errors += ["NeedsStrong", "BadRequest"]  # A snapshot and a key with history give the second.
    if level != "strong" and levels is Levels.ANY_WITH_ONE_REPLICA and needed > 1:
        errors.append("NeedsStrong")
    if count == "local":
        errors += ["QuorumTooSmall"] * (level == "strong") + ["BadRequest"] * (not takes_local)
    if errors:
        raise Refused(*errors)
    is_raised = levels is Levels.RAISED_TO_STRONG or (levels is Levels.STRONG_ABOVE_ONE_REPLICA and needed > 1)
    return Quorum("strong", max(needed, majority)) if is_raised else Quorum(level, needed)


def require_replicas(quorum: Quorum, up: int, n: int) -> None:
    """Raise Refused unless enough replicas are up. A strong request without a majority may report that instead."""
    if up < quorum.needed:
        lacks_majority = quorum.level == "strong" and up <= n // 2
        raise Refused("Unavailable", **({} if lacks_majority else {"needed": quorum.needed}))


def must_see(r: int, w: int, n: int) -> bool:
    """Return True if a read must show every put or delete that was acknowledged before it, whatever their levels."""
    return r + w > n


def must_see_locally(read_site: str, write_site: str) -> bool:
    """Return True if a read with `r=local` must show the writes with `w=local` that were acknowledged before it."""
    return read_site == write_site


def local_quorum(replicas_at_site: int) -> int:
    return replicas_at_site // 2 + 1
