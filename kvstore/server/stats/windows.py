"""Computes latency and traffic statistics over a sliding window of the last few seconds."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median_low

from kvstore.api.bodies.stats_report import MemberStats
from kvstore.cluster.model.stats import LatencyStats, TrafficStats
from kvstore.server.metrics import LatencySeries, OperationKey, is_denied, is_error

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


@dataclass(frozen=True, slots=True)
class Traffic:
    """Requests with their latencies, and how many of them failed or were denied."""

    requests: LatencySeries = field(default_factory=LatencySeries)
    errors: int = 0
    denied: int = 0

    @classmethod
    def with_status(cls, status: int, requests: LatencySeries) -> Traffic:
        return cls(requests, requests.count if is_error(status) else 0, requests.count if is_denied(status) else 0)

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(self.requests + other.requests, self.errors + other.errors, self.denied + other.denied)

    def __sub__(self, other: Traffic) -> Traffic:
        return Traffic(self.requests - other.requests, self.errors - other.errors, self.denied - other.denied)


def traffic_between(
    before: Mapping[OperationKey, LatencySeries], after: Mapping[OperationKey, LatencySeries], seconds: float
) -> tuple[TrafficStats, list[TrafficStats]]:
    """Return statistics for the requests that finished between two snapshots of the request counters.

    The result is the total, and one entry for each combination of operation and consistency level.
    """
    by_row: defaultdict[tuple[str, str], Traffic] = defaultdict(Traffic)
    for key, series in after.items():
        operation, level, status = key
        if (added := series - before.get(key, LatencySeries())).count:
            by_row[operation, level] += Traffic.with_status(status, added)

    def stats_for(row: tuple[str, str], traffic: Traffic) -> TrafficStats:
        count = traffic.requests.count
        p50_ms, p99_ms = percentiles_ms(traffic.requests)
        return TrafficStats(*row, count, round(count / seconds, 1), traffic.errors, p50_ms, p99_ms, traffic.denied)

    total = sum(by_row.values(), Traffic())
    return stats_for(("all", ""), total), [stats_for(row, by_row[row]) for row in sorted(by_row)]


def traffic_totals(counters: Mapping[OperationKey, LatencySeries]) -> Traffic:
    return sum((Traffic.with_status(status, series) for (*_, status), series in counters.items()), Traffic())


def started_within(members: Iterable[MemberStats], period_s: int) -> dict[str, int]:
    """Return the uptime of each member that started during the period, and so has no figures for its beginning."""
    uptimes = {member.name: member.figures.uptime_s for member in members if member.figures}
    return {name: uptime_s for name, uptime_s in uptimes.items() if uptime_s is not None and uptime_s < period_s}


def percentiles_ms(series: LatencySeries) -> tuple[float | None, float | None]:
    """Return the median and the p99 of a series in milliseconds, or None for both if no request was timed."""
    if not any(series.buckets):
        return None, None
    return to_rounded_ms(series.quantile_s(0.5)), to_rounded_ms(series.quantile_s(0.99))


def to_rounded_ms(seconds: float) -> float:
    """Convert seconds to milliseconds, rounded to two decimal places."""
    return round(seconds * 1000, 2)
