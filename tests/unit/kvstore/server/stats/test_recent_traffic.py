"""Tests of the recent traffic that the console draws."""

from __future__ import annotations

from kvstore.api.bodies.stats_report import MemberStats
from kvstore.cluster.model.stats import StatsSample, TrafficStats
from kvstore.server.metrics import LatencySeries
from kvstore.server.stats.recent_traffic import RecentTraffic, cluster_traffic


def requests(count: int, seconds: float) -> LatencySeries:
    series = LatencySeries(count)
    for _ in range(count):
        series.observe(seconds)
    return series


def member(name: str, traffic: RecentTraffic) -> MemberStats:
    idle = TrafficStats("all", "", 0, 0, 0, None, None)
    return MemberStats(name, "", "ok", StatsSample(10, idle, [], {}, None, None, 0, 0, 0, [], traffic.intervals()))


def test_intervals_are_added_up_and_percentiles_cover_all_requests() -> None:
    fast, slow = RecentTraffic(), RecentTraffic()
    fast.record(1_001, requests(50, 0.001), 0)
    fast.record(1_009, requests(90, 0.001), 1)
    fast.record(1_012, requests(100, 0.001), 1)
    slow.record(1_005, requests(10, 0.9), 2)
    members = [member("n1", fast), member("n2", slow), member("old", RecentTraffic()), MemberStats("n4", "", "down")]
    report = cluster_traffic(members, 1_012)

    assert [(point.start_s, point.per_s, point.errors) for point in report.points] == [(1_000, 10, 3), (1_010, 5, 0)]
    assert report.points[0].p50_ms <= 1
    assert report.points[0].p99_ms >= 500
    assert report.missing == ["old", "n4"]


def test_traffic_keeps_15_minutes_even_if_the_clock_jumps() -> None:
    traffic = RecentTraffic()
    for now_s in range(10_000, 12_000, 5):
        traffic.record(now_s, LatencySeries(), 0)
    assert [interval.start_s for interval in traffic.intervals()] == list(range(11_090, 12_000, 10))
    traffic.record(500, LatencySeries(), 0)
    assert [interval.start_s for interval in traffic.intervals()] == [500]
