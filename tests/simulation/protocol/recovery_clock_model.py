"""A model of the ballot with which a node recovers from state loss.

A ballot is a time in milliseconds. The members' clocks differ within the allowed offset, and may have been days ahead
earlier. Members issue ballots that only some others hear of, and restart. Then up to two of them lose their state, and
one recovers while the reports of the others are delayed or never arrive.

The recovery's ballot must exceed all earlier ones. It must not increase the lead of the ballots over the clocks, and
must not take longer than the clocks can differ.
"""

from collections.abc import Iterable
from random import Random

from kvstore.cluster.recovery.forgotten_ballots import MARGIN_MS, ForgottenBallots
from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX, RESERVE_MS
from kvstore.storage.ballot import EPOCH_MS, ballot_of, unix_ms_of

MEMBERS = range(5)
RECOVERING = 0
SKEW_MAX_MS = 10_000
START_MS = EPOCH_MS + 86_400_000
STEP_MS = 50
REPORT_DELAY_MS_MAX = 400


def violation(seed: int, rule: type[ForgottenBallots] = ForgottenBallots) -> str | None:
    """Run one schedule, and return what went wrong, or None."""
    random = Random(seed)
    skew_ms = random.choice((0, 2_000, SKEW_MAX_MS))
    offsets_ms = [random.randint(0, skew_ms) for _ in MEMBERS]
    jump_ms = random.choice((0, 0, 2 * 86_400_000))
    known_ms = [START_MS + jump_ms] * len(MEMBERS)
    now_ms = START_MS
    for now_ms in range(START_MS, START_MS + random.choice((1, 2, 20)) * STEP_MS, STEP_MS):
        # A client may have taken the time in its request id from any member.
        request_ms = now_ms + random.choice(offsets_ms) + random.choice((0, LEAD_MS_MAX))
        ballot_ms = max(known_ms[issuer := random.choice(MEMBERS)], request_ms)
        for member in (issuer, *random.sample(MEMBERS, random.randrange(3))):
            known_ms[member] = max(known_ms[member], ballot_ms)
    lost = {RECOVERING, random.choice(MEMBERS)}
    if jump_ms:  # A restart does not wait for a clock that is days behind its ballots.
        known_ms[random.choice(sorted(lost))] += random.randint(0, RESERVE_MS - 1)
    highest_ms = max(known_ms)
    for member in lost:
        known_ms[member] = EPOCH_MS + 1

    started_ms = now_ms
    arrivals_ms = {member: now_ms + random.randrange(REPORT_DELAY_MS_MAX) for member in MEMBERS}
    arrivals_ms[RECOVERING] = now_ms
    is_one_silent = random.random() < 0.3
    if is_one_silent:
        del arrivals_ms[random.choice(MEMBERS[1:])]
    lead_ms = max(highest_ms - now_ms - max(offsets_ms), 0)
    forgotten = rule(SKEW_MAX_MS, now_ms / 1000)
    while arrivals_ms or forgotten.wait_s(MEMBERS, now_ms / 1000):
        for member in [member for member, at_ms in arrivals_ms.items() if at_ms <= now_ms]:
            del arrivals_ms[member]
            ballot = ballot_of(known_ms[member], 0, member)
            own_ms = now_ms + offsets_ms[RECOVERING]
            forgotten.note_report(member, ballot, now_ms + offsets_ms[member], own_ms, now_ms / 1000)
        now_ms += STEP_MS
        wait_ms_max = max(MARGIN_MS + (SKEW_MAX_MS if is_one_silent else skew_ms), RESERVE_MS * bool(lead_ms))
        if now_ms - started_ms > max(wait_ms_max, RESERVE_MS * bool(skew_ms)) + REPORT_DELAY_MS_MAX + 2 * STEP_MS:
            return "the recovery waits too long"

    ballot_ms = max(now_ms + offsets_ms[RECOVERING], unix_ms_of(forgotten.floor))
    if ballot_ms <= highest_ms:
        return "the ballot is not above a forgotten one"
    if ballot_ms > now_ms + max(offsets_ms) + lead_ms:
        return "the recovery moves the ballots ahead of the clocks"
    return None


def is_correct(seed: int) -> bool:
    return violation(seed) is None


class JumpsAhead(ForgottenBallots):
    """A mutant that jumps to the time for which it should wait."""

    def note_report(self, node_id: int, ballot: int, wall_ms: int, now_ms: int, now_s: float) -> None:
        super().note_report(node_id, ballot, wall_ms, now_ms, now_s)
        self.floor = max(self.floor, ballot_of(now_ms + SKEW_MAX_MS + MARGIN_MS, 0, 0))

    def wait_s(self, members: Iterable[int], now_s: float) -> float:
        return 0.0


class IgnoresSilentMembers(ForgottenBallots):
    """A mutant that waits only for the clocks of the members that have reported."""

    def wait_s(self, members: Iterable[int], now_s: float) -> float:
        return super().wait_s((), now_s)


class IgnoresClocks(ForgottenBallots):
    """A mutant that trusts the reported ballots alone, although a member may have forgotten its own."""

    def note_report(self, node_id: int, ballot: int, wall_ms: int, now_ms: int, now_s: float) -> None:
        super().note_report(node_id, ballot, now_ms, now_ms, now_s)


class IgnoresRestarts(ForgottenBallots):
    """A mutant that continues directly above the reported ballots, however far ahead they are."""

    def note_report(self, node_id: int, ballot: int, wall_ms: int, now_ms: int, now_s: float) -> None:
        floor = self.floor
        super().note_report(node_id, ballot, wall_ms, now_ms, now_s)
        self.floor = max(floor, ballot_of(unix_ms_of(ballot) + 1, 0, 0))


class WaitsOutAJump(ForgottenBallots):
    """A mutant that waits until its clock has reached the reported ballots, however far ahead they are."""

    def note_report(self, node_id: int, ballot: int, wall_ms: int, now_ms: int, now_s: float) -> None:
        super().note_report(node_id, ballot, wall_ms, now_ms, now_s + max(unix_ms_of(ballot) - now_ms, 0) / 1000)
