"""Picks the fastest choice that is never stale, and describes its policy command and its cost in availability."""

import shlex
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from kvstore.loadtest.levels.choices import NEVER_STALE, Choice


class Recommendation(Struct, frozen=True):
    choice: str
    reads_percent: float
    latency_ms: float
    """The median latencies of the choice's reads and writes, weighted by the share of reads."""
    strong_latency_ms: float
    cost: str
    command: str


def recommend(
    medians_ms: Mapping[Choice, tuple[float, float]], reads_percent: float, policy_arguments: Sequence[str]
) -> Recommendation:
    """Return the fastest choice whose guarantee excludes stale reads. A measured share of 0% is not enough.

    Args:
        medians_ms: The median latency of the reads and of the writes of each choice. Strong is first, and wins a tie.
        reads_percent: The share of reads in the workload.
        policy_arguments: The end of the command: the options that reach the cluster, and the prefix.
    """
    latencies_ms = {
        choice: (reads_percent * read_ms + (100 - reads_percent) * write_ms) / 100
        for choice, (read_ms, write_ms) in medians_ms.items()
        if choice.guarantee in NEVER_STALE
    }
    strong, best = next(iter(latencies_ms)), min(latencies_ms, key=latencies_ms.__getitem__)
    r, w = _named_counts(best)
    command = ["kvstore", "policy", "update", "--consistency", best.level, "-r", r, "-w", w, *policy_arguments]
    return Recommendation(
        choice=best.name,
        reads_percent=reads_percent,
        latency_ms=round(latencies_ms[best], 2),
        strong_latency_ms=round(latencies_ms[strong], 2),
        cost=" ".join(_costs(best, strong)),
        command=shlex.join(command),
    )


def _named_counts(choice: Choice) -> tuple[str, str]:
    """Return R and W as words where possible, so that they still overlap after a change of N."""
    if choice.level == "weak" and choice.w == choice.n:
        return "one", "all"
    if choice.level == "weak" and choice.r == choice.n:
        return "all", "one"
    return "quorum" if 2 * choice.r > choice.n else str(choice.r), "quorum"


def _costs(choice: Choice, strong: Choice) -> Iterator[str]:
    yield f"Writes {_tolerance(choice.n, choice.w)}, and reads {_tolerance(choice.n, choice.r)}."
    if choice == strong:
        return
    if (choice.r, choice.w) != (strong.r, strong.w):
        yield f"Strong requests {_tolerance(strong.n, strong.w)}."
    if choice.w < strong.w:
        yield "An acknowledged write is lost if one disk fails before the write has spread."
    yield "Unlike strong requests, these are not linearizable."


def _tolerance(n: int, needed: int) -> str:
    if needed == n:
        return "fail while any replica of their key is down"
    return f"work with {n - needed} of {n} replicas down"
