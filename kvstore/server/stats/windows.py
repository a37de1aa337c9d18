"""The last seconds: of things that were timed one by one, and of requests, which are only counted."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from http import HTTPStatus
from statistics import median_low

from kvstore.cluster.model.stats import LatencyStats, TrafficStats
from kvstore.server.metrics import LatencySeries, SeriesKey

WINDOW_S = 10
RECENT_S = 4
"""What verdicts rest on: longer than a hiccup, and short enough to see a remedy work."""
SAMPLES_MAX = 4_096
"""A node that commits more often than that in a window tells of a shorter time."""


class DurationSamples:
    """Durations in seconds, with when each has ended."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._samples: deque[tuple[float, float]] = deque(maxlen=SAMPLES_MAX)

    def add(self, seconds: float) -> None:
        """One has ended now."""
        self._samples.append((self._now_s(), seconds))

    def within(self, last_s: float) -> list[float]:
        """Those that have ended in the last so many seconds, oldest first."""
        since_s = self._now_s() - last_s
        return [seconds for at_s, seconds in self._samples if at_s >= since_s]

    def latency_stats(self) -> LatencyStats | None:
        """Of the window; None if it is empty."""
        if not (ordered := sorted(self.within(WINDOW_S))):
            return None
        recent = self.within(RECENT_S) or ordered
        return LatencyStats(
            to_rounded_ms(median_low(ordered)),
            to_rounded_ms(ordered[len(ordered) * 99 // 100]),
            to_rounded_ms(median_low(recent)),
        )


def traffic_between(
    before: Mapping[SeriesKey, LatencySeries], after: Mapping[SeriesKey, LatencySeries], seconds: float
) -> tuple[TrafficStats, list[TrafficStats]]:
    """What was answered between two copies of the counts: in all, and by operation and level."""
    total = ("all", "")
    by_row: defaultdict[tuple[str, str], LatencySeries] = defaultdict(LatencySeries)
    errors: defaultdict[tuple[str, str], int] = defaultdict(int)
    for key, series in after.items():
        method, level, status = key
        added = series - before.get(key, LatencySeries())
        is_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR
        is_monitoring = method in ("GET", "HEAD") and not level  # probes, scrapes, this very question
        if added.count and not is_monitoring:
            for row in (total, (method.lower() if level else "other", level)):
                by_row[row] += added
                errors[row] += added.count if is_error else 0

    def stats_for(row: tuple[str, str]) -> TrafficStats:
        one = by_row[row]
        p50, p99 = (to_rounded_ms(one.quantile_s(quantile)) if any(one.buckets) else None for quantile in (0.5, 0.99))
        return TrafficStats(*row, one.count, round(one.count / seconds, 1), errors[row], p50, p99)

    return stats_for(total), [stats_for(row) for row in sorted(by_row.keys() - {total})]


def to_rounded_ms(seconds: float) -> float:
    """To a hundredth."""
    return round(seconds * 1000, 2)
