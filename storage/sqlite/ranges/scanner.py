"""Answers a RangeQuery from the records table, by walking through the range in pieces of a few thousand rows.

Each piece is read at one moment, but different pieces are not. That is enough, because a listing is not a snapshot.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery, overlay, with_ballots
from kvstore.storage.record import Record
from kvstore.storage.sqlite.ranges.pieces import (
    Fetch,
    Fit,
    Piece,
    fit_to_limits,
    key_at,
    keys_at,
    read_live_piece,
    read_piece,
)
from kvstore.storage.sqlite.ranges.summary_cache import Interval, SummaryCache

PIECE_ROWS = 4_096
"""The most rows that one query reads. That takes a few milliseconds, so concurrent listings take turns."""
DECODED_ROWS = 450
"""A block of live rows is read in parts of this length.

The event loop then decodes one part while SQLite reads the next, and serves other requests between the parts.
"""
READ_ROWS_MAX = 32_768
"""A block ends after this many rows have been read from the database. Rows with a cached summary do not count."""
UNDECIDED_MAX = 64
"""A block ends with the piece that takes it over this many undecided records, since each needs a read of its own."""


class RangeScanner:
    """Reads blocks of key ranges. Its owner must tell `cache` about every change to the records table."""

    def __init__(self) -> None:
        self.cache = SummaryCache()

    async def read(self, fetch: Fetch, query: RangeQuery) -> RangeBlock:
        """Return the block for a query. Raises StorageError."""
        if not 0 < query.limit <= min(PIECE_ROWS, query.scan_max) or self._begins_with_dead_rows(query):
            return await self._walk(fetch, query)
        block = await _read_live_rows(fetch, query)
        return await self._walk(fetch, query) if block is None else block

    def _begins_with_dead_rows(self, query: RangeQuery) -> bool:
        _, cached = self._cached_span(query.keys, query)
        return cached is not None and cached.is_dead

    async def _walk(self, fetch: Fetch, query: RangeQuery) -> RangeBlock:
        """Return the block for any query, by reading one piece after the other or taking it from the cache."""
        block = RangeBlock()
        keys = query.keys
        last = None
        rows_read = 0
        is_in_dead_run = False
        while not keys.is_empty:
            is_long = block.scanned >= query.scan_max or rows_read >= READ_ROWS_MAX
            if last is not None and (is_long or len(block.undecided) > UNDECIDED_MAX):
                block.last = last
                break
            span, cached = await self._next_span(fetch, keys, query)
            pieces = [cached] if cached is not None else []
            if cached is None:
                pieces, fit = await self._read_span(fetch, span, query, expects_dead=is_in_dead_run)
                rows_read += sum(piece.block.scanned for piece in pieces)
                block.last = fit.last
                query = _reduced(query, fit)
            # A short span says nothing about the next one. In a queue, it is the range that has been purged.
            is_in_dead_run = cached is None and any(one.is_dead and one.block.scanned >= PIECE_ROWS for one in pieces)
            for piece in pieces:
                block.extend(piece.block)
                last = (piece.first_key if keys.reverse else piece.last_key) or last
            if block.last is not None:
                break
            keys = _behind(keys, span)
        return block

    async def read_with_overlay(
        self, fetch: Fetch, query: RangeQuery, records: Mapping[bytes, Record | None]
    ) -> RangeBlock:
        """Return the block for a query, with `records` in place of the rows. This is slow, and uses no cache."""
        keys = sorted(filter(query.keys.__contains__, records), reverse=query.keys.reverse)
        last = None
        if 0 < query.limit < len(keys):  # These records alone could take the block far beyond its limit.
            last = keys[query.limit - 1]
            query = replace(query, keys=query.keys.through(last))
        block = await self.read(fetch, with_ballots(query))
        overlay(block, records, query)
        block.last = block.last or last
        return block

    async def refresh(self, fetch: Fetch, interval: Interval) -> None:
        """Replace an updated summary with summaries that are read from the table. Raises StorageError."""
        if interval not in self.cache.between(interval.start, interval.start):
            return
        self.cache.remove(interval)
        query = RangeQuery(
            KeyRange(interval.start, interval.end),
            slices=interval.slices,
            dead_until_ms=interval.dead_until_ms,
            live_after_ms=interval.dead_until_ms,
            watermarks=interval.watermarks,
        )
        for _ in range(2):  # A piece is not cached if it is written while it is read. The second pass reads only those.
            keys = query.keys
            while (last := (await self.read(fetch, replace(query, keys=keys))).last) is not None:
                keys = keys.after(last)

    async def _next_span(self, fetch: Fetch, keys: KeyRange, query: RangeQuery) -> tuple[KeyRange, Piece | None]:
        """Return the first part of `keys` with its cached piece, or else a part of at most PIECE_ROWS rows with None.

        If another reader is computing the summary of that part, wait for it instead of doing the same work.
        """
        while True:
            if (other := self.cache.first_in(keys)) is not None and other.piece is None:
                await other.is_read.wait()
            span, piece = self._cached_span(keys, query)
            if piece is None and (end := await key_at(fetch, span, PIECE_ROWS - 1)) is not None:
                span = span.through(end)
            if (other := self.cache.first_in(span)) is None or other.piece is not None:
                return span, piece

    async def _read_span(
        self, fetch: Fetch, span: KeyRange, query: RangeQuery, *, expects_dead: bool
    ) -> tuple[list[Piece], Fit]:
        """Read `span` until the query's limits are reached. Dead rows at its start become a piece that can be cached.

        Dead rows come in long runs. With `expects_dead`, the search for other rows is skipped unless there are any.
        """
        if not query.limit or expects_dead:
            piece = await self._summarize(fetch, span, query)
            if not query.limit or piece.is_dead:
                return [piece], Fit(None, None, 0, 0)
        fit = await fit_to_limits(fetch, span, query)
        pieces = []
        leading = span if fit.first is None else span.before(fit.first)
        # The leading rows are no longer all dead if a write came between the two queries.
        if not leading.is_empty and (piece := await self._summarize(fetch, leading, query)).is_dead:
            pieces.append(piece)
            span = _behind(span, leading)
        if not span.is_empty:
            pieces.append(await read_piece(fetch, span if fit.last is None else span.through(fit.last), query))
        return pieces, fit

    def _cached_span(self, keys: KeyRange, query: RangeQuery) -> tuple[KeyRange, Piece | None]:
        """Return the first part of `keys`, up to a boundary of a cached range, and its piece if that is usable."""
        if not _is_cacheable(query) or (interval := self.cache.first_in(keys)) is None:
            return keys, None
        if keys.reverse and interval.end < keys.end:
            return keys.within(interval.end, keys.end), None
        if not keys.reverse and interval.start > keys.start:
            return keys.within(keys.start, interval.start), None
        span = keys.within(interval.start, interval.end)
        piece = interval.piece_for(query) if (span.start, span.end) == (interval.start, interval.end) else None
        if piece is None or (query.limit and not piece.is_dead):
            return span, None
        interval.writes_since_use = 0
        return span, piece

    async def _summarize(self, fetch: Fetch, span: KeyRange, query: RangeQuery) -> Piece:
        """Read a piece without its rows, and cache it if possible."""
        interval = self.cache.reserve(span, query) if _is_cacheable(query) else None
        piece = None
        try:
            piece = await read_piece(fetch, span, replace(query, wants_rows=False))
        finally:
            if interval is not None:
                # A listing can use only a dead piece. Another one would keep it from caching the dead rows in the span.
                is_useful = piece is not None and (piece.is_dead or not query.limit)
                self.cache.store(interval, piece if is_useful else None, reverse=span.reverse)
        return piece


async def _read_live_rows(fetch: Fetch, query: RangeQuery) -> RangeBlock | None:
    """Read the next `limit` stored rows as if all were live, which saves searching for the end of the block.

    Return None if one of them is not live.
    """
    step = DECODED_ROWS if query.wants_rows else query.limit
    ends = await keys_at(fetch, query.keys, [*range(step - 1, query.limit - 1, step), query.limit - 1])
    block = RangeBlock(ends[-1])
    for piece in await asyncio.gather(*(read_live_piece(fetch, span, query) for span in _split(query.keys, ends))):
        if piece is None:
            return None
        block.extend(piece.block)
    return block


def _split(keys: KeyRange, ends: Iterable[bytes | None]) -> Iterator[KeyRange]:
    """Yield the consecutive parts of `keys` that end with the given keys. None stands for the end of the range."""
    for end in ends:
        if end is None:
            yield keys
            return
        yield keys.through(end)
        keys = keys.after(end)


def _behind(keys: KeyRange, part: KeyRange) -> KeyRange:
    """Return what is read of `keys` after their first part."""
    return keys.within(keys.start, part.start) if keys.reverse else keys.within(part.end, keys.end)


def _is_cacheable(query: RangeQuery) -> bool:
    return not query.wants_ballots and not query.wants_fenced_keys


def _reduced(query: RangeQuery, fit: Fit) -> RangeQuery:
    """Return the query for the rest of a block that already has the records of `fit`."""
    bytes_max = query.bytes_max and query.bytes_max - fit.value_bytes
    return replace(query, limit=query.limit - fit.records, bytes_max=bytes_max)
