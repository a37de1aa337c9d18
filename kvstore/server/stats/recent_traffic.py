"""Keeps the last 15 minutes of a node's traffic in memory, and adds up the traffic of all members.

Intervals are aligned to the wall clock, so that the intervals of different nodes cover the same time. Each interval
keeps a latency histogram, because histograms can be added up and percentiles cannot.
"""

from collections import defaultdict
from collections.abc import Sequence

import msgspec

from kvstore.api.bodies.stats_report import MemberStats
from kvstore.cluster.model.stats import TrafficInterval
from kvstore.server.metrics import LatencySeries
from kvstore.server.stats.windows import Traffic, percentiles_ms, started_within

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
    denied: int


class TrafficReport(msgspec.Struct, frozen=True):
    """The JSON response of `GET /v1/stats/history`."""

    now_s: float
    interval_s: int
    points: list[TrafficPoint]
    missing: list[str]
    """The names of the members that reported no intervals."""
    recently_started: dict[str, int]
    """The uptime in seconds of each member whose intervals do not reach back for RETENTION_S."""


class RecentTraffic:
    """Stores the traffic of one node for each recent interval."""

    def __init__(self) -> None:
        self._intervals: dict[int, Traffic] = {}
        self._totals = Traffic()

    def record(self, now_s: float, totals: Traffic) -> None:
        """Add the growth of the node's totals since the previous call to the interval that contains `now_s`."""
        start_s = int(now_s // INTERVAL_S) * INTERVAL_S
        if start_s not in self._intervals:
            self._intervals = {at_s: kept for at_s, kept in self._intervals.items() if _is_recent(at_s, now_s)}
        self._intervals[start_s] = self._intervals.get(start_s, Traffic()) + (totals - self._totals)
        self._totals = totals

    def intervals(self) -> list[TrafficInterval]:
        """Return the stored intervals, including the one that is in progress."""
        return [
            TrafficInterval(start_s, traffic.requests.count, traffic.errors, traffic.requests.buckets, traffic.denied)
            for start_s, traffic in self._intervals.items()
        ]


def cluster_traffic(members: Sequence[MemberStats], now_s: float) -> TrafficReport:
    """Add up the intervals of the members. An interval that no member has recorded is left out."""
    by_start: defaultdict[int, Traffic] = defaultdict(Traffic)
    by_member = {member.name: member.figures.history if member.figures else [] for member in members}
    for intervals in by_member.values():
        for interval in intervals:
            requests = LatencySeries(interval.count, buckets=interval.buckets)
            by_start[interval.start_s] += Traffic(requests, interval.errors, interval.denied)

    def point(start_s: int) -> TrafficPoint:
        seconds = min(INTERVAL_S, max(1, now_s - start_s))  # The last interval is still in progress.
        traffic = by_start[start_s]
        per_s = round(traffic.requests.count / seconds, 2)
        return TrafficPoint(start_s, per_s, traffic.errors, *percentiles_ms(traffic.requests), traffic.denied)

    points = [point(start_s) for start_s in sorted(by_start) if _is_recent(start_s, now_s)]
    missing = [name for name, kept in by_member.items() if not kept]
    return TrafficReport(now_s, INTERVAL_S, points, missing, started_within(members, RETENTION_S))


def _is_recent(start_s: int, now_s: float) -> bool:
    return now_s - RETENTION_S <= start_s <= now_s
