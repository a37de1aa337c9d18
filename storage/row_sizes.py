"""The sizes of stored rows, from which a store's usage is added up."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import ReplicaState

NO_VALUE = -1
RowSize = tuple[bytes, int, int]
"""A key, the length of its value or NO_VALUE, and its expiry time in Unix milliseconds or 0."""


class SizeBlock(Struct, frozen=True, array_like=True, gc=False):
    """The rows of some key ranges, in any order. Nodes send this struct to each other."""

    rows: list[RowSize]
    next: bytes | None = None
    """None if the block has all rows. Otherwise, the block of a single range has exactly its rows below this key."""

    @classmethod
    def of(cls, rows: list[RowSize], limit: int) -> SizeBlock:
        """Wrap the result of a query for at most `limit` rows."""
        return cls(rows, max(rows)[0] + b"\0" if len(rows) >= limit else None)

    @classmethod
    def joined(cls, blocks: Iterable[SizeBlock]) -> SizeBlock:
        """Combine blocks with different keys of the same ranges, as far as all of them reach."""
        blocks = list(blocks)
        end = min((block.next for block in blocks if block.next is not None), default=None)
        return cls([row for block in blocks for row in block.rows if end is None or row[0] < end], end)

    def with_states(self, states: Mapping[bytes, ReplicaState], ranges: Sequence[KeyRange], limit: int) -> SizeBlock:
        """Return the block with these states in place of the stored rows. The ranges must be in ascending order."""
        start, end = ranges[0].start, self.next or ranges[-1].end
        starts = [keys.start for keys in ranges]
        found = sorted(key for key in states if start <= key < end and key in ranges[bisect_right(starts, key) - 1])
        newer = SizeBlock.of([_size_of(key, states[key]) for key in found[:limit]], limit)
        return SizeBlock.joined([SizeBlock([row for row in self.rows if row[0] not in states], self.next), newer])


def _size_of(key: bytes, state: ReplicaState) -> RowSize:
    if state.record is None or state.record.value is None:
        return key, NO_VALUE, 0
    return key, len(state.record.value), state.record.expires_at_ms
