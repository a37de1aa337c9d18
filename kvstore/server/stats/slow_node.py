"""Which member is slow, and why: a function of all members' figures, so it does not matter who is asked.

Times of requests are no evidence: an idle cluster has none, and a slow primary shows in those of every other node.
A process that stands still measures a slow disk and slow links too, so it is judged first, and blamed for nothing else.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median_low

from kvstore.api.stats_report import MemberStats, SlowCause, SlowMember
from kvstore.cluster.model.stats import LatencyStats, StatsSample
from kvstore.server.stats.windows import RECENT_S

SLOW_FACTOR = 3
"""So many times worse than the others is slow; what all suffer alike is the pace of their machines."""
SLOW_MS_MIN = 20
ALWAYS_SLOW_MS = 400
"""Less is never slow; more is slow whatever the others do."""
STALLED_MIN = 0.1
ALWAYS_STALLED = 0.7
"""The same of the share of the time that a process is kept waiting. It sleeps through about half of short stops."""
STALLED_PAUSED = 0.3
"""So much counts even as one stop, which no percentile shows; the heartbeats that it held up look like a slow link."""
BUSY_MS = 100
"""A loop that is so far behind by its own work."""
ADVICE: Mapping[SlowCause, str] = {
    "process": "Look for a CPU limit, swapping, or another program on its machine.",
    "busy": "Spread the clients over all nodes, or add nodes.",
    "disk": "Look for what else uses that disk, or move the data folder to a faster one.",
    "link": "Look at the network between the machines.",
    "silent": "Look at its process and its network.",
}


def find_slow_members(members: Sequence[MemberStats]) -> list[SlowMember]:
    """Empty for a healthy cluster. A member that is down is not slow."""
    samples = {member.name: member.figures for member in members if member.figures}
    processes = list(_slow_processes(samples))
    running = {name: sample for name, sample in samples.items() if all(slow.member != name for slow in processes)}
    zones = {member.name: member.zone for member in members}
    silent = [
        _slow(member.name, "silent", "does not answer in time: it is paused, cut off or very slow")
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
            finding = (
                f"was paused, starved or throttled: it stood still for {sample.stalled:.0%} of the last {RECENT_S} s"
            )
            yield _slow(name, "process", finding)
        elif lag.now_ms >= BUSY_MS:
            yield _slow(name, "busy", f"has too much to do: all that comes waits {lag.now_ms:.0f} ms for its turn")


def _slow_disks(samples: Mapping[str, StatsSample]) -> Iterator[SlowMember]:
    commits = {name: sample.commit.now_ms for name, sample in samples.items() if sample.commit}
    for name, ms in commits.items():
        others = [other_ms for other, other_ms in commits.items() if other != name]
        if _is_outlier(ms - _loop_overhead_ms(samples[name].loop_lag), others):
            yield _slow(name, "disk", f"has a slow disk: a commit takes {_compare_ms(ms, others)}")


def _slow_links(samples: Mapping[str, StatsSample], zones: Mapping[str, str]) -> Iterator[SlowMember]:
    """A member all of whose links are slow; else single links, but not those between zones, which are far by design."""
    links = _round_trips(samples)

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
    """Of each two members the slower of their two connections."""
    links: dict[tuple[str, str], float] = {}
    for name, sample in samples.items():
        for peer, times in sample.round_trips.items():
            if peer in samples:
                pair = min(name, peer), max(name, peer)
                links[pair] = max(links.get(pair, 0), times.now_ms)
    return links


def _loop_overhead_ms(lag: LatencyStats | None) -> float:
    """What a busy loop adds to all that it times: a turn to send it off, and one to hear of its end."""
    return 2 * lag.now_ms if lag else 0


def _is_outlier(
    own: float, others: Collection[float], minimum: float = SLOW_MS_MIN, always: float = ALWAYS_SLOW_MS
) -> bool:
    return own >= always or (bool(others) and own >= max(minimum, SLOW_FACTOR * median_low(others)))


def _compare_ms(ms: float, others: Collection[float]) -> str:
    return f"{ms:.0f} ms" + (f", against {median_low(others):.1f} ms elsewhere" if others else "")


def _slow(name: str, cause: SlowCause, finding: str) -> SlowMember:
    return SlowMember(name, cause, f"{name} {finding}.", ADVICE[cause])
