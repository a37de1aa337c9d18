"""Limits the values that a node takes on to those for which its disk still has space.

Periodic checks of the free space cannot do that alone, because more than the reserve can arrive between two of them.
If those values then fill the write-ahead log, no space is left for the checkpoint that would empty it, and even deletes
cannot commit. So each value is charged before it is queued, and stays charged until its commit shows in the free space.
"""

from collections import defaultdict
from math import inf

from kvstore.storage.disk_usage import RESERVE_FILE_BYTES, WRITE_AMPLIFICATION
from kvstore.storage.engine import StorageEngine
from kvstore.storage.group_commit import GroupCommit

LOW_BYTES = 64 << 20
"""Above this budget, coordinators need not check the sizes of values. It is four times the largest possible request."""
ROW_WASTE_BYTES_MAX = 2_048
"""A row can leave as much of its page unused as it fills, up to half of the page."""


class SpaceBudget:
    """Counts down the bytes of values that the disk can take.

    An *essential* write is one that a full disk still takes (protocol/disk_full.py). It may also use `kept_bytes` and
    the storage engine's reserve file.
    """

    def __init__(self, engine: StorageEngine, commits: GroupCommit) -> None:
        self._engine = engine
        self._commits = commits
        self.kept_bytes = 0.0
        """The free disk space that only essential writes may use."""
        self.is_low = False
        self.was_exhausted = False
        """Set when a value exceeds the budget. The disk monitor resets it, and frees unused database space."""
        self._left_bytes = inf
        self._overdraft_bytes = 0.0
        self._charged: defaultdict[int, int] = defaultdict(int)
        """The bytes that were charged for each commit. update() removes the finished commits."""

    def update(self, free_bytes: float) -> None:
        """Compute the budget from the free disk space."""
        committed = self._commits.committed
        self._charged = defaultdict(int, {ticket: size for ticket, size in self._charged.items() if ticket > committed})
        kept_bytes = min(self.kept_bytes, free_bytes)
        highest = (free_bytes - kept_bytes) / WRITE_AMPLIFICATION - self._charged.get(self._commits.open_batch, 0)
        lowest = (free_bytes - kept_bytes) / WRITE_AMPLIFICATION - sum(self._charged.values())
        # The free space shows an unknown part of the running commit, so the count stands if it is within these bounds.
        self._left_bytes = max(lowest, min(self._left_bytes, highest))
        self._overdraft_bytes = (kept_bytes + RESERVE_FILE_BYTES) / WRITE_AMPLIFICATION
        self.is_low = self._left_bytes < LOW_BYTES

    def fits(self, value_bytes: int, *, is_essential: bool = False) -> bool:
        """Return True if the disk has space for a value. The disk is measured again before the answer is no."""
        size = _row_bytes(value_bytes)
        if size > self._left_bytes:
            try:
                self.update(self._engine.free_bytes()[0])
            except OSError:  # The disk monitor reports the error.
                self.update(inf)
            self.was_exhausted |= size > self._left_bytes
        return not size or size <= self._left_bytes + (self._overdraft_bytes if is_essential else 0)

    def charge(self, value_bytes: int, *, is_essential: bool = False) -> bool:
        """Take the space for a value of the next commit. Return False, and take nothing, if it does not fit."""
        size = _row_bytes(value_bytes)
        if size > self._left_bytes and not self.fits(value_bytes, is_essential=is_essential):
            return False
        self._take(size)
        return True

    def charge_if_plentiful(self, values_bytes: int, count: int) -> bool:
        """Take at least the space for `count` values of this total size, unless that would leave the budget low."""
        size = values_bytes + min(values_bytes, count * ROW_WASTE_BYTES_MAX)
        if is_plentiful := self._left_bytes - size >= LOW_BYTES:
            self._take(size)
        return is_plentiful

    def _take(self, size: int) -> None:
        self._left_bytes -= size
        self._charged[self._commits.open_batch] += size


def _row_bytes(value_bytes: int) -> int:
    return 2 * value_bytes if value_bytes < ROW_WASTE_BYTES_MAX else value_bytes + ROW_WASTE_BYTES_MAX
