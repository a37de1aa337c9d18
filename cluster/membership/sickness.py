"""Decides whether this member is sick, which means that its disk or its process is much slower than the others'.

Each member judges only itself, and announces the result in its heartbeats, so all members agree on the primaries. It
compares a low estimate of its own delays with high estimates of the others', so that a delay which all share makes
nobody sick. The network plays no part, so a distant member is never sick. Safety does not depend on the result.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from enum import IntEnum
from math import inf
from statistics import median_high

from kvstore.cluster.protocol.messages.heartbeats import Delays

SLOWER_FACTOR = 4
"""A member is sick if its delays are this many times as long as those of most other members."""
PROCESS_DELAY_S_MIN = 0.03
"""Shorter waits for a CPU are normal on a busy machine. A container at its CPU limit waits for longer."""
DISK_DELAY_S_MIN = 0.1
"""Shorter commits are normal for a busy disk, and a quorum does not wait for them."""
DELAYED_SHARE_MIN = 0.25
"""Delays count only if they take up this fraction of a time window, apart from the longest one."""
WINDOWS_S = (1.5, 10.0)
"""The short window finds frequent delays quickly, and the long one finds pauses of a second or more that recur."""
STALLED_COMMIT_S = 0.4
"""A commit that is still running after this long counts by itself, because it may never end.

Together with CONFIRM_S, this notices a disk that stalls for a second at a time.
"""
HUNG_S = 2.0
"""A disk counts as hung if a commit takes this long, and the other replicas can do without it."""
ALWAYS_HUNG_S = 10.0
"""A disk counts as hung if a commit takes this long, whatever the others do. Every write has timed out by then."""
CONFIRM_S = 0.4
"""How long a member waits before it trusts a comparison of disks, so that idle peers have time to test theirs."""
PROBATION_S = 10.0
"""A member stays sick until it has been well for this long. The time doubles whenever it soon falls sick again."""
PROBATION_S_MAX = 80.0
RELAPSE_S = 120.0
"""A member that has been well for this long starts again from the shortest probation."""


class Sickness(IntEnum):
    """Why a member is sick. Of two sick members, the one with the lower value makes the better primary."""

    NONE = 0
    SLOW_DISK = 1
    STARVED = 2
    HUNG_DISK = 3

    @property
    def label(self) -> str:
        """The name of the cause in responses and metrics, such as `slow-disk`."""
        return self.name.lower().replace("_", "-")


SICKNESS_DESCRIPTIONS = {
    Sickness.SLOW_DISK: "slow disk: its commits have recently taken much longer than those of the other members",
    Sickness.STARVED: "starved: its process has recently waited for a CPU much longer than the other members",
    Sickness.HUNG_DISK: "hung disk: a commit to its disk does not finish",
}


class DelayLog:
    """The recent delays of one kind: waits for a CPU, or commits. It keeps them for the longest of WINDOWS_S."""

    def __init__(self, delay_s_min: float) -> None:
        self._delay_s_min = delay_s_min
        self._ends_s: list[float] = []
        self._delays_s: list[float] = []

    def add(self, now_s: float, delay_s: float) -> None:
        """Record a delay that has just ended. One that is too short to matter in any comparison is left out."""
        if delay_s * SLOWER_FACTOR >= self._delay_s_min:
            self._ends_s.append(now_s)
            self._delays_s.append(delay_s)
        while self._ends_s and self._ends_s[0] < now_s - WINDOWS_S[-1]:
            del self._ends_s[0], self._delays_s[0]

    def low_estimate_s(self, now_s: float) -> float:
        """Return the length of a delay that recurs and takes up much of the time, or 0 if there is none."""
        if max(self._delays_s, default=0.0) < self._delay_s_min:
            return 0.0
        for window_s in WINDOWS_S:
            delays = [delay_s for delay_s in self._longest_first(now_s, window_s) if delay_s >= self._delay_s_min]
            if len(delays) > 1 and sum(delays[1:]) >= DELAYED_SHARE_MIN * (window_s - delays[0]):
                return delays[1]
        return 0.0

    def high_estimate_s(self, now_s: float) -> float:
        """Return the longest delay that has just happened or has recurred. It is never below the low estimate."""
        if not self._delays_s:
            return 0.0
        short_s, long_s = WINDOWS_S
        return max(self._longest_first(now_s, short_s)[:1] + self._longest_first(now_s, long_s)[1:2], default=0.0)

    def _longest_first(self, now_s: float, window_s: float) -> list[float]:
        return sorted(self._delays_s[bisect_left(self._ends_s, now_s - window_s) :], reverse=True)


def is_much_slower(own_s: float, others_ms: Sequence[int]) -> bool:
    """Return True if a delay is much longer than that of more than half of the other members."""
    return bool(own_s and others_ms) and own_s > SLOWER_FACTOR * median_high(others_ms) / 1000


class SicknessJudge:
    """Keeps this member's delays, and turns them into a verdict that does not flap. The caller supplies the time."""

    def __init__(self) -> None:
        self.process = DelayLog(PROCESS_DELAY_S_MIN)
        self._disk = DelayLog(DISK_DELAY_S_MIN)
        self.running_commit_s = 0.0
        """How long the current commit has been running."""
        self._last_commit_s = 0.0
        self._ended_stall_s = 0.0
        """A long commit that has ended before its verdict, which also waits for a round trip to the farthest peer."""
        self.sickness = Sickness.NONE
        self._suspected_since_s = inf
        self._last_sick_s = -inf
        self._probation_s = PROBATION_S

    def end_commit(self, now_s: float) -> None:
        self._disk.add(now_s, self.running_commit_s)
        self._last_commit_s = self.running_commit_s
        if self.running_commit_s >= STALLED_COMMIT_S + CONFIRM_S:
            self._ended_stall_s = self.running_commit_s
        self.running_commit_s = 0.0

    def disk_delay_s(self, now_s: float) -> float:
        """Return a high estimate of the time that a commit takes."""
        return max(self._disk.high_estimate_s(now_s), self._last_commit_s, self.running_commit_s)

    def judge(
        self, now_s: float, others: Collection[Delays | None], round_trip_s: float, is_needed: Callable[[], bool]
    ) -> None:
        """Update `sickness`.

        Args:
            now_s: The monotonic time.
            others: The delays of each live peer, or None if it has not reported them yet.
            round_trip_s: The round trip to the farthest peer.
            is_needed: Returns True if some partition has no majority without this member.
        """
        symptom = self._symptom(now_s, others, is_needed)
        self._suspected_since_s = min(self._suspected_since_s, now_s) if symptom else inf
        if self.sickness:
            if symptom:
                self.sickness, self._last_sick_s = symptom, now_s
            elif now_s - self._last_sick_s >= self._probation_s:
                self.sickness = Sickness.NONE
            elif self.sickness is Sickness.HUNG_DISK:
                self.sickness = Sickness.SLOW_DISK
        elif symptom is Sickness.STARVED or now_s - self._suspected_since_s >= CONFIRM_S + round_trip_s:
            is_relapse = now_s - self._last_sick_s < self._probation_s + RELAPSE_S
            self._probation_s = min(2 * self._probation_s, PROBATION_S_MAX) if is_relapse else PROBATION_S
            self.sickness, self._last_sick_s = symptom, now_s
        if self.sickness or not symptom:
            self._ended_stall_s = 0.0

    def _symptom(self, now_s: float, others: Collection[Delays | None], is_needed: Callable[[], bool]) -> Sickness:
        disks_ms = [0 if delays is None else delays.disk_ms for delays in others]
        commit_s = max(self.running_commit_s, self._last_commit_s)
        if commit_s >= ALWAYS_HUNG_S or (commit_s >= HUNG_S and is_much_slower(commit_s, disks_ms) and not is_needed()):
            return Sickness.HUNG_DISK
        processes_ms = [delays.process_ms for delays in others if delays is not None]
        if len(processes_ms) < len(others):  # The comparison needs the delays of every live peer.
            return Sickness.NONE
        if is_much_slower(self.process.low_estimate_s(now_s), processes_ms):
            return Sickness.STARVED
        stalled_s = self.running_commit_s if self.running_commit_s >= STALLED_COMMIT_S else self._ended_stall_s
        is_slow = is_much_slower(max(self._disk.low_estimate_s(now_s), stalled_s), disks_ms)
        return Sickness.SLOW_DISK if is_slow else Sickness.NONE
