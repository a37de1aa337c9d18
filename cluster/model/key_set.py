"""A set of keys that consists of ranges, such as the parts of a prefix that an access token may read."""

from bisect import bisect_right
from collections.abc import Iterable

from kvstore.storage.ranges import KeyRange


class KeySet:
    """The union of some key ranges. Looking up a key takes one binary search."""

    __slots__ = ("_bounds",)

    def __init__(self, ranges: Iterable[KeyRange]) -> None:
        self._bounds: list[bytes] = []
        """The start and the exclusive end of each disjoint range, in ascending order."""
        for start, end in sorted((keys.start, keys.end) for keys in ranges if not keys.is_empty):
            if self._bounds and start <= self._bounds[-1]:
                self._bounds[-1] = max(self._bounds[-1], end)
            else:
                self._bounds += (start, end)

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def covers(self, keys: KeyRange) -> bool:
        """Return True if the whole range is in the set."""
        return keys.is_empty or (
            keys.start in self and keys.end <= self._bounds[bisect_right(self._bounds, keys.start)]
        )
