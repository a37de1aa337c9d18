"""Notices a pause of the store. Users send nothing while they wait, so it delays too few requests for a percentile."""

from collections.abc import Iterable

from kvstore.loadtest.thresholds import RequestStats

STALL_MS_MIN = 1000
"""Shorter delays are common on a busy machine, and the maximum shows them."""
STALL_FACTOR = 10
"""A store that is slow throughout has a maximum within this factor of its p95, and the limits judge that."""


def stall_warning(measured: Iterable[RequestStats]) -> str | None:
    rows = [stats for stats in measured if "lock" not in stats.name.lower()]  # These wait for the holder.
    if not rows:
        return None
    max_ms = max(stats.max_ms for stats in rows)
    if max_ms < max(STALL_MS_MIN, STALL_FACTOR * max(rows, key=lambda stats: stats.requests).p95_ms):
        return None
    return (
        f"Stall: a request took {max_ms / 1000:.1f} s, far longer than most. A pause can affect every kind of "
        "request, although only the rows of those that were in flight show it."
    )
