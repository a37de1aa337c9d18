"""Tests of identifying slow members from their statistics."""

import pytest
from msgspec.structs import replace

from kvstore.api.bodies.stats_report import MemberStats
from kvstore.cluster.model.stats import LatencyStats, StatsSample, TrafficStats
from kvstore.server.stats.slow_node import find_slow_members


def member(name: str, commit: float = 2, lag: float = 0, stalled: float = 0, **round_trip_ms: float) -> MemberStats:
    def latency(ms: float) -> LatencyStats:
        return LatencyStats(ms, ms, ms)

    round_trips = {peer: latency(round_trip_ms.get(peer, 1)) for peer in "abc" if peer != name}
    idle = TrafficStats("all", "", 0, 0, 0, None, None)
    return MemberStats(
        name, "", "ok", StatsSample(10, idle, [], round_trips, latency(commit), latency(lag), stalled, 0, 0, [])
    )


A, B, C = map(member, "abc")
CASES = {
    "healthy": ([A, B, member("c", commit=12, a=8)], []),
    "equally slow machines": ([member(name, commit=40, lag=20, stalled=0.3) for name in "abc"], []),
    "all clients at one node": ([A, B, member("c", commit=50, lag=25, a=40, b=40)], []),
    "too many clients at one node": ([A, B, member("c", commit=300, lag=200)], ["c busy"]),
    "a slow disk": ([A, B, member("c", commit=50)], ["c disk"]),
    "two slow disks": ([A, member("b", commit=50), member("c", commit=50)], ["b disk", "c disk"]),
    "single node with a very slow disk": ([member("a", commit=900)], ["a disk"]),
    "slow links to one node": ([member("a", c=80), member("b", c=80), C], ["c link"]),
    "one slow link": ([A, member("b", c=80), C], ["b link"]),
    "throttled": ([member("a", c=90), member("b", c=90), member("c", commit=99, lag=30, stalled=0.5)], ["c process"]),
    "paused": ([A, B, MemberStats("c", "", "silent")], ["c silent"]),
    "just after a pause": ([member("a", c=2500), member("b", c=2500), member("c", stalled=1)], ["c process"]),
    "down or changing": ([A, MemberStats("b", "", "down"), MemberStats("c", "", "changing")], []),
}


@pytest.mark.parametrize(("members", "blamed"), CASES.values(), ids=CASES)
def test_slow_members_are_reported_with_their_cause(members: list[MemberStats], blamed: list[str]) -> None:
    assert [f"{slow.member} {slow.cause}" for slow in find_slow_members(members)] == blamed


def test_distance_to_another_site_is_no_slow_link() -> None:
    members = [member("a", c=80), member("b", c=80), C]
    zones = ("east/1", "east/2", "north/1")
    assert find_slow_members([replace(each, zone=zone) for each, zone in zip(members, zones, strict=True)]) == []
