"""Keeps cached summaries valid while rows in their key ranges are written.

A digest is a sum, so a write can subtract the old row and add the new one. Without that, a few hundred scattered writes
would make a count or a listing read a million rows again. Rows outside the cached ranges cost nothing here.

A transaction takes three steps: plan_changes(), read_old_rows() and apply_commit().
"""

import sqlite3
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from operator import itemgetter
from typing import Any

import msgspec

from kvstore.storage.ballot import BALLOT_MAX, NONE
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.keyspace import HASH_BITS, hashes_of
from kvstore.storage.ranges import DIGEST_PRIMES, EMPTY_SUMMARY, UNLIMITED, RangeBlock
from kvstore.storage.record import INTENT_TYPE, ReplicaState
from kvstore.storage.sqlite.errors import is_corruption
from kvstore.storage.sqlite.journals.state_journal import CommitPlan
from kvstore.storage.sqlite.ranges.pieces import HAS_VALUE, IS_TOMBSTONE, Piece
from kvstore.storage.sqlite.ranges.summary_cache import Interval, SummaryCache
from kvstore.storage.sqlite.rows import SqlRow

KEYS_PER_QUERY = (8, 64, 512)
"""The numbers of keys that one query for old rows can take. Having few sizes keeps each statement in SQLite's cache."""
_NO_VALUE = -1
_UNDECIDED = -2

Writes = Sequence[tuple[bytes, ReplicaState]]
"""The keys and the new states of rows, in key order. No key occurs twice."""
_Row = tuple[int, int, int]
"""A row's key hash, its ballot, and the expiry time of its value, or else _NO_VALUE or _UNDECIDED."""
_decode_old_rows = msgspec.json.Decoder(list[tuple[int, int, int, int]]).decode
_key_of = itemgetter(0)
_ballot_of = itemgetter(1)


@dataclass(slots=True)
class SummaryChange:
    """The rows that one transaction writes in one cached range."""

    interval: Interval
    piece: Piece
    """The summary before the transaction."""
    writes: Writes
    old_rows: list[_Row] = field(default_factory=list)


def plan_changes(summaries: SummaryCache, plan: CommitPlan) -> list[SummaryChange]:
    """Choose the summaries that a transaction updates. The others in which it writes a row will be removed."""
    return [
        SummaryChange(interval, interval.piece, writes)
        for interval, writes in _writes_by_interval(summaries, plan)
        if interval.piece is not None and interval.is_worth_updating(len(writes))
    ]


def read_old_rows(changes: list[SummaryChange], fetch: Callable[[str, Sequence[Any]], list[SqlRow]]) -> None:
    """Add the rows that the transaction replaces to `changes`. Call this in the writer thread, just before it runs."""
    keys = [key for change in changes for key, _ in change.writes]
    change_of_key = [change for change in changes for _ in change.writes]
    try:
        for start in range(0, len(keys), KEYS_PER_QUERY[-1]):
            chunk = keys[start : start + KEYS_PER_QUERY[-1]]
            size = next(size for size in KEYS_PER_QUERY if size >= len(chunk))
            ((joined,),) = fetch(_old_rows_sql(size), [*chunk, *[None] * (size - len(chunk))])
            for position, key_hash, ballot, expiry_ms in _decode_old_rows(f"[{joined or ''}]"):
                change_of_key[start + position].old_rows.append((key_hash, ballot, expiry_ms))
    except sqlite3.Error as error:
        if is_corruption(error):
            log_failed_read("the database", error)
        changes.clear()  # The summaries are removed instead. The transaction reports its own errors.


def apply_commit(summaries: SummaryCache, plan: CommitPlan, changes: list[SummaryChange]) -> None:
    """After the commit, update or remove the summary of each range in which a row was written."""
    by_interval = {change.interval: change for change in changes}
    for interval, writes in _writes_by_interval(summaries, plan):
        change = by_interval.get(interval)
        # A summary that was cached during the transaction may or may not include the new rows.
        piece = _updated_piece(change) if change is not None and change.piece is interval.piece else None
        if piece is None:
            summaries.remove(interval)
        else:
            summaries.update(interval, piece, len(writes))


def _writes_by_interval(summaries: SummaryCache, plan: CommitPlan) -> list[tuple[Interval, Writes]]:
    """Group a transaction's rows by cached range. A key that is both flushed and written gets the written state."""
    flushed, direct = plan.flushed, plan.direct
    writes = sorted(dict([*flushed, *direct]).items()) if flushed and direct else flushed or direct
    found: list[tuple[Interval, Writes]] = []
    for interval in summaries.between(writes[0][0], writes[-1][0]) if writes else ():
        first = bisect_left(writes, interval.start, key=_key_of)
        if first < len(writes) and writes[first][0] < interval.end:
            found.append((interval, writes[first : bisect_left(writes, interval.end, first, key=_key_of)]))
    return found


@cache
def _old_rows_sql(keys: int) -> str:
    """Return a query for the rows of some keys. It gives each row as a JSON array: the key's position and its _Row."""
    wanted = ", ".join(f"({position}, ?)" for position in range(keys))
    expiry = f"CASE WHEN {HAS_VALUE} THEN expires_at_ms WHEN {IS_TOMBSTONE} THEN {_NO_VALUE} ELSE {_UNDECIDED} END"
    return (
        f"SELECT group_concat(printf('[%d,%d,%d,%d]', wanted.column1, place, ballot, {expiry})) "
        f"FROM (VALUES {wanted}) AS wanted CROSS JOIN records ON key = wanted.column2"
    )


def _new_rows(writes: Writes) -> list[_Row]:
    rows = []
    for key_hash, (_, state) in zip(hashes_of(map(_key_of, writes)), writes, strict=True):
        if (record := state.record) is None:
            rows.append((key_hash, NONE, _NO_VALUE))
        elif record.content_type == INTENT_TYPE:
            rows.append((key_hash, record.ballot, _UNDECIDED))
        else:
            rows.append((key_hash, record.ballot, _NO_VALUE if record.value is None else record.expires_at_ms))
    return rows


def _updated_piece(change: SummaryChange) -> Piece | None:
    """Return the summary after a change, or None if the range must be read again."""
    piece = change.piece
    removed = _summarize(change.old_rows, change.interval)
    added = _summarize(_new_rows(change.writes), change.interval)
    if removed is None or added is None:
        return None
    if added.last_expiry_ms < removed.last_expiry_ms == piece.last_expiry_ms:
        return None  # The summary would stay unusable until the expiry time of a value that no longer exists.
    updated = piece.plus(added._replace(first_key=change.writes[0][0], last_key=change.writes[-1][0]))
    updated.block.scanned -= removed.block.scanned
    for number, summary in removed.block.summaries.items():
        _, _, live, _ = summary
        if live > piece.block.summaries.get(number, EMPTY_SUMMARY)[2]:
            return None  # A replaced row has become corrupt since the summary was read.
        updated.block.add_summary(number, (-term for term in summary))
    return updated


def _summarize(rows: Sequence[_Row], interval: Interval) -> Piece | None:
    """Return what the rows add to the summary of a cached range, without their keys.

    Return None if a row is undecided, or if it is dead and may be at or below its partition's GC watermark.
    """
    dead_until_ms = interval.dead_until_ms
    expiries_ms = {expiry_ms for _, _, expiry_ms in rows}
    dead_expiries_ms = {ms for ms in expiries_ms if ms and ms <= dead_until_ms}  # This includes _NO_VALUE.
    oldest_dead = min([ballot for _, ballot, ms in rows if ballot and ms in dead_expiries_ms], default=BALLOT_MAX)
    if _UNDECIDED in expiries_ms or oldest_dead <= max(interval.watermarks, default=NONE):
        return None
    block = RangeBlock(scanned=len(rows))
    by_slice: dict[int, list[_Row]] = {}
    for row in rows:
        by_slice.setdefault(row[0] * interval.slices >> HASH_BITS, []).append(row)
    for number, in_slice in by_slice.items():
        first, second = (
            sum([ballot % inner * (key_hash + 1) % outer * (key_hash + 1) % inner for key_hash, ballot, _ in in_slice])
            for inner, outer in DIGEST_PRIMES
        )
        block.add_summary(number, (first, second, sum([ms not in dead_expiries_ms for _, _, ms in in_slice]), 0))
    first_expiry_ms = min(expiries_ms - dead_expiries_ms - {0}, default=UNLIMITED)
    newest = max(map(_ballot_of, rows), default=NONE)
    return Piece(block, None, None, first_expiry_ms, max({0, *dead_expiries_ms}), oldest_dead, newest)
