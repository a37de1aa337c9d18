"""Tracks the last time on which the wall clocks of a majority agreed, so that a clock behind it can be ignored.

A value that is too low is harmless, because it only ignores fewer clocks. One that is too high would make a right clock
look behind, and the later clock would then delete live values. That could follow a time in which all clocks were ahead,
so the value is lowered whenever a write may have used an earlier time:

- Nodes without a majority for their clock adopt the lowest value among them. Every majority has a node that has seen
  the latest agreement.
- A node that issues ballots lowers the value to its own clock.
- The value is stored with the ballot ceiling, and is discarded if an older release has changed that since.
"""

from __future__ import annotations

from kvstore.cluster.runtime.ballot_clock import CLOCK_JUMP_MS
from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.group_commit import GroupCommit

AGREED_TIME = "agreed_time"
"""The node metadata key for the agreed time and the ballot ceiling, as two decimal Unix times in milliseconds."""


class AgreedTime:
    """Advances with the monotonic clock, and stands still while the node is stopped."""

    def __init__(self, clock: Clock, commits: GroupCommit, stored: bytes | None, ceiling_ms: int) -> None:
        self._clock = clock
        self._commits = commits
        self._ceiling_ms = ceiling_ms
        agreed_ms, its_ceiling_ms = map(int, (stored or b"0 0").split())
        self._stored_ms = agreed_ms if its_ceiling_ms == ceiling_ms else 0
        self._base_ms = self._stored_ms - 1000 * clock.monotonic_s()

    def now_ms(self) -> int:
        return int(self._base_ms + 1000 * self._clock.monotonic_s())

    def set(self, unix_ms: int) -> None:
        self._base_ms = unix_ms - 1000 * self._clock.monotonic_s()

    def lower(self, unix_ms: int, at_s: float) -> None:
        """Make the value at most `unix_ms` at the monotonic time `at_s`."""
        self._base_ms = min(self._base_ms, unix_ms - 1000 * at_s)

    def store(self, ceiling_ms: int) -> None:
        """Queue a write of the value. It must share its commit with the write of `ceiling_ms`."""
        self._stored_ms, self._ceiling_ms = max(self.now_ms(), 0), ceiling_ms
        self._commits.set_metadata(AGREED_TIME, b"%d %d" % (self._stored_ms, ceiling_ms))

    def store_if_set_back(self) -> None:
        if self.now_ms() < self._stored_ms - CLOCK_JUMP_MS:
            self.store(self._ceiling_ms)
