"""Tracks the last time on which the wall clocks of a majority agreed, so that a clock behind it can be ignored.

If this time is too low, a clock that is behind can go unnoticed, and expired values can return. If it is too high, as
after all clocks were ahead, a right clock looks behind, and a later clock deletes live values. That is worse, so the
value is lowered whenever a write may have used an earlier time:

- Nodes without a majority for their clock adopt the lowest value among them. Every majority has a node that has seen
  the latest agreement.
- A node that issues ballots lowers the value to its own clock.
- A data directory can have a value that is older than its last writes. So the value is stored with a checksum of the
  metadata that changes when a node coordinates or replicates writes, and is discarded if that no longer matches.
"""

from collections.abc import Mapping, Sequence
from zlib import crc32

from kvstore.cluster.runtime.ballot_clock import CLOCK_JUMP_MS
from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.group_commit import GroupCommit

AGREED_TIME = "agreed_time"
"""The node metadata key for the agreed Unix time in milliseconds and the checksum, as two decimal numbers."""
RELEASE_MARK = b"\n"
"""Ends the stored value. Releases before 0.7.0 leave it out when they rewrite the value, so a missing mark reveals that
one of them has used the data directory. Release 0.7.0 needs the mark after a rollback.
"""


class AgreedTime:
    """Advances with the monotonic clock, and stands still while the node is stopped."""

    def __init__(self, clock: Clock, commits: GroupCommit, stored: Mapping[str, bytes], covered: Sequence[str]) -> None:
        """Load the value. `covered` names the metadata in the checksum, which must be written with store_with()."""
        self._clock = clock
        self._commits = commits
        self._covered = {name: stored.get(name, b"") for name in covered}
        agreed_ms, checksum = map(int, stored.get(AGREED_TIME, b"0 0").split())
        self.was_rolled_back = not stored.get(AGREED_TIME, RELEASE_MARK).endswith(RELEASE_MARK)
        """True if a release before 0.7.0 was the last to store the value."""
        self._stored_ms = agreed_ms if checksum == self._checksum() else 0
        self._base_ms = self._stored_ms - 1000 * clock.monotonic_s()

    def now_ms(self) -> int:
        return int(self._base_ms + 1000 * self._clock.monotonic_s())

    def set(self, unix_ms: int) -> None:
        self._base_ms = unix_ms - 1000 * self._clock.monotonic_s()

    def lower(self, unix_ms: int, at_s: float) -> None:
        """Make the value at most `unix_ms` at the monotonic time `at_s`."""
        self._base_ms = min(self._base_ms, unix_ms - 1000 * at_s)

    def store_with(self, name: str, value: bytes) -> int:
        """Queue a write of a covered metadata entry and of the agreed time, and return the number of their batch."""
        self._covered[name] = value
        self._store()
        return self._commits.set_metadata(name, value)

    def store_if_set_back(self) -> None:
        if self.now_ms() < self._stored_ms - CLOCK_JUMP_MS:
            self._store()

    def _store(self) -> None:
        self._stored_ms = max(self.now_ms(), 0)
        self._commits.set_metadata(AGREED_TIME, b"%d %d" % (self._stored_ms, self._checksum()) + RELEASE_MARK)

    def _checksum(self) -> int:
        return crc32(b" ".join(self._covered.values()))
