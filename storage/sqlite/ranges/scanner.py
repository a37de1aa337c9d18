"""Answers a RangeQuery from the records table, by walking through the range in pieces of a few thousand rows.

Each piece is read at one moment, but different pieces are not. That is enough, because a listing is not a snapshot.
"""

from __future__ import annotations

from msgspec.structs import replace

from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery
from kvstore.storage.sqlite.ranges.pieces import (
    NO_ROWS,
    Fetch,
    Piece,
    fit_to_limits,
    key_at,
    read_piece,
    read_plain_piece,
)
from kvstore.storage.sqlite.ranges.summary_cache import SummaryCache

PIECE_ROWS = 4_096
"""The most rows that one query reads. That takes a few milliseconds, so concurrent listings take turns."""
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
        if query.limit and (dense := await _read_dense_block(fetch, query)) is not None:
            return dense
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
            await self._wait_for_other_reader(keys)
            span, piece = self._cached_span(keys, query)
            if piece is None:
                if (end := await key_at(fetch, span, PIECE_ROWS - 1)) is not None:
                    span = span.through(end)
                if (other := self.cache.first_in(span)) is not None and other.piece is None:
                    continue  # Another reader has started on this part in the meantime.
                # Dead rows come in long runs, so the piece after a long dead one is first assumed to be dead too.
                if not query.limit or is_in_dead_run:
                    piece = await self._summarize(fetch, span, query)
                if piece is None or (query.limit and not piece.is_dead):
                    fit = await fit_to_limits(fetch, span, query)
                    leading = span if fit.first is None else span.before(fit.first)
                    piece = None if leading.is_empty else await self._summarize(fetch, leading, query)
                    if piece is not None and piece.is_dead:  # It is not dead if a write came between the queries.
                        block.extend(piece.block)
                        rows_read += piece.block.scanned
                        last = _last_key(piece, keys) or last
                        span = _behind(span, leading)
                    block.last = fit.last
                    span = span if fit.last is None else span.through(fit.last)
                    is_in_dead_run = fit.first is None
                    piece = NO_ROWS if span.is_empty else await read_piece(fetch, span, query)
                    query = _reduced(query, fit.records, fit.value_bytes)
                rows_read += piece.block.scanned
            block.extend(piece.block)
            if block.last is not None:
                break
            last = _last_key(piece, keys) or last
            keys = _behind(keys, span)
        return block

    async def _wait_for_other_reader(self, keys: KeyRange) -> None:
        """If the first cached range in `keys` is being read, wait for its summary instead of computing it again."""
        if (interval := self.cache.first_in(keys)) is not None and interval.piece is None:
            await interval.is_read.wait()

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
        return span, piece if piece is not None and (not query.limit or piece.is_dead) else None

    async def _summarize(self, fetch: Fetch, span: KeyRange, query: RangeQuery) -> Piece:
        """Read a piece without its rows, and cache it if possible."""
        interval = self.cache.reserve(span, query) if _is_cacheable(query) else None
        piece = None
        try:
            piece = await read_piece(fetch, span, replace(query, wants_rows=False))
        finally:
            if interval is not None:
                self.cache.store(interval, piece, reverse=span.reverse)
        return piece


async def _read_dense_block(fetch: Fetch, query: RangeQuery) -> RangeBlock | None:
    """Return the block if the next `limit` rows are all live, which saves searching for its end, and otherwise None."""
    if query.wants_ballots or query.limit > min(PIECE_ROWS, query.scan_max):
        return None
    last = await key_at(fetch, query.keys, query.limit - 1)
    piece = await read_plain_piece(fetch, query.keys if last is None else query.keys.through(last), query)
    if piece is None or piece.block.scanned != sum(live for _, _, live, _ in piece.block.summaries.values()):
        return None
    piece.block.last = last
    return piece.block


def _behind(keys: KeyRange, part: KeyRange) -> KeyRange:
    """Return what is read of `keys` after their first part."""
    return keys.within(keys.start, part.start) if keys.reverse else keys.within(part.end, keys.end)


def _last_key(piece: Piece, keys: KeyRange) -> bytes | None:
    return piece.first_key if keys.reverse else piece.last_key


def _is_cacheable(query: RangeQuery) -> bool:
    return not query.wants_ballots and not query.wants_fenced_keys


def _reduced(query: RangeQuery, found: int, value_bytes: int) -> RangeQuery:
    """Return the query for the rest of a block that already has `found` records with `value_bytes` bytes of values."""
    return replace(query, limit=query.limit - found, bytes_max=query.bytes_max and query.bytes_max - value_bytes)
