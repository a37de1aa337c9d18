"""Collects the blocks of a key range into one page of a listing, and keeps track of where the next page starts.

With a delimiter, all keys whose rest after the prefix contains the delimiter form a subtree. The page lists a subtree
once, as the common prefix of its keys, and then continues behind the subtree without reading the rest of it.
"""

from itertools import accumulate

from kvstore.cluster.coordination.reading.range_comparison import MergedBlock
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.model.requests import ListRequest
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.storage.keyspace import common_prefix, end_of_prefix
from kvstore.storage.live_row import LiveRow
from kvstore.storage.ranges import END_OF_KEYS, KeyRange, RangeQuery, size_of

BLOCK_ROWS_MIN = 32
"""The fewest live keys that a block asks for, so that a few expired ones do not cost another round trip."""
COUNTED_ROWS = 1_000
"""The number of live keys in a block of a count that has to fetch rows."""


def range_of(request: ListRequest) -> KeyRange:
    """Return the keys that lie under the request's prefix and within its bounds."""
    end = end_of_prefix(request.prefix) or END_OF_KEYS
    keys = KeyRange(request.prefix or AFTER_INTERNAL_KEYS, end, request.reverse)
    return keys.within(request.start, request.end or END_OF_KEYS)


class PageBuilder:
    """Builds the page for one ListRequest. It does no I/O: the caller reads the block for each next_query()."""

    def __init__(self, request: ListRequest) -> None:
        self._request = request
        self.rows: list[LiveRow] = []
        self.count = 0
        self.cursor: bytes | None = None
        """The `after` argument for the next page, or None if the range has been read to its end."""
        self.is_finished = False
        self.wants_rows = request.limit > 0
        self._bytes_left = SCAN_VALUE_BYTES_MAX if request.values else 0
        self._block_rows = BLOCK_ROWS_MIN if request.delimiter else request.limit or COUNTED_ROWS
        self._keys = range_of(request)
        if request.after:
            self._continue_after(request.after, is_subtree=self._subtree_of(request.after) == request.after)

    @property
    def can_continue(self) -> bool:
        """True if the page may end here, because the next page would start further along the range."""
        return bool(self.cursor) and self.cursor != self._request.after

    def next_query(self) -> RangeQuery:
        """Return the query for the next block. It asks for one more key, to see whether the page is the last."""
        if not self.wants_rows:
            return RangeQuery(self._keys)
        limit = max(BLOCK_ROWS_MIN, self._block_rows + 1)
        return RangeQuery(self._keys, limit, self._bytes_left, wants_rows=True)

    def add(self, block: MergedBlock) -> None:
        """Add the block that was read for next_query(). The block must have no undecided keys left."""
        request = self._request
        rows = self._collapse(block.rows) if request.delimiter else block.rows
        if not request.limit:
            self.count += block.count
        elif not self._take(rows):
            self.cursor = self.rows[-1].key
            self.is_finished = True
            return
        if block.last is None:
            self.cursor = None
            self.is_finished = True
            return
        subtree = self._subtree_of(block.last)
        is_listed = subtree is not None and bool(self.rows) and self.rows[-1].key == subtree
        self.cursor = self.rows[-1].key if is_listed else block.last
        self._continue_after(self.cursor, is_subtree=is_listed)
        if subtree == block.last and not is_listed and not request.reverse:
            # As a cursor, this dead key would make the next page skip the subtree of the same name. Any text between
            # the last listed key and the dead key will do instead.
            listed = self.rows[-1].key if self.rows else request.after or b""
            self.cursor = max(listed, block.last.decode()[:-1].encode())
        self.is_finished = 0 < request.limit == len(self.rows) or (request.values and self._bytes_left <= 0)
        if request.limit:
            # Blocks stay short while subtrees are large, because most of their keys would be read for nothing.
            self._block_rows = min(
                request.limit - len(self.rows), 4 * len(rows) if request.delimiter else request.limit
            )

    def _take(self, rows: list[LiveRow]) -> bool:
        """Add rows to the page. Return False if some of them did not fit."""
        fitting = rows[: self._request.limit - len(self.rows)]
        if self._request.values:
            size = sum(map(size_of, fitting))
            if size > self._bytes_left:
                totals = enumerate(accumulate(map(size_of, fitting)), 1)
                fitting = fitting[: next(count for count, total in totals if total >= self._bytes_left)]
            self._bytes_left -= size
        self.rows += fitting
        self.count = len(self.rows)
        return len(fitting) == len(rows)

    def _collapse(self, rows: list[LiveRow]) -> list[LiveRow]:
        """Replace the rows of each subtree with one row for its common prefix."""
        collapsed: list[LiveRow] = []
        for row in rows:
            if (subtree := self._subtree_of(row.key)) is None:
                collapsed.append(row)
            elif not collapsed or collapsed[-1].key != subtree:
                collapsed.append(LiveRow(subtree))
        return collapsed

    def _subtree_of(self, key: bytes) -> bytes | None:
        """Return the key up to and including the first delimiter after the prefix, or None if there is none."""
        return common_prefix(key, self._request.prefix, self._request.delimiter)

    def _continue_after(self, key: bytes, *, is_subtree: bool) -> None:
        keys = self._keys.after(key)
        self._keys = keys.within(key + END_OF_KEYS, keys.end) if is_subtree and not keys.reverse else keys
