"""Scrub: goes through all rows for what nobody meets by asking, and removes what has rotted.

A load verifies the checksums of the row that it finds. It can't notice a row that it does not find: a bit that flips
in a key, or in an index's copy of one, makes the row vanish for whoever asks for the key, and SQLite says nothing. So
the scrub goes by the rows' own numbers, and asks of each whether its key and its place lead back to it.

Which copy of a key has rotted, the row's or the index's, is told by the row's checksum, which covers the key.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, NamedTuple

from kvstore.storage.engine import CorruptRow, CorruptState, RepairFailed, ScrubPage, StorageError
from kvstore.storage.keyspace import hash_of
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.errors import is_corruption
from kvstore.storage.sqlite.rows import SIZE, SqlRow, find_row_corruption, format_key, hint_of, state_of

ROWS_PER_STEP = 16
"""Rows that are fetched at a time: few, as each may carry a megabyte."""

KEYS_PER_STEP = 256
LOST_ROWS_MAX = 10_000
"""No more are looked for: all of a large table may be lost, and one is enough to give the database up."""

OVERFLOW_BYTES_MIN = 400
"""A row this large may go on on other pages (a page of 4096 bytes keeps at least 489 of a row itself)."""

Fetch = Callable[[str, Sequence[Any]], Awaitable[list[SqlRow]]]
"""Runs a query by itself, outside the event loop, and gives all its rows. Raises sqlite3.Error."""

NEEDS_NEW_DATABASE = "nothing mends that but a new database"


class _CheckedRow(NamedTuple):
    """A row, and what leads to it."""

    rowid: int
    rowid_in_key_index: int | None
    """The row that its key leads to."""
    key_hash: Any
    is_in_hash_index: int
    is_in_purge_index: int
    """Whether its place leads to it in either index; also 1 for one that need not be in it."""
    row: SqlRow

    @classmethod
    def from_columns(cls, columns: SqlRow) -> _CheckedRow:
        number, rowid_in_key_index, key_hash, is_in_hash_index, is_in_purge_index = columns[:5]
        return cls(number, rowid_in_key_index, key_hash, is_in_hash_index, is_in_purge_index, columns[5:])

    @property
    def corruption(self) -> str | None:
        """What is wrong with it; None for a row that is sound and is found."""
        row_corruption = find_row_corruption(self.row)
        name = f"the record of key {format_key(self.row[0])}"
        if row_corruption is not None:
            return f"{name} {row_corruption}"
        if self.rowid_in_key_index != self.rowid:
            return f"{name} is not found by its key: an index has changed on disk"
        if self.key_hash != hash_of(self.row[0]) or not (self.is_in_hash_index and self.is_in_purge_index):
            return f"{name} is not found by its place: an index has changed on disk"
        return None


async def scrub_step(fetch: Fetch, after: int, limit: int) -> ScrubPage:
    """See Engine.scrub."""
    corrupt: list[CorruptRow] = []
    checked = 0
    last = after
    while checked < limit:
        count = min(ROWS_PER_STEP, limit - checked)
        step = await _check_rows(fetch, last, count)
        corrupt += step.corrupt
        checked += step.checked
        if step.last is None:
            corrupt += await _find_lost_rows(fetch)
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
    # A number, or where it is read, may have rotted: to go on from it could leave out all the rows that it jumps over.
    # The row behind the last tells, too.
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
    """Row by row, so that a bad page costs only those on it; their numbers from the table, or else from the index."""
    for sql in (schema.ROWIDS_IN_TABLE, schema.ROWIDS_IN_KEY_INDEX):
        try:
            numbers = await fetch(sql, (after, count + 1))
            if all(number < following for (number, _), (following, _) in pairwise([(after, None), *numbers])):
                break
            reason = f"the rows behind number {after} are not in order, nor is their index; {NEEDS_NEW_DATABASE}"
        except sqlite3.DatabaseError as error:
            _raise_unless_corruption(error)
            reason = f"the rows behind number {after} can't be read, nor skipped ({error}); {NEEDS_NEW_DATABASE}"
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
    """A row near damage; what is known of its key from elsewhere is given."""
    error: sqlite3.DatabaseError | None = None
    for sql in (schema.SCRUB_RECORD, schema.SCRUB_RECORD_WITHOUT_INDEXES):
        try:
            rows = await fetch(sql, (number,))
        except sqlite3.DatabaseError as failure:
            _raise_unless_corruption(failure)
            error = failure
            continue
        if not rows and key is None:
            return None  # deleted meanwhile
        checked_row = _CheckedRow.from_columns(rows[0]) if rows else None
        if checked_row is None or (
            key not in (None, checked_row.row[0])
            and find_row_corruption((key, *checked_row.row[1 : SIZE + 1])) is not None
        ):
            return CorruptRow(
                -1, key, f"the record of key {format_key(key)} is not where its index leads; {NEEDS_NEW_DATABASE}"
            )
        return (
            await _identify_corrupt_row(fetch, checked_row, checked_row.corruption)
            if checked_row.corruption is not None
            else None
        )
    known = key if key is not None else await _key_in_index(fetch, number)
    return CorruptRow(
        -1, known, f"the record of key {format_key(known)}, row {number}, can't be read ({error}); {NEEDS_NEW_DATABASE}"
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
    ):  # then its own key says nothing
        key = await _key_in_index(fetch, checked_row.rowid)
        if find_row_corruption((key, *checked_row.row[1 : SIZE + 1])) is not None:
            key = None
    return CorruptRow(checked_row.rowid, key, reason or "")


async def _key_in_index(fetch: Fetch, number: int) -> bytes | None:
    """The key under which the index has this row; goes through all of the index."""
    try:
        rows = await fetch(schema.KEY_IN_INDEX, (number,))
    except sqlite3.DatabaseError as error:
        _raise_unless_corruption(error)
        return None
    return rows[0][0] if rows and isinstance(rows[0][0], bytes) else None


async def _find_lost_rows(fetch: Fetch) -> list[CorruptRow]:
    """The other way round: rows that the index of keys leads to, and that are not where they should be."""
    corrupt: list[CorruptRow] = []
    after = b""
    while len(corrupt) < LOST_ROWS_MAX:
        try:
            rows = await fetch(schema.KEYS_AND_THEIR_ROWS, (after, KEYS_PER_STEP))
        except sqlite3.DatabaseError as error:
            _raise_unless_corruption(error)
            return corrupt  # a page can't be read: the sweep has met it on its way
        lost = f"its index leads to where there is none; {NEEDS_NEW_DATABASE}"
        corrupt += [
            CorruptRow(-1, key, f"the record of key {format_key(key)} is lost: {lost}")
            for key, row in rows
            if row is None
        ]
        if len(rows) < KEYS_PER_STEP or not isinstance(rows[-1][0], bytes) or rows[-1][0] <= after:
            break
        after = rows[-1][0]
    return corrupt


async def _check_displaced_writes_and_hints(fetch: Fetch) -> ScrubPage:
    """The records that are kept aside, and the hints."""
    corrupt: list[CorruptRow] = []
    checked = 0
    read: Callable[[SqlRow], object]
    for subject, sql, read, key_column in (
        ("a record that is kept aside", schema.SCRUB_DISPLACED, lambda row: state_of(row[1:]), 1),
        ("a hint", schema.SELECT_HINTS, hint_of, 4),
    ):
        after = 0
        while True:
            try:
                rows = await fetch(sql, (after, ROWS_PER_STEP))
            except sqlite3.DatabaseError as error:
                _raise_unless_corruption(error)
                corrupt.append(CorruptRow(0, None, f"{subject}, behind row {after}, can't be read: {error}"))
                break
            found = [(row[key_column], read(row)) for row in rows]
            corrupt += [
                CorruptRow(0, key, f"{subject} has rotted: {decoded.reason}")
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
        raise StorageError(f"looking for damage failed, and can be tried again: {error}") from error


def repair_rows(
    connection: sqlite3.Connection, numbers: Sequence[int], count_commit: tuple[str, Sequence[Any]]
) -> bool:
    """See Engine.mend; whether there was anything to mend. Plays one transaction, with the statement that counts it.

    Raises RepairFailed, with the transaction undone; sqlite3.Error where it may or may not have been.
    """
    connection.execute(schema.DROP_PAGE_CACHE)  # it may have them from before they rotted, and find nothing to mend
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
            f"damaged records can't be removed: {error}; nothing was changed. If the next scrub doesn't find more, "
            "which would be in the way, then move this folder away and start with a new one"
        ) from error
    connection.execute("COMMIT")
    return bool(checked_rows)


def _recheck_row(connection: sqlite3.Connection, number: int) -> list[_CheckedRow]:
    """The row, unless it was written anew or has gone since it was found."""
    try:
        rows = connection.execute(schema.SCRUB_RECORD, (number,)).fetchall()
    except sqlite3.DatabaseError as error:
        if not is_corruption(error):
            raise
        rows = connection.execute(schema.SCRUB_RECORD_WITHOUT_INDEXES, (number,)).fetchall()
    return [checked_row for checked_row in map(_CheckedRow.from_columns, rows) if checked_row.corruption is not None]


def _delete_and_reindex(connection: sqlite3.Connection, checked_rows: Sequence[_CheckedRow]) -> None:
    """Rows first, indexes then: made anew with a rotten row still there, an index may have one key twice."""
    # A sound row that its indexes don't lead to is only lost, and is found again. But if it was written anew while it
    # was lost, there is a later one of the same key, and it is out of date.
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
        connection.execute("REINDEX records")
    if any(
        not isinstance(checked_row.row[SIZE], int) or checked_row.row[SIZE] >= OVERFLOW_BYTES_MIN
        for checked_row in to_delete
    ):
        # Where a row goes on may be what has rotted; then its deletion gave pages away that belong to others.
        complaint = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        if complaint != "ok":
            raise RepairFailed(f"their pages are damaged too ({complaint})")


def _was_rewritten(connection: sqlite3.Connection, checked_row: _CheckedRow) -> bool:
    """Whether its key leads to another row that bears it, too."""
    if checked_row.rowid_in_key_index in (None, checked_row.rowid):
        return False
    rows = connection.execute(schema.SCRUB_RECORD_WITHOUT_INDEXES, (checked_row.rowid_in_key_index,)).fetchall()
    return any(_CheckedRow.from_columns(columns).row[0] == checked_row.row[0] for columns in rows)


def _has_correct_hash(checked_row: _CheckedRow) -> bool:
    return bool(checked_row.key_hash == hash_of(checked_row.row[0]))


@contextmanager
def _ignore_missing_index_entries(connection: sqlite3.Connection) -> Iterator[None]:
    """Lets rows be deleted that their indexes don't have: SQLite calls that corruption, and here it is known.

    It takes it as harmless for whoever may write the schema. Nothing here does.
    """
    connection.execute("PRAGMA writable_schema = 1").fetchall()
    try:
        yield
    finally:
        connection.execute("PRAGMA writable_schema = 0").fetchall()
