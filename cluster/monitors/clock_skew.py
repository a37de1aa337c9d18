"""Monitors the members' wall clocks, and keeps a node whose clock is wrong from writing.

A node with a wrong wall clock would give wrong timestamps to weak writes and wrong expiry times to keys. It therefore
rejects writes until its clock is right again, which it detects by itself. Its peers detect the skew too, and reject its
writes. membership/wall_clocks.py decides which clocks are right.

A node that is cut off keeps taking weak writes when its wall clock steps. It cannot tell whether the step is an error,
and its ballots do not follow a large step anyway.

While members are down, the others may disagree without a majority for either time. They then judge expiry by the
earlier clock, because the later one could delete live values. A clock that is behind the last time on which a majority
agreed does not count, because it would bring expired values back. See agreed_time.py.
"""

from statistics import median

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.wall_clocks import ROUNDING_MS, ClockAssessment, ClockStatus, WallClocks
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.monitors.agreed_time import AgreedTime
from kvstore.cluster.runtime.ballot_clock import CLOCK_JUMP_MS

log = structlog.get_logger()


class ClockSkewMonitor:
    """Compares wall clocks using heartbeats, sets the BAD_CLOCK health flag, and rejects peers with wrong clocks."""

    def __init__(self, services: NodeServices, allowed_offset_s: float, agreed_time: AgreedTime) -> None:
        self.agreed_time = agreed_time
        self._services = services
        self._clock = services.context.clock
        self._allowed_offset_s = allowed_offset_s
        self._clocks = WallClocks(allowed_offset_s * 1000)
        self._assessment = ClockAssessment(ClockStatus.UNKNOWN, {}, {})
        self._rejected: dict[int, str] = {}
        self._has_wall_stepped = False
        self._last_base_ms = self._base_ms()
        self._stepped_s = self._clock.monotonic_s()
        self._heard_since_step: set[int] = set()

    def record_sample(self, node_id: int, wall_ms: int, agreed_ms: int, sent_s: float) -> None:
        """Record the times from a peer's reply to the heartbeat sent at the monotonic time `sent_s`."""
        if self._assessment.status is not ClockStatus.RIGHT:
            self.agreed_time.lower(agreed_ms, sent_s)
        is_new = self._clocks.record_sample(node_id, wall_ms, sent_s, self._clock.monotonic_s())
        if sent_s >= self._stepped_s:
            self._heard_since_step.add(node_id)
        if is_new or self._assessment.status is not ClockStatus.RIGHT:  # Otherwise the next check() is soon enough.
            self.check()

    def check(self) -> None:
        """Check whether this node's wall clock has jumped or differs from its peers' clocks. Call this with every
        heartbeat.
        """
        self._assess()
        self._follow_wall_clock()
        self._estimate_error()
        if self._assessment.status is ClockStatus.RIGHT:
            self.agreed_time.set(self._clock.wall_ms())
        self.agreed_time.store_if_set_back()

    @property
    def is_skewed(self) -> bool:
        """Return True if this node's own wall clock is wrong."""
        return self._assessment.status is ClockStatus.WRONG

    def peer_flags(self, node_id: int) -> int:
        """Return BAD_CLOCK if this node has found the peer's clock to be wrong, whatever the peer itself reports."""
        return HealthFlag.BAD_CLOCK if node_id in self._rejected else 0

    def rejection_reason(self, node_id: int) -> str | None:
        """Return why the peer's writes are rejected, or None unless its wall clock is known to be wrong."""
        return self._rejected.get(node_id)

    def offsets_s(self) -> dict[int, float]:
        """Return how many seconds each peer's wall clock is ahead of this node's, for the peers that have a sample."""
        base_ms = self._base_ms()
        offsets = {node_id: self._clocks.offset_ms(node_id, base_ms) for node_id in self._peers()}
        return {node_id: offset_ms / 1000 for node_id, offset_ms in offsets.items() if offset_ms is not None}

    def majority_time_ms(self) -> int:
        """Return a Unix time that this node's wall clock and those of a majority have reached, or 0 if unknown."""
        now_ms = self._clock.wall_ms()
        offsets_s = sorted([0.0, *self.offsets_s().values()], reverse=True)
        needed = majority(1 + len(self._peers()))
        return now_ms + int(1000 * min(offsets_s[needed - 1], 0.0)) if len(offsets_s) >= needed else 0

    def _assess(self) -> None:
        was_skewed = self.is_skewed
        base_ms = self._base_ms()
        if abs(base_ms - self._last_base_ms) > ROUNDING_MS:
            self._last_base_ms = base_ms
            self._stepped_s = self._clock.monotonic_s()
            self._heard_since_step.clear()
        assessment = self._clocks.assess(base_ms, self._peers())
        if assessment.status is ClockStatus.WRONG and not was_skewed and not self._has_majority_replied():
            assessment = assessment._replace(status=ClockStatus.UNKNOWN)
        self._assessment = assessment
        if self.is_skewed:
            reason = self._describe_own_skew(assessment.differing_ms)
            self._services.health.set_flag(HealthFlag.BAD_CLOCK, reason)
            if not was_skewed:
                log.error("clock skew: this node's wall clock is off, so it rejects writes", reason=reason)
        elif was_skewed:
            self._services.health.clear_flag(HealthFlag.BAD_CLOCK)
            log.warning("clock skew resolved: this node's wall clock is right again")
        if assessment.wrong_ms or self._rejected:
            self._update_rejected_peers(assessment)

    def _has_majority_replied(self) -> bool:
        """Return True if this node has been in contact with a majority since its wall clock last stepped."""
        peers = set(self._peers())
        return 1 + len(peers & self._heard_since_step) >= majority(1 + len(peers))

    def _update_rejected_peers(self, assessment: ClockAssessment) -> None:
        before = self._rejected
        name_of = self._services.topology().name_of
        self._rejected = {
            node_id: f"Clock skew: the wall clock of {name_of(node_id)} is off. "
            f"It is {_format_offset(ms)} this node's, "
            f"and no majority of the members is within {self._allowed_offset_s:g} s of it"
            for node_id, ms in assessment.wrong_ms.items()
        }
        for node_id in self._rejected.keys() - before.keys():
            log.warning(
                "clock skew: a peer's wall clock is off, so its writes are rejected", reason=self._rejected[node_id]
            )
        for node_id in before.keys() - self._rejected.keys():
            log.warning("clock skew resolved: a peer's writes are accepted again", peer=name_of(node_id))

    def _follow_wall_clock(self) -> None:
        majority_agrees = self._assessment.status is ClockStatus.RIGHT
        ballots = self._services.context.ballots
        step_s = ballots.sync_with_wall_clock(self._allowed_offset_s, is_shared=majority_agrees)
        is_large_step = abs(step_s) > self._allowed_offset_s
        if is_large_step and majority_agrees:
            log.warning(
                "the wall clock stepped and a majority agrees with the new time, so ballots follow it",
                step_s=round(step_s, 3),
            )
        elif is_large_step and not self._has_wall_stepped:
            log.warning(
                "the wall clock stepped; ballots continue from the time before the step", step_s=round(step_s, 3)
            )
        self._has_wall_stepped = is_large_step and not majority_agrees

    def _estimate_error(self) -> None:
        """Compare the ballot clock with the right clocks. It can be off if it began with, or followed, a wrong time."""
        ballots = self._services.context.ballots
        error_ms = 0
        if self.is_skewed:
            right_ms = [ms for node_id, ms in self._leads_ms().items() if node_id not in self._assessment.wrong_ms]
            error_ms = round(median(right_ms)) if right_ms else 0
        elif self._assessment.status is ClockStatus.UNKNOWN:
            error_ms = self._lead_over_majority_ms()
            if error_ms < 0:
                log.warning(
                    "clock skew: the wall clock is behind the last time on which a majority agreed, "
                    "so ballots follow the later clock of a peer",
                    step_s=-error_ms / 1000,
                )
                ballots.advance(-error_ms)
                self._has_wall_stepped = True  # The difference from the wall clock needs no second warning.
                error_ms = 0
        if error_ms > max(ballots.error_ms, 0) + CLOCK_JUMP_MS:
            ballots.on_set_back()
        ballots.error_ms = error_ms

    def _lead_over_majority_ms(self) -> int:
        """Return how far the ballot clock is ahead of the latest time that a majority has reached.

        Return 0 if too few clocks are known, or if both times may be right. Clocks known to be wrong do not count.
        The result is negative if the ballot clock is behind the agreed time, and a peer's clock is not.
        """
        ballots, flags = self._services.context.ballots, self._services.context.peer_health.flags
        peers_ms = [ms for node_id, ms in self._leads_ms().items() if not flags.get(node_id, 0) & HealthFlag.BAD_CLOCK]
        leads_ms = sorted([0, *peers_ms])
        needed = majority(1 + len(self._peers()))
        if len(leads_ms) < needed:
            return 0
        lead_max_ms = ballots.now_ms() - self.agreed_time.now_ms() + ballots.skew_max_ms
        plausible_ms = [ms for ms in leads_ms if ms <= lead_max_ms] or leads_ms  # Drop clocks behind the agreed time.
        lead_ms = plausible_ms[min(needed, len(plausible_ms)) - 1]
        return lead_ms if abs(lead_ms) > ballots.skew_max_ms else 0

    def _leads_ms(self) -> dict[int, int]:
        """Return how far the ballot clock is ahead of each peer's wall clock."""
        own_ms = self._services.context.ballots.now_ms() - self._clock.wall_ms()
        return {node_id: own_ms - round(1000 * offset_s) for node_id, offset_s in self.offsets_s().items()}

    def _describe_own_skew(self, off_ms: dict[int, float]) -> str:
        members = self._services.topology().by_node_id
        offsets = ", ".join(f"{_format_offset(-ms)} {members[node_id].name}" for node_id, ms in sorted(off_ms.items()))
        two_node_note = " With only two members, it is unknown which clock is right." if len(members) == 2 else ""
        return (
            f"Clock skew: this node's wall clock is off: {offsets}. "
            f"The allowed offset is {self._allowed_offset_s:g} s.{two_node_note} "
            "The node rejects writes until its clock is right. Check NTP; no restart is needed"
        )

    def _base_ms(self) -> float:
        return self._clock.wall_ms() - self._clock.monotonic_s() * 1000

    def _peers(self) -> list[int]:
        return [node_id for node_id in self._services.topology().voters if node_id != self._services.node_id]


def _format_offset(ahead_ms: float) -> str:
    return f"{abs(ahead_ms) / 1000:.1f} s {'ahead of' if ahead_ms > 0 else 'behind'}"
