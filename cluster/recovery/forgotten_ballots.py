"""Decides how long a node that has lost state must wait before its ballots exceed all that it has forgotten.

A recovery needs a ballot above every ballot that the node has issued, promised or accepted. Jumping to a safe ballot
would move the whole cluster's versions and fencing tokens ahead of the clocks, and a restored cluster would then issue
lower ones. So the node waits until its own clock has passed them.

A running process keeps those ballots in its ballot clock, so only the ones from before its start can be forgotten. The
first report of each member since then bounds the ballots that this member had issued:

- They are at most LEAD_MS_MAX ahead of the fastest clock, even if that member has lost state too.
- If the reported ballot is further ahead, some clock is or was ahead. That can take days to pass, so the node continues
  from the reported ballot. It adds RESERVE_MS, which a restart can have skipped, and waits that long, so that the lead
  does not grow.
- A member that has not reported may have the fastest clock that still counts as right.

This module does no I/O, and tests/simulation/protocol runs it unchanged.
"""

from collections.abc import Iterable

from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX, RESERVE_MS
from kvstore.storage.ballot import NONE, ballot_of, unix_ms_of

MARGIN_MS = 2 * LEAD_MS_MAX
"""How far a recovering node's clock must be past the reported clocks. Half of it allows for drift and rounding."""


class ForgottenBallots:
    """Bounds the ballots that were issued before this process started. Times in seconds are monotonic."""

    def __init__(self, skew_max_ms: int, started_s: float) -> None:
        self._skew_max_ms = skew_max_ms
        self._reported: set[int] = set()
        self._reported_passed_s = started_s
        self._all_passed_s = started_s + (skew_max_ms + MARGIN_MS) / 1000
        self.floor = NONE
        """A ballot that the recovery must exceed, in addition to waiting."""

    def note_report(self, node_id: int, ballot: int, wall_ms: int, now_ms: int, now_s: float) -> None:
        """Record a member's highest ballot and its wall clock. `now_ms` is the time of this node's ballot clock."""
        if node_id in self._reported:
            return
        self._reported.add(node_id)
        wait_ms = min(wall_ms - now_ms, self._skew_max_ms) + MARGIN_MS
        if unix_ms_of(ballot) > now_ms + MARGIN_MS:
            self.floor = max(self.floor, ballot_of(unix_ms_of(ballot) + RESERVE_MS, 0, 0))
            wait_ms = max(wait_ms, RESERVE_MS)
        self._reported_passed_s = max(self._reported_passed_s, now_s + wait_ms / 1000)

    def wait_s(self, members: Iterable[int], now_s: float) -> float:
        """Return how long the node must still wait. A further report can shorten or lengthen that."""
        passed_s = self._reported_passed_s
        if not self._reported.issuperset(members):
            passed_s = max(passed_s, self._all_passed_s)
        return max(passed_s - now_s, 0.0)
