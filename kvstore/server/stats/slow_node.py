"""Which member is slow, and why: a function of all members' figures, so it does not matter who is asked.

Times of requests are no evidence: an idle cluster has none, and a slow primary shows in those of every other node.
A process that stands still measures a slow disk and slow links too, so it is judged first, and blamed for nothing else.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median_low

from kvstore.api.stats_report import MemberStats, SlowCause, SlowMember
from kvstore.cluster.model.stats import LatencyStats, StatsSample
from kvstore.server.stats.windows import NOW_S

FACTOR = 3
"""So many times worse than the others is slow; what all suffer alike is the pace of their machines."""
NOTICED_MS = 20
ALWAYS_MS = 400
"""Less is never slow; more is slow whatever the others do."""
STALLED_NOTICED = 0.1
STALLED_ALWAYS = 0.7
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


def judge(members: Sequence[MemberStats]) -> list[SlowMember]:
    """Empty for a healthy cluster. A member that is down is not slow."""
    told = {member.name: member.figures for member in members if member.figures}
    processes = list(_processes(told))
    running = {name: figures for name, figures in told.items() if all(slow.member != name for slow in processes)}
    zones = {member.name: member.zone for member in members}
    silent = [
        _slow(member.name, "silent", "does not answer in time: it is paused, cut off or very slow")
        for member in members
        if member.state == "silent"
    ]
    return [*processes, *_disks(running), *_links(running, zones), *silent]


def _processes(told: Mapping[str, StatsSample]) -> Iterator[SlowMember]:
    for name, figures in told.items():
        if (lag := figures.loop_lag) is None:
            continue
        others = [other.stalled for other_name, other in told.items() if other_name != name]
        is_felt = lag.p99_ms >= NOTICED_MS or figures.stalled >= STALLED_PAUSED
        if is_felt and _stands_out(figures.stalled, others, STALLED_NOTICED, STALLED_ALWAYS):
            what = f"was paused, starved or throttled: it stood still for {figures.stalled:.0%} of the last {NOW_S} s"
            yield _slow(name, "process", what)
        elif lag.now_ms >= BUSY_MS:
            yield _slow(name, "busy", f"has too much to do: all that comes waits {lag.now_ms:.0f} ms for its turn")


def _disks(told: Mapping[str, StatsSample]) -> Iterator[SlowMember]:
    commits = {name: figures.commit.now_ms for name, figures in told.items() if figures.commit}
    for name, ms in commits.items():
        others = [other_ms for other, other_ms in commits.items() if other != name]
        if _stands_out(ms - _turns_ms(told[name].loop_lag), others):
            yield _slow(name, "disk", f"has a slow disk: a commit takes {_beside(ms, others)}")


def _links(told: Mapping[str, StatsSample], zones: Mapping[str, str]) -> Iterator[SlowMember]:
    """A member all of whose links are slow; else single links, but not those between zones, which are far by design."""
    links = _round_trips(told)

    def is_slow(pair: tuple[str, str], others: Collection[float]) -> bool:
        return _stands_out(links[pair] - sum(_turns_ms(told[end].loop_lag) for end in pair), others)

    blamed = set()
    for name in told:
        own = [pair for pair in links if name in pair]
        others = [ms for pair, ms in links.items() if name not in pair]
        if len(own) > 1 and all(is_slow(pair, others) for pair in own):
            blamed.add(name)
            taken = _beside(min(links[pair] for pair in own), others)
            yield _slow(name, "link", f"has a slow link: a round trip takes {taken}")
    for pair, ms in links.items():
        one, other = pair
        others = [other_ms for other_pair, other_ms in links.items() if other_pair != pair]
        if blamed.isdisjoint(pair) and zones[one] == zones[other] and is_slow(pair, others):
            yield _slow(one, "link", f"has a slow link to {other}: a round trip takes {_beside(ms, others)}")


def _round_trips(told: Mapping[str, StatsSample]) -> dict[tuple[str, str], float]:
    """Of each two members the slower of their two connections."""
    links: dict[tuple[str, str], float] = {}
    for name, figures in told.items():
        for peer, times in figures.round_trips.items():
            if peer in told:
                pair = min(name, peer), max(name, peer)
                links[pair] = max(links.get(pair, 0), times.now_ms)
    return links


def _turns_ms(lag: LatencyStats | None) -> float:
    """What a busy loop adds to all that it times: a turn to send it off, and one to hear of its end."""
    return 2 * lag.now_ms if lag else 0


def _stands_out(own: float, others: Collection[float], noticed: float = NOTICED_MS, always: float = ALWAYS_MS) -> bool:
    return own >= always or (bool(others) and own >= max(noticed, FACTOR * median_low(others)))


def _beside(ms: float, others: Collection[float]) -> str:
    return f"{ms:.0f} ms" + (f", against {median_low(others):.1f} ms elsewhere" if others else "")


def _slow(name: str, cause: SlowCause, what: str) -> SlowMember:
    return SlowMember(name, cause, f"{name} {what}.", ADVICE[cause])
