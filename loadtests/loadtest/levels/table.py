"""The table of a result and the text around it, which the terminal and the HTML report share."""

from collections.abc import Iterator

from kvstore.loadtest.levels.choices import GUARANTEES
from kvstore.loadtest.levels.recommendation import Recommendation
from kvstore.loadtest.levels.result import Latency, Result, Staleness

HEADER_ROWS = 2


def headline(result: Result) -> str:
    return f"{result.verdict.upper()}: {result.reason}"


def setup(result: Result) -> str:
    text = f"N = {result.n}. Users: {result.users}. Time: {result.seconds:.0f} s. Nodes: {', '.join(result.nodes)}."
    if result.replication_ms is not None and len(result.nodes) > 1:
        time = f"about {result.replication_ms:.0f} ms" if result.replication_ms >= 1 else "under 1 ms"
        text += f" Replication time: {time}."
    return f"{text} {result.workload}" if result.workload else text


def advice(recommendation: Recommendation) -> str:
    """Return the paragraph that introduces the recommended command."""
    strong = "" if recommendation.choice == "strong" else f", and {recommendation.strong_latency_ms:g} ms with strong"
    return (
        f"With {recommendation.reads_percent:g}% reads, the fastest choice that is never stale is "
        f"{recommendation.choice}. Its weighted p50 is {recommendation.latency_ms:g} ms{strong}. "
        f"{recommendation.cost} To make it the default, run this with your application's prefix and a token that "
        "may administer it:"
    )


def rows(result: Result) -> list[list[str]]:
    """Return the header rows, and then a row for each choice."""
    delays = [f"after {delay_ms} ms" if delay_ms else "immediately" for delay_ms in result.delays_ms]
    return [
        ["", "WRITE ms", "READ ms", *["STALE" for _ in delays], "DOWN", ""],
        ["CHOICE", "p50/p99/max", "p50/p99/max", *delays, "w/r", "GUARANTEE"],
        *(
            [
                choice.name,
                _latency(choice.writes),
                _latency(choice.reads),
                *(f"{percent(point)} of {point.reads}" if point.reads else "-" for point in choice.staleness),
                f"{choice.write_failures_tolerated}/{choice.read_failures_tolerated}",
                "VIOLATED" if choice.violations else choice.guarantee,
            ]
            for choice in result.choices
        ),
    ]


def percent(point: Staleness) -> str:
    """Format the share of stale reads. It is 0% or 100% only if that is exact."""
    share = 100 * (point.share or 0)
    if 0 < share < 1 or 99 < share < 100:
        return f"{min(max(share, 0.1), 99.9):.1f}%"
    return f"{share:.0f}%"


def problems(result: Result) -> Iterator[str]:
    for choice in result.choices:
        if choice.violations:
            yield f"Violations with {choice.name}: {choice.violations}. In the first, {choice.first_violation}."
        if choice.errors:
            counts = ", ".join(f"{count} {code}" for code, count in sorted(choice.errors.items()))
            yield f"Failed requests with {choice.name}: {counts}."
    yield from (f"Warning: {warning}" for warning in result.warnings)


def legend(result: Result) -> Iterator[str]:
    yield (
        "STALE is the share of reads that missed the write. A delay runs from receiving the acknowledgement to sending "
        'the read, so even "immediately" includes the time that both spend between this machine and the nodes.'
    )
    yield "DOWN is how many of a key's replicas may be down for writes and for reads."
    used = {choice.guarantee for choice in result.choices}
    yield from (f'"{name}" means that {meaning}.' for name, meaning in GUARANTEES.items() if name in used)
    if "within bound" in used:
        yield "A bounded read is fast only at a node that has read the key within the bound. " + (
            "Its latency here is that of the workload at a low rate, and falls if keys are read more often."
            if result.workload
            else "Here, the node read each key just before the write."
        )


def _latency(latency: Latency) -> str:
    times_ms = (latency.median_ms, latency.p99_ms, latency.max_ms)
    return "/".join(f"{ms:.{1 if ms < 10 else 0}f}" for ms in times_ms if ms is not None) or "-"
