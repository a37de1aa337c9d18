"""Remembers the summaries of pieces of the key space, so that counting or skipping them again needs no query.

A consumer of a queue asks again and again for the first key behind the same tombstones. With this cache, only the
pieces that are new since its last request are read from the database. When a row in a cached piece is written,
summary_updates.py either updates the summary or removes it.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import attrgetter

from kvstore.storage.ranges import UNLIMITED, KeyRange, RangeBlock, RangeQuery
from kvstore.storage.sqlite.ranges.pieces import Piece

ROWS_MIN = 64
"""A piece with fewer rows is not cached on its own, because reading it again is cheap."""
JOINED_ROWS_MAX = 4_096
"""Short neighbouring ranges are merged up to this many rows. A change to one row makes all of them be read again."""
SUMMARIES_MAX = 65_536
"""The cache is emptied when it holds this many summaries. That bounds its memory at about 40 MB, and is enough for 250
million keys, or for 4 million where each of 64 partitions needs its own summary.
"""
UPDATED_FRACTION_MAX = 0.25
"""A summary with live rows is removed once this fraction of its rows has been written since it was last used.

Updating a summary costs more for each row than reading it again, so further updates would not pay for themselves.
"""
_start_of = attrgetter("start")
_first_update_of = attrgetter("first_update")


@dataclass(slots=True, eq=False)
class Interval:
    """A key range in the cache. `piece` is None while the range is being read."""

    start: bytes
    end: bytes
    slices: int
    watermarks: tuple[int, ...]
    dead_until_ms: int
    """The summary counts the values that expire at or before this Unix time as dead, and all others as live."""
    piece: Piece | None = None
    first_update: int = 0
    """The sequence number of the first update since the summary was read from the table, or 0 if there was none."""
    writes_since_use: int = 0
    has_purged_rows: bool = False
    """True if the summary still covers rows that have been purged from the table."""
    is_read: asyncio.Event = field(default_factory=asyncio.Event)

    def piece_for(self, query: RangeQuery) -> Piece | None:
        """Return the cached piece, unless expiry times or GC watermarks would give the query another result."""
        piece = self.piece
        if piece is None or self.slices != query.slices or piece.last_expiry_ms > query.dead_until_ms:
            return None
        if self.watermarks != query.watermarks and piece.oldest_dead <= max((0, *query.watermarks, *self.watermarks)):
            # Values with a long TTL are below all watermarks when they expire, so the digest leaves all of them out.
            # A range with purged rows is read again instead, which lets it merge with its empty neighbours.
            is_left_out = (
                piece.is_dead and piece.newest <= min(query.watermarks, default=0) and not self.has_purged_rows
            )
            return piece._replace(block=RangeBlock(scanned=piece.block.scanned)) if is_left_out else None
        is_unexpired = piece.first_expiry_ms == UNLIMITED or piece.first_expiry_ms > query.live_after_ms
        return piece if is_unexpired or piece.is_dead else None

    def is_worth_updating(self, writes: int) -> bool:
        """Return True if the summary should be updated for this many written rows, instead of being removed."""
        if self.piece is None or self.has_purged_rows:
            return False
        return self.piece.is_dead or self.writes_since_use + writes <= UPDATED_FRACTION_MAX * self.piece.block.scanned


class SummaryCache:
    """A sorted list of disjoint key ranges with their summaries."""

    def __init__(self) -> None:
        self.intervals: list[Interval] = []
        self._summaries = 0
        self._updates = 0

    def first_in(self, keys: KeyRange) -> Interval | None:
        """Return the first cached range that overlaps `keys`, in the direction of `keys`."""
        overlapping = self._overlapping(keys)
        return self.intervals[overlapping[-1 if keys.reverse else 0]] if overlapping else None

    def between(self, first_key: bytes, last_key: bytes) -> list[Interval]:
        """Return the cached ranges that overlap the keys from `first_key` through `last_key`, in key order."""
        overlapping = self._overlapping(KeyRange(first_key, last_key + b"\0"))
        return self.intervals[overlapping.start : overlapping.stop]

    def reserve(self, keys: KeyRange, query: RangeQuery) -> Interval | None:
        """Start to watch a range for changes, before it is read. The caller must pass the result to store().

        Return None if the range overlaps another one, which stays in the cache. A range that has been updated gives way
        instead, because it may have grown large, or may have mixed dead and live rows.
        """
        if self._summaries >= SUMMARIES_MAX:
            self.clear()
        for position in reversed(self._overlapping(keys)):
            if self.intervals[position].first_update:
                self._remove(position)
        if overlapping := self._overlapping(keys):
            other = self.intervals[overlapping.start]
            if (other.start, other.end) != (keys.start, keys.end) or other.piece is None:
                return None
            self._remove(overlapping.start)
        interval = Interval(keys.start, keys.end, query.slices, query.watermarks, query.dead_until_ms)
        self.intervals.insert(overlapping.start, interval)
        self._summaries += query.slices
        return interval

    def store(self, interval: Interval, piece: Piece | None, *, reverse: bool) -> None:
        """Cache the piece of a reserved range, unless the range has changed since. Pass None if the read failed.

        The range may be merged with the one that was read before it, in the direction that `reverse` gives.
        """
        interval.is_read.set()
        position = bisect_left(self.intervals, interval.start, key=_start_of)
        if position < len(self.intervals) and self.intervals[position] is interval:
            if piece is None or piece.block.undecided:
                self._remove(position)
                return
            interval.piece = piece
            with_previous, with_next = (position, position - 1) if reverse else (position - 1, position)
            # A queue begins with the range that has been purged. It is empty, but every listing would read it.
            is_useful = piece.block.scanned >= ROWS_MIN or self._dead_neighbours(with_next) is not None
            if not self._join(with_previous) and not is_useful:
                self._remove(position)

    def _dead_neighbours(self, position: int) -> tuple[Piece, Piece] | None:
        """Return the pieces of a range and the next one, if they touch and have only dead rows."""
        if not 0 <= position < len(self.intervals) - 1:
            return None
        lower, upper = self.intervals[position : position + 2]
        if lower.end != upper.start or lower.slices != upper.slices or lower.piece is None or upper.piece is None:
            return None
        return (lower.piece, upper.piece) if lower.piece.is_dead and upper.piece.is_dead else None

    def _join(self, position: int) -> bool:
        """Merge a range with the next one if they touch, are short, and have only dead rows that are not purged yet.

        The consumer of a queue adds a few tombstones at a time, and would otherwise fill the cache with tiny ranges.
        """
        if (pieces := self._dead_neighbours(position)) is None:
            return False
        lower, upper = self.intervals[position : position + 2]
        joined = Piece.plus(*pieces)
        if joined.block.scanned > JOINED_ROWS_MAX and all(piece.last_key for piece in pieces):
            return False
        highest_watermark = max((0, *lower.watermarks, *upper.watermarks))
        if lower.watermarks != upper.watermarks and joined.oldest_dead <= highest_watermark:
            return False
        lower.piece = joined._replace(first_expiry_ms=UNLIMITED)
        lower.end = upper.end
        lower.dead_until_ms = max(lower.dead_until_ms, upper.dead_until_ms)
        lower.first_update = lower.first_update or upper.first_update
        lower.has_purged_rows |= upper.has_purged_rows
        self._remove(position + 1)
        return True

    def note_purged(self, keys: Iterable[bytes]) -> None:
        """Remove the ranges that contain any of the keys, whose rows have been deleted from the table.

        A range of dead rows stays. Its digest still names deletions that this replica has accepted, and it keeps
        matching the digests of the other replicas while each purges at its own pace.
        """
        done_until = b""
        for key in sorted(keys):
            if key < done_until:
                continue
            position = bisect_right(self.intervals, key, key=_start_of) - 1
            if position >= 0 and key < (interval := self.intervals[position]).end:
                done_until = interval.end
                if interval.has_purged_rows or (interval.piece is not None and interval.piece.is_dead):
                    interval.has_purged_rows = True
                else:
                    self._remove(position)

    def update(self, interval: Interval, piece: Piece, writes: int) -> None:
        """Replace the summary of a cached range after `writes` of its rows have been written."""
        self._updates += 1
        interval.piece = piece
        interval.first_update = interval.first_update or self._updates
        interval.writes_since_use += writes

    def updated(self) -> list[Interval]:
        """Return the ranges whose summaries have been updated since they were read, the earliest update first."""
        return sorted(filter(_first_update_of, self.intervals), key=_first_update_of)

    def remove(self, interval: Interval) -> None:
        self._remove(bisect_left(self.intervals, interval.start, key=_start_of))

    def clear(self) -> None:
        self.intervals.clear()
        self._summaries = 0

    def _overlapping(self, keys: KeyRange) -> range:
        """Return the positions of the ranges that overlap `keys`. An empty result starts where `keys` would belong."""
        first = bisect_right(self.intervals, keys.start, key=_start_of)
        if first and self.intervals[first - 1].end > keys.start:
            first -= 1
        return range(first, bisect_left(self.intervals, keys.end, key=_start_of))

    def _remove(self, position: int) -> None:
        self._summaries -= self.intervals.pop(position).slices
