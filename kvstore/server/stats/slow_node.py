"""Decides which members are slow, and why, from the statistics of all members.

The result depends only on those statistics, so every node reaches the same conclusion. Request latencies are not used,
because an idle cluster has none, and one slow primary raises the latencies of every node.

A process that gets too little CPU time also measures a slow disk and a slow network. That cause is therefore checked
first, and such a member is not reported for anything else.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median_low

from kvstore.api.bodies.stats_report import MemberStats, SlowCause, SlowMember
from kvstore.cluster.model.sites import site_of
from kvstore.cluster.model.stats import LatencyStats, StatsSample
from kvstore.server.stats.windows import RECENT_S

SLOW_FACTOR = 3
"""A member is slow if a measurement, such as its disk latency, is this many times the median of the other members. A
delay that all members share reflects their hardware and is not reported.
"""
SLOW_MS_MIN = 20
"""A latency below this value is never reported as slow, however fast the other members are."""
ALWAYS_SLOW_MS = 400
"""A latency of at least this value is always reported as slow, even if the other members are equally slow."""
STALLED_MIN = 0.1
"""A node's process is never reported as slow if it waits for a CPU for less than this fraction of the time."""
ALWAYS_STALLED = 0.7
"""A node's process is always reported as slow if it waits for a CPU for this fraction of the time. The measurement
misses about half of each short wait, because the process would have been sleeping anyway.
"""
STALLED_PAUSED = 0.3
"""A node's process that was paused for this fraction of the time can be reported as slow even if its event loop lag
looks normal. One long pause does not show in the lag percentiles, and its delayed heartbeats would otherwise be blamed
on the network.
"""
BUSY_MS = 100
"""A member is reported as overloaded if its own work causes this much event loop lag."""
ADVICE: Mapping[SlowCause, str] = {
    "process": "Check its machine for a CPU limit, swapping, or another busy program.",
    "busy": "Spread the clients over all nodes, or add nodes.",
    "disk": "Check what else is using that disk, or move the data directory to a faster disk.",
    "link": "Check the network between the machines.",
    "silent": "Check that its process is running and that its network works.",
}
"""The advice for the operator for each cause of slowness."""


def find_slow_members(members: Sequence[MemberStats]) -> list[SlowMember]:
    """Return a finding for each slow member. A member that is down does not count as slow."""
    samples = {member.name: member.figures for member in members if member.figures}
    processes = list(_slow_processes(samples))
    running = {name: sample for name, sample in samples.items() if all(slow.member != name for slow in processes)}
    zones = {member.name: member.zone for member in members}
    silent = [
        _slow(member.name, "silent", "did not respond in time: it is paused, unreachable or very slow")
        for member in members
        if member.state == "silent"
    ]
    return [*processes, *_slow_disks(running), *_slow_links(running, zones), *silent]


def _slow_processes(samples: Mapping[str, StatsSample]) -> Iterator[SlowMember]:
    for name, sample in samples.items():
        if (lag := sample.loop_lag) is None:
            continue
        others = [other.stalled for other_name, other in samples.items() if other_name != name]
        is_noticeable = lag.p99_ms >= SLOW_MS_MIN or sample.stalled >= STALLED_PAUSED
        if is_noticeable and _is_outlier(sample.stalled, others, STALLED_MIN, ALWAYS_STALLED):
            finding = f"was paused, throttled or short of CPU for {sample.stalled:.0%} of the last {RECENT_S} s"
            yield _slow(name, "process", finding)
        elif lag.now_ms >= BUSY_MS:
            yield _slow(name, "busy", f"is overloaded: its event loop delays all work by {lag.now_ms:.0f} ms")


def _slow_disks(samples: Mapping[str, StatsSample]) -> Iterator[SlowMember]:
    commits = {name: sample.commit.now_ms for name, sample in samples.items() if sample.commit}
    for name, ms in commits.items():
        others = [other_ms for other, other_ms in commits.items() if other != name]
        if _is_outlier(ms - _loop_overhead_ms(samples[name].loop_lag), others):
            yield _slow(name, "disk", f"has a slow disk: a commit takes {_compare_ms(ms, others)}")


def _slow_links(samples: Mapping[str, StatsSample], zones: Mapping[str, str]) -> Iterator[SlowMember]:
    """Report each member whose network links to all peers are slow, and then any other slow link within a zone.

    A single slow link between two zones is not reported, because zones are expected to be far apart. Links between
    sites are ignored altogether, because they are all that a site with one member has.
    """
    links = {pair: ms for pair, ms in _round_trips(samples).items() if len({site_of(zones[end]) for end in pair}) == 1}

    def is_slow(pair: tuple[str, str], others: Collection[float]) -> bool:
        return _is_outlier(links[pair] - sum(_loop_overhead_ms(samples[end].loop_lag) for end in pair), others)

    blamed = set()
    for name in samples:
        own = [pair for pair in links if name in pair]
        others = [ms for pair, ms in links.items() if name not in pair]
        if len(own) > 1 and all(is_slow(pair, others) for pair in own):
            blamed.add(name)
            comparison = _compare_ms(min(links[pair] for pair in own), others)
            yield _slow(name, "link", f"has a slow link: a round trip takes {comparison}")
    for pair, ms in links.items():
        first, other = pair
        others = [other_ms for other_pair, other_ms in links.items() if other_pair != pair]
        if blamed.isdisjoint(pair) and zones[first] == zones[other] and is_slow(pair, others):
            yield _slow(first, "link", f"has a slow link to {other}: a round trip takes {_compare_ms(ms, others)}")


def _round_trips(samples: Mapping[str, StatsSample]) -> dict[tuple[str, str], float]:
    """Return the round-trip time in milliseconds for each pair of members, using the slower of the two directions."""
    links: dict[tuple[str, str], float] = {}
    for name, sample in samples.items():
        for peer, times in sample.round_trips.items():
            if peer in samples:
                pair = min(name, peer), max(name, peer)
                links[pair] = max(links.get(pair, 0), times.now_ms)
    return links


def _loop_overhead_ms(lag: LatencyStats | None) -> float:
    """Estimate the delay that event loop lag adds to a measurement: one iteration to start it and one to finish it."""
    return 2 * lag.now_ms if lag else 0


def _is_outlier(
    own: float, others: Collection[float], minimum: float = SLOW_MS_MIN, always: float = ALWAYS_SLOW_MS
) -> bool:
    return own >= always or (bool(others) and own >= max(minimum, SLOW_FACTOR * median_low(others)))


def _compare_ms(ms: float, others: Collection[float]) -> str:
    return f"{ms:.0f} ms" + (f", compared with {median_low(others):.1f} ms elsewhere" if others else "")


def _slow(name: str, cause: SlowCause, finding: str) -> SlowMember:
    return SlowMember(name, cause, f"{name} {finding}.", ADVICE[cause])
