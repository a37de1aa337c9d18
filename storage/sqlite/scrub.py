"""The scrub, which checks every row for corruption in the background, and the repair that removes corrupt rows.

A lookup verifies the checksums of the row that it finds, but it cannot notice a row that it fails to find. A flipped
bit in a key, or in an index's copy of the key, hides the row without any error from SQLite. The scrub therefore reads
the rows by rowid and checks that each one can be found by its key and by its key hash.

The row's checksum covers the key, so it shows whether the row or the index has the corrupt copy of the key.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, NamedTuple

from kvstore.storage.engine import CorruptRow, CorruptState, Pause, RepairFailed, ScrubPage, StorageError, no_pause
from kvstore.storage.keyspace import hash_of
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.errors import is_corruption
from kvstore.storage.sqlite.indexes import RESET_INVALID_SHARD, has_column
from kvstore.storage.sqlite.legacy_indexes import for_legacy_indexes, has_legacy_indexes
from kvstore.storage.sqlite.rows import SIZE, SqlRow, find_row_corruption, format_key, hint_of, state_of

ROWS_PER_STEP = 16
"""The number of rows that the corruption check fetches with one query. It is small because a row can hold a megabyte.
"""

KEYS_PER_STEP = 256
"""The number of index entries that the background corruption check examines with one query."""
LOST_ROWS_MAX = 10_000
"""The corruption check stops listing missing rows at this count.

A whole table may be missing, and a single missing row already means that the database must be rebuilt.
"""

OVERFLOW_BYTES_MIN = 400
"""A value of this size may use overflow pages. A 4096-byte page stores at least 489 bytes of a row itself."""

Fetch = Callable[[str, Sequence[Any]], Awaitable[list[SqlRow]]]
"""An async function that runs one SQL query and returns all its rows. It raises sqlite3.Error."""

NEEDS_NEW_DATABASE = "the database cannot be repaired and must be replaced"
"""The advice that ends the description of corruption that cannot be repaired in place."""


class _CheckedRow(NamedTuple):
    """A row that the background corruption check has read, with the result of looking it up in each index."""

    rowid: int
    rowid_in_key_index: int | None
    """The rowid that a lookup of this row's key returns, or None if the lookup finds nothing."""
    key_hash: Any
    is_in_hash_index: int
    is_in_purge_index: int
    """1 if the index that garbage collection uses contains this row, or if the row does not belong in that index."""
    row: SqlRow

    @classmethod
    def from_columns(cls, columns: SqlRow) -> _CheckedRow:
        number, rowid_in_key_index, key_hash, is_in_hash_index, is_in_purge_index = columns[:5]
        return cls(number, rowid_in_key_index, key_hash, is_in_hash_index, is_in_purge_index, columns[5:])

    @property
    def corruption(self) -> str | None:
        """A description of what is corrupt, or None if the row is intact and every index finds it."""
        row_corruption = find_row_corruption(self.row)
        name = f"the record of key {format_key(self.row[0])}"
        if row_corruption is not None:
            return f"{name} {row_corruption}"
        if self.rowid_in_key_index != self.rowid:
            return f"{name} cannot be found by its key because an index is corrupt"
        if self.key_hash != hash_of(self.row[0]) or not (self.is_in_hash_index and self.is_in_purge_index):
            return f"{name} cannot be found by its key hash because an index is corrupt"
        return None


async def scrub_step(fetch: Fetch, after: int, limit: int, pause: Pause = no_pause) -> ScrubPage:
    """Check up to `limit` rows after the rowid `after` for corruption, as described in StorageEngine.scrub."""
    corrupt: list[CorruptRow] = []
    checked = 0
    last = after
    while checked < limit:
        count = min(ROWS_PER_STEP, limit - checked)
        step = await _check_rows(fetch, last, count)
        corrupt += step.corrupt
        checked += step.checked
        if step.last is None:
            corrupt += await _find_lost_rows(fetch, pause)
            others = await _check_displaced_writes_and_hints(fetch)
            return ScrubPage(checked + others.checked, corrupt + others.corrupt, None)
        last = step.last
    return ScrubPage(checked, corrupt, last)


async def _check_rows(fetch: Fetch, after: int, count: int) -> ScrubPage:
    try:
        checked_rows = [
            _CheckedRow.from_columns(columns) for columns in await fetch(schema.SCRUB_RECORDS, (after, count + 1))
        ]
    except sqlite3.DatabaseError as error:
        _raise_unless_corruption(error)
        return await _check_rows_one_by_one(fetch, after, count)
    # A rowid itself may be corrupt, and continuing after it could skip many rows. So the rowids must increase,
    # including that of one extra row after the last.
    if any(
        number >= following
        for number, following in pairwise([after, *(checked_row.rowid for checked_row in checked_rows)])
    ):
        return await _check_rows_one_by_one(fetch, after, count)
    has_more = len(checked_rows) > count
    checked_rows = checked_rows[:count]
    corrupt = [
        await _identify_corrupt_row(fetch, checked_row, checked_row.corruption)
        for checked_row in checked_rows
        if checked_row.corruption is not None
    ]
    return ScrubPage(len(checked_rows), corrupt, checked_rows[-1].rowid if has_more else None)


async def _check_rows_one_by_one(fetch: Fetch, after: int, count: int) -> ScrubPage:
    """Check rows with one query each, so that a corrupt page affects only the rows stored on it.

    The rowids come from the table, or from the key index if the table cannot be read.
    """
    for sql in (schema.ROWIDS_IN_TABLE, schema.ROWIDS_IN_KEY_INDEX):
        try:
            numbers = await fetch(sql, (after, count + 1))
            if all(number < following for (number, _), (following, _) in pairwise([(after, None), *numbers])):
                break
            reason = f"the rows after rowid {after} are out of order in the table and its index; {NEEDS_NEW_DATABASE}"
        except sqlite3.DatabaseError as error:
            _raise_unless_corruption(error)
            reason = f"the rows after rowid {after} cannot be read or skipped ({error}); {NEEDS_NEW_DATABASE}"
    else:
        return ScrubPage(0, [CorruptRow(-1, None, reason)], None)
    has_more = len(numbers) > count
    numbers = numbers[:count]
    corrupt = []
    for number, key in numbers:
        corrupt_row = await _check_row(fetch, number, key)
        if corrupt_row is not None:
            corrupt.append(corrupt_row)
    return ScrubPage(len(numbers), corrupt, numbers[-1][0] if has_more else None)


async def _check_row(fetch: Fetch, number: int, key: bytes | None) -> CorruptRow | None:
    """Check a single row, and return None if it is intact. `key` is the row's key according to the index, if known."""
    error: sqlite3.DatabaseError | None = None
    for sql in (schema.SCRUB_RECORD, schema.SCRUB_RECORD_WITHOUT_INDEXES):
        try:
            rows = await fetch(sql, (number,))
        except sqlite3.DatabaseError as failure:
            _raise_unless_corruption(failure)
            error = failure
            continue
        if not rows and key is None:
            return None  # The row has been deleted since it was listed.
        checked_row = _CheckedRow.from_columns(rows[0]) if rows else None
        if checked_row is None or (
            key not in (None, checked_row.row[0])
            and find_row_corruption((key, *checked_row.row[1 : SIZE + 1])) is not None
        ):
            return CorruptRow(
                -1,
                key,
                f"the record of key {format_key(key)} is not in the row that the index points to; {NEEDS_NEW_DATABASE}",
            )
        return (
            await _identify_corrupt_row(fetch, checked_row, checked_row.corruption)
            if checked_row.corruption is not None
            else None
        )
    known = key if key is not None else await _key_in_index(fetch, number)
    return CorruptRow(
        -1,
        known,
        f"the record of key {format_key(known)} in row {number} cannot be read ({error}); {NEEDS_NEW_DATABASE}",
    )


async def _identify_corrupt_row(fetch: Fetch, checked_row: _CheckedRow, reason: str | None) -> CorruptRow:
    key = checked_row.row[0]
    is_confirmed = (
        checked_row.rowid_in_key_index == checked_row.rowid
        and isinstance(key, bytes)
        and _has_correct_hash(checked_row)
    )
    if (
        find_row_corruption(checked_row.row[: SIZE + 1]) is not None and not is_confirmed
    ):  # The key stored in the row may be the corrupt part.
        key = await _key_in_index(fetch, checked_row.rowid)
        if find_row_corruption((key, *checked_row.row[1 : SIZE + 1])) is not None:
            key = None
    return CorruptRow(checked_row.rowid, key, reason or "", is_index_fault=find_row_corruption(checked_row.row) is None)


async def _key_in_index(fetch: Fetch, number: int) -> bytes | None:
    """Return the key that the key index stores for a rowid, or None. This reads the whole index."""
    try:
        rows = await fetch(schema.KEY_IN_INDEX, (number,))
    except sqlite3.DatabaseError as error:
        _raise_unless_corruption(error)
        return None
    return rows[0][0] if rows and isinstance(rows[0][0], bytes) else None


async def _find_lost_rows(fetch: Fetch, pause: Pause) -> list[CorruptRow]:
    """Find the keys whose index entry points to a row that does not exist in the table."""
    corrupt: list[CorruptRow] = []
    after = b""
    while len(corrupt) < LOST_ROWS_MAX:
        try:
            rows = await fetch(schema.KEYS_AND_THEIR_ROWS, (after, KEYS_PER_STEP))
        except sqlite3.DatabaseError as error:
            _raise_unless_corruption(error)
            return corrupt  # The row-by-row check has already reported the unreadable page.
        lost = f"the index points to a row that does not exist; {NEEDS_NEW_DATABASE}"
        corrupt += [
            CorruptRow(-1, key, f"the record of key {format_key(key)} is lost: {lost}")
            for key, row in rows
            if row is None
        ]
        if len(rows) < KEYS_PER_STEP or not isinstance(rows[-1][0], bytes) or rows[-1][0] <= after:
            break
        after = rows[-1][0]
        await pause()
    return corrupt


async def _check_displaced_writes_and_hints(fetch: Fetch) -> ScrubPage:
    """Verify the checksums of the weak writes that are kept for unreachable replicas or for proposing again."""
    corrupt: list[CorruptRow] = []
    checked = 0
    read: Callable[[SqlRow], object]
    for subject, sql, read, key_column in (
        ("a displaced write", schema.SCRUB_DISPLACED, lambda row: state_of(row[1:]), 1),
        ("a hint", schema.SELECT_HINTS, hint_of, 4),
    ):
        after = 0
        while True:
            try:
                rows = await fetch(sql, (after, ROWS_PER_STEP))
            except sqlite3.DatabaseError as error:
                _raise_unless_corruption(error)
                corrupt.append(CorruptRow(0, None, f"{subject} after row {after} cannot be read: {error}"))
                break
            found = [(row[key_column], read(row)) for row in rows]
            corrupt += [
                CorruptRow(0, key, f"{subject} is unusable: {decoded.reason}")
                for key, decoded in found
                if isinstance(decoded, CorruptState)
            ]
            checked += len(rows)
            if len(rows) < ROWS_PER_STEP or rows[-1][0] <= after:
                break
            after = rows[-1][0]
    return ScrubPage(checked, corrupt, None)


def _raise_unless_corruption(error: sqlite3.DatabaseError) -> None:
    if not is_corruption(error):
        raise StorageError(f"The background check for corruption failed and can be retried: {error}.") from error


def repair_rows(
    connection: sqlite3.Connection, numbers: Sequence[int], count_commit: tuple[str, Sequence[Any]]
) -> bool:
    """Delete the given rows if they are still corrupt and rebuild the indexes. Return False if none were corrupt.

    The repair is one transaction. It includes `count_commit`, the statement that increments the database's commit
    counter. Raises RepairFailed after a rollback, or sqlite3.Error if the transaction may still be open or committed.
    """
    connection.execute(schema.DROP_PAGE_CACHE)  # Cached copies of the pages could hide the corruption on disk.
    connection.execute("BEGIN IMMEDIATE")
    try:
        checked_rows = [
            checked_row for number in numbers if number > 0 for checked_row in _recheck_row(connection, number)
        ]
        if checked_rows:
            _delete_and_reindex(connection, checked_rows)
            connection.execute(*count_commit)
    except (RepairFailed, sqlite3.DatabaseError) as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
            raise
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise RepairFailed(
            f"Repair failed: corrupt records cannot be removed ({error}). Nothing was changed. Other corrupt rows may "
            "be blocking the repair. If the next scrub finds none, move this data directory away and start with an "
            "empty one."
        ) from error
    connection.execute("COMMIT")
    return bool(checked_rows)


def _recheck_row(connection: sqlite3.Connection, number: int) -> list[_CheckedRow]:
    """Return a list with the row if it is still corrupt, or an empty list if it has been rewritten or deleted."""
    sql = for_legacy_indexes(schema.SCRUB_RECORD) if has_legacy_indexes(connection) else schema.SCRUB_RECORD
    try:
        rows = connection.execute(sql, (number,)).fetchall()
    except sqlite3.DatabaseError as error:
        if not is_corruption(error):
            raise
        rows = connection.execute(schema.SCRUB_RECORD_WITHOUT_INDEXES, (number,)).fetchall()
    return [checked_row for checked_row in map(_CheckedRow.from_columns, rows) if checked_row.corruption is not None]


def _delete_and_reindex(connection: sqlite3.Connection, checked_rows: Sequence[_CheckedRow]) -> None:
    """Delete the corrupt rows, and then rebuild the indexes.

    The order matters, because an index that is rebuilt over a corrupt row could contain a key twice.
    """
    # An intact row that is only missing from an index is kept. However, if its key was written again in the meantime, a
    # newer row exists and the old one is deleted.
    lost = [
        checked_row
        for checked_row in checked_rows
        if find_row_corruption(checked_row.row) is None and not _was_rewritten(connection, checked_row)
    ]
    latest = {
        checked_row.row[0]: checked_row for checked_row in sorted(lost, key=lambda checked_row: checked_row.rowid)
    }
    kept = {checked_row.rowid for checked_row in latest.values()}
    to_delete = [checked_row for checked_row in checked_rows if checked_row.rowid not in kept]
    with _ignore_missing_index_entries(connection):
        connection.executemany(schema.DELETE_RECORD, [(checked_row.rowid,) for checked_row in to_delete])
        connection.executemany(
            schema.SET_KEY_HASH,
            [
                (hash_of(checked_row.row[0]), checked_row.rowid)
                for checked_row in latest.values()
                if not _has_correct_hash(checked_row)
            ],
        )
        if has_column(connection, "shard"):
            connection.executemany(RESET_INVALID_SHARD, [(rowid,) for rowid in kept])
        connection.execute("REINDEX records")
    if any(
        not isinstance(checked_row.row[SIZE], int) or checked_row.row[SIZE] >= OVERFLOW_BYTES_MIN
        for checked_row in to_delete
    ):
        # If a row's overflow pointer was corrupt, deleting the row has freed pages that belong to other rows.
        result = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        if result != "ok":
            raise RepairFailed(f"deleting the corrupt rows would leave the database inconsistent: {result}")


def _was_rewritten(connection: sqlite3.Connection, checked_row: _CheckedRow) -> bool:
    """Return True if a lookup of this row's key finds a different row that has the same key."""
    if checked_row.rowid_in_key_index in (None, checked_row.rowid):
        return False
    rows = connection.execute(schema.SCRUB_RECORD_WITHOUT_INDEXES, (checked_row.rowid_in_key_index,)).fetchall()
    return any(_CheckedRow.from_columns(columns).row[0] == checked_row.row[0] for columns in rows)


def _has_correct_hash(checked_row: _CheckedRow) -> bool:
    return bool(checked_row.key_hash == hash_of(checked_row.row[0]))


@contextmanager
def _ignore_missing_index_entries(connection: sqlite3.Connection) -> Iterator[None]:
    """Allow rows to be deleted although their index entries are missing, which SQLite normally rejects as corruption.

    SQLite skips that check while `writable_schema` is on. The schema itself is not modified.
    """
    connection.execute("PRAGMA writable_schema = 1").fetchall()
    try:
        yield
    finally:
        connection.execute("PRAGMA writable_schema = 0").fetchall()
