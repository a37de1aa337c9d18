"""Tests of the recent traffic that the console draws."""

from kvstore.api.bodies.stats_report import MemberStats
from kvstore.cluster.model.stats import StatsSample, TrafficStats
from kvstore.server.metrics import LatencySeries
from kvstore.server.stats.recent_traffic import RecentTraffic, cluster_traffic
from kvstore.server.stats.windows import Traffic


def requests(count: int, seconds: float) -> LatencySeries:
    series = LatencySeries(count)
    for _ in range(count):
        series.observe(seconds)
    return series


def member(name: str, traffic: RecentTraffic, uptime_s: int | None = None) -> MemberStats:
    idle = TrafficStats("all", "", 0, 0, 0, None, None)
    return MemberStats(
        name, "", "ok", StatsSample(10, idle, [], {}, None, None, 0, 0, 0, [], traffic.intervals(), uptime_s=uptime_s)
    )


def test_intervals_are_added_up_and_percentiles_cover_all_requests() -> None:
    fast, slow = RecentTraffic(), RecentTraffic()
    fast.record(1_001, Traffic(requests(50, 0.001), 0, 0))
    fast.record(1_009, Traffic(requests(90, 0.001), 1, 2))
    fast.record(1_012, Traffic(requests(100, 0.001), 1, 2))
    slow.record(1_005, Traffic(requests(10, 0.9), 2, 4))
    members = [member("n1", fast), member("n2", slow), member("old", RecentTraffic()), MemberStats("n4", "", "down")]
    report = cluster_traffic(members, 1_012)

    assert [(point.start_s, point.per_s, point.errors) for point in report.points] == [(1_000, 10, 3), (1_010, 5, 0)]
    assert [point.denied for point in report.points] == [6, 0]
    assert report.points[0].p50_ms <= 1
    assert report.points[0].p99_ms >= 500
    assert report.missing == ["old", "n4"]


def test_traffic_keeps_15_minutes_even_if_the_clock_jumps() -> None:
    traffic = RecentTraffic()
    for now_s in range(10_000, 12_000, 5):
        traffic.record(now_s, Traffic())
    assert [interval.start_s for interval in traffic.intervals()] == list(range(11_090, 12_000, 10))
    traffic.record(500, Traffic())
    assert [interval.start_s for interval in traffic.intervals()] == [500]


def test_only_members_that_started_during_the_period_are_named() -> None:
    members = [member("n1", RecentTraffic(), 899), member("n2", RecentTraffic(), 900), MemberStats("n3", "", "down")]
    assert cluster_traffic(members, 1_000).recently_started == {"n1": 899}
