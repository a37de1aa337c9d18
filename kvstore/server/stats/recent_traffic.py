"""Keeps the last 15 minutes of a node's traffic in memory, and adds up the traffic of all members.

Intervals are aligned to the wall clock, so that the intervals of different nodes cover the same time. Each interval
keeps a latency histogram, because histograms can be added up and percentiles cannot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import msgspec

from kvstore.api.bodies.stats_report import MemberStats
from kvstore.cluster.model.stats import TrafficInterval
from kvstore.server.metrics import LatencySeries
from kvstore.server.stats.windows import percentiles_ms

INTERVAL_S = 10
"""The length of one interval. It must not change, because nodes of different releases add up their intervals."""
RETENTION_S = 900
"""How long the intervals are kept. Longer periods are a job for Prometheus."""


class TrafficPoint(msgspec.Struct, frozen=True):
    """The traffic of the whole cluster in the interval that starts at the Unix time `start_s`."""

    start_s: int
    per_s: float
    errors: int
    p50_ms: float | None
    p99_ms: float | None


class TrafficReport(msgspec.Struct, frozen=True):
    """The JSON response of `GET /v1/stats/history`."""

    now_s: float
    interval_s: int
    points: list[TrafficPoint]
    missing: list[str]
    """The names of the members that reported no intervals."""


class RecentTraffic:
    """Stores the number of requests, the number of errors and the latencies of one node for each recent interval."""

    def __init__(self) -> None:
        self._intervals: dict[int, tuple[LatencySeries, int]] = {}
        self._requests = LatencySeries()
        self._errors = 0

    def record(self, now_s: float, requests: LatencySeries, errors: int) -> None:
        """Add the growth of the node's totals since the previous call to the interval that contains `now_s`."""
        start_s = int(now_s // INTERVAL_S) * INTERVAL_S
        if start_s not in self._intervals:
            self._intervals = {at_s: kept for at_s, kept in self._intervals.items() if _is_recent(at_s, now_s)}
        series, failed = self._intervals.get(start_s, (LatencySeries(), 0))
        self._intervals[start_s] = series + (requests - self._requests), failed + errors - self._errors
        self._requests = requests
        self._errors = errors

    def intervals(self) -> list[TrafficInterval]:
        """Return the stored intervals, including the one that is in progress."""
        return [
            TrafficInterval(start_s, series.count, errors, series.buckets)
            for start_s, (series, errors) in self._intervals.items()
        ]


def cluster_traffic(members: Sequence[MemberStats], now_s: float) -> TrafficReport:
    """Add up the intervals of the members. An interval that no member has recorded is left out."""
    requests: defaultdict[int, LatencySeries] = defaultdict(LatencySeries)
    errors: defaultdict[int, int] = defaultdict(int)
    by_member = {member.name: member.figures.history if member.figures else [] for member in members}
    for intervals in by_member.values():
        for interval in intervals:
            requests[interval.start_s] += LatencySeries(interval.count, buckets=interval.buckets)
            errors[interval.start_s] += interval.errors

    def point(start_s: int) -> TrafficPoint:
        seconds = min(INTERVAL_S, max(1, now_s - start_s))  # The last interval is still in progress.
        series = requests[start_s]
        return TrafficPoint(start_s, round(series.count / seconds, 2), errors[start_s], *percentiles_ms(series))

    points = [point(start_s) for start_s in sorted(requests) if _is_recent(start_s, now_s)]
    return TrafficReport(now_s, INTERVAL_S, points, [name for name, kept in by_member.items() if not kept])


def _is_recent(start_s: int, now_s: float) -> bool:
    return now_s - RETENTION_S <= start_s <= now_s
