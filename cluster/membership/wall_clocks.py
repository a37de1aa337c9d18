"""Estimates the offsets between the members' wall clocks, and decides whose clock is wrong.

The estimate follows Cristian, "Probabilistic Clock Synchronization" (1989). The time in a reply is compared with the
midpoint between sending the request and receiving the reply, which is wrong by at most half the round trip. The sample
with the shortest round trip is therefore the best.

No node knows the true time. Clocks on which a majority agrees are taken to be right, since decisions need a majority
anyway. A peer's wall clock is stored relative to this node's monotonic clock, so that a step of this node's own wall
clock shows at once in the offsets to all peers.
"""

from collections import deque
from collections.abc import Iterable
from enum import Enum
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from kvstore.cluster.model.consistency import majority

SAMPLES_MAX = 8
"""The number of clock samples kept for each peer, which covers about a second and a half of heartbeats."""
ROUNDING_MS = 50.0
"""Two samples of a peer's clock may differ by this much beyond their measurement errors before the clock counts as
having jumped.

The margin allows for rounding and for gradual clock adjustment.
"""


class ClockSample(NamedTuple):
    """One measurement of a peer's wall clock, taken from a heartbeat reply."""

    base_ms: float
    """The peer's wall clock minus this node's monotonic clock."""
    error_ms: float
    """The largest possible error of `base_ms`, which is half the round trip time."""


class ClockStatus(Enum):
    """Whether a member's wall clock agrees with a majority of the members."""

    RIGHT = "within the allowed offset of a majority of the members, itself included"
    WRONG = "off by more from so many that there can be no such majority"
    UNKNOWN = "not enough members were heard to tell"


class ClockAssessment(NamedTuple):
    """The result of comparing the wall clocks of all members that have been heard from."""

    status: ClockStatus
    """The status of this node's own wall clock."""
    differing_ms: dict[int, float]
    """The clock offset of each peer whose clock differs from this node's by more than is allowed, by node id.

    A positive offset means that the peer's clock is ahead.
    """
    wrong_ms: dict[int, float]
    """The clock offset of each peer whose clock is wrong, by node id. A positive offset means ahead of this node's
    clock.

    A clock is wrong if it differs from so many others that no majority can agree with it. The peer reaches the same
    conclusion about itself once it has as many samples. Two clocks can differ by more than the allowed offset and still
    both be right.
    """


class WallClocks:
    """Collects samples of the peers' wall clocks and compares them with this node's clock."""

    def __init__(self, allowed_offset_ms: float) -> None:
        self.allowed_offset_ms = allowed_offset_ms
        self._samples: dict[int, deque[ClockSample]] = {}

    def record_sample(self, node_id: int, wall_ms: int, sent_s: float, received_s: float) -> bool:
        """Record the wall clock time from a peer's reply. `sent_s` and `received_s` are on this node's monotonic clock.

        A sample is ignored if its round trip was so slow that the measurement error exceeds half the allowed clock
        offset. Return True if the sample is the first one since the peer's clock was unknown or has stepped.
        """
        sample = ClockSample(wall_ms - (sent_s + received_s) * 500, (received_s - sent_s) * 500)
        if sample.error_ms > self.allowed_offset_ms / 2:
            return False
        samples = self._samples.setdefault(node_id, deque(maxlen=SAMPLES_MAX))
        base_ms, margin_ms = sample.base_ms, sample.error_ms + ROUNDING_MS
        if [old for old in samples if abs(base_ms - old.base_ms) > margin_ms + old.error_ms]:
            samples.clear()  # The peer's clock has stepped since the older samples.
        samples.append(sample)
        return len(samples) == 1

    def offset_ms(self, node_id: int, own_base_ms: float) -> float | None:
        """Return how far the peer's wall clock is ahead of this node's, or None if there is no sample.

        `own_base_ms` is this node's wall clock minus its monotonic clock.
        """
        samples = self._samples.get(node_id)
        return min(samples, key=attrgetter("error_ms")).base_ms - own_base_ms if samples else None

    def assess(self, own_base_ms: float, peers: Iterable[int]) -> ClockAssessment:
        """Decide whether this node's wall clock is right, and which peers' clocks differ from it or are wrong.

        `peers` are all members except this node. If the only two members disagree, both are wrong, because no majority
        agrees.
        """
        offsets = {node_id: self.offset_ms(node_id, own_base_ms) for node_id in peers}
        peers_ms = {node_id: ms for node_id, ms in offsets.items() if ms is not None}
        clocks_ms = [0.0, *peers_ms.values()]
        status_of = partial(self._status, clocks_ms=clocks_ms, members=1 + len(offsets))
        if max(clocks_ms) - min(clocks_ms) <= self.allowed_offset_ms:
            return ClockAssessment(status_of(0.0), {}, {})
        differing_ms = {node_id: ms for node_id, ms in peers_ms.items() if abs(ms) > self.allowed_offset_ms}
        wrong_ms = {node_id: ms for node_id, ms in peers_ms.items() if status_of(ms) is ClockStatus.WRONG}
        return ClockAssessment(status_of(0.0), differing_ms, wrong_ms)

    def _status(self, clock_ms: float, clocks_ms: list[float], members: int) -> ClockStatus:
        """Return whether the clock `clock_ms` agrees with a majority of `clocks_ms`. All are offsets from this node's
        clock.
        """
        agreeing = sum(abs(other_ms - clock_ms) <= self.allowed_offset_ms for other_ms in clocks_ms)
        if agreeing >= majority(members):
            return ClockStatus.RIGHT
        differing = len(clocks_ms) - agreeing
        return ClockStatus.WRONG if members - differing < majority(members) else ClockStatus.UNKNOWN
