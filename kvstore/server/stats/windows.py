"""The last seconds: of things that were timed one by one, and of requests, which are only counted."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from http import HTTPStatus
from statistics import median_low

from kvstore.cluster.model.stats import LatencyStats, TrafficStats
from kvstore.server.metrics import Series, SeriesKey

WINDOW_S = 10
NOW_S = 4
"""What verdicts rest on: longer than a hiccup, and short enough to see a remedy work."""
SAMPLES_MAX = 4_096
"""A node that commits more often than that in a window tells of a shorter time."""


class Samples:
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

    def times(self) -> LatencyStats | None:
        """Of the window; None if it is empty."""
        if not (taken := sorted(self.within(WINDOW_S))):
            return None
        now = self.within(NOW_S) or taken
        return LatencyStats(in_ms(median_low(taken)), in_ms(taken[len(taken) * 99 // 100]), in_ms(median_low(now)))


def traffic(
    before: Mapping[SeriesKey, Series], after: Mapping[SeriesKey, Series], seconds: float
) -> tuple[TrafficStats, list[TrafficStats]]:
    """What was answered between two copies of the counts: in all, and by operation and level."""
    total = ("all", "")
    answered: defaultdict[tuple[str, str], Series] = defaultdict(Series)
    errors: defaultdict[tuple[str, str], int] = defaultdict(int)
    for key, series in after.items():
        method, level, status = key
        new = series - before.get(key, Series())
        is_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR
        is_onlooker = method in ("GET", "HEAD") and not level  # probes, scrapes, this very question
        if new.count and not is_onlooker:
            for row in (total, (method.lower() if level else "other", level)):
                answered[row] += new
                errors[row] += new.count if is_error else 0

    def told(row: tuple[str, str]) -> TrafficStats:
        one = answered[row]
        p50, p99 = (in_ms(one.quantile_s(share)) if any(one.buckets) else None for share in (0.5, 0.99))
        return TrafficStats(*row, one.count, round(one.count / seconds, 1), errors[row], p50, p99)

    return told(total), [told(row) for row in sorted(answered.keys() - {total})]


def in_ms(seconds: float) -> float:
    """To a hundredth."""
    return round(seconds * 1000, 2)
