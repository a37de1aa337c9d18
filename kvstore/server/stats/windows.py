"""Computes latency and traffic statistics over a sliding window of the last few seconds."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from http import HTTPStatus
from statistics import median_low

from kvstore.cluster.model.stats import LatencyStats, TrafficStats
from kvstore.server.metrics import LatencySeries, SeriesKey

WINDOW_S = 10
"""The length in seconds of the window that the reported statistics cover."""
RECENT_S = 4
"""The shorter window that is used to decide whether a member is slow. It is longer than a brief latency spike, but
short enough that an operator soon sees the effect of a fix.
"""
SAMPLES_MAX = 4_096
"""The most duration samples that are kept for one statistic. If more events occur within the time window, the statistic
covers a shorter time.
"""


class DurationSamples:
    """Stores the durations of recent events, such as commits, together with the time at which each event ended."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._samples: deque[tuple[float, float]] = deque(maxlen=SAMPLES_MAX)

    def add(self, seconds: float) -> None:
        """Record the duration of an event that has just ended."""
        self._samples.append((self._now_s(), seconds))

    def within(self, last_s: float) -> list[float]:
        """Return the durations of the events that ended in the last `last_s` seconds, oldest first."""
        since_s = self._now_s() - last_s
        return [seconds for at_s, seconds in self._samples if at_s >= since_s]

    def latency_stats(self) -> LatencyStats | None:
        """Return the median and p99 over WINDOW_S and the median over RECENT_S, or None if there are no samples."""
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
    """Return statistics for the requests that finished between two snapshots of the request counters.

    The result is the total, and one entry for each combination of operation and consistency level.
    """
    total = ("all", "")
    by_row: defaultdict[tuple[str, str], LatencySeries] = defaultdict(LatencySeries)
    errors: defaultdict[tuple[str, str], int] = defaultdict(int)
    for key, series in after.items():
        method, level, status = key
        added = series - before.get(key, LatencySeries())
        is_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR
        if added.count and not _is_monitoring(key):
            for row in (total, (method.lower() if level else "other", level)):
                by_row[row] += added
                errors[row] += added.count if is_error else 0

    def stats_for(row: tuple[str, str]) -> TrafficStats:
        series = by_row[row]
        return TrafficStats(*row, series.count, round(series.count / seconds, 1), errors[row], *percentiles_ms(series))

    return stats_for(total), [stats_for(row) for row in sorted(by_row.keys() - {total})]


def traffic_totals(counters: Mapping[SeriesKey, LatencySeries]) -> tuple[LatencySeries, int]:
    """Return the sum of the request counters, and the number of requests among them that failed with a server error."""
    traffic = {key: series for key, series in counters.items() if not _is_monitoring(key)}
    errors = sum(series.count for (*_, status), series in traffic.items() if status >= HTTPStatus.INTERNAL_SERVER_ERROR)
    return sum(traffic.values(), LatencySeries()), errors


def _is_monitoring(key: SeriesKey) -> bool:
    """Return True for health checks, scrapes and requests for statistics, which do not count as traffic."""
    method, level, _ = key
    return method in ("GET", "HEAD") and not level


def percentiles_ms(series: LatencySeries) -> tuple[float | None, float | None]:
    """Return the median and the p99 of a series in milliseconds, or None for both if no request was timed."""
    if not any(series.buckets):
        return None, None
    return to_rounded_ms(series.quantile_s(0.5)), to_rounded_ms(series.quantile_s(0.99))


def to_rounded_ms(seconds: float) -> float:
    """Convert seconds to milliseconds, rounded to two decimal places."""
    return round(seconds * 1000, 2)
