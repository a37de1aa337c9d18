"""The scrub, which checks every row for corruption in the background, and the repair that removes corrupt rows.

A lookup verifies the checksums of the row that it finds, but it cannot notice a row that it fails to find. A flipped
bit in a key, or in an index's copy of the key, hides the row without any error from SQLite. The scrub therefore reads
the rows by rowid and checks that each one can be found by its key and by its key hash.

The row's checksum covers the key, so it shows whether the row or the index has the corrupt copy of the key.
"""

import sqlite3
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from kvstore.process.redaction import key_for_error
from kvstore.storage.engine import (
    CorruptRow,
    CorruptState,
    Pause,
    RepairFailed,
    RepairHitCorruption,
    ScrubPage,
    StorageError,
    no_pause,
)
from kvstore.storage.keyspace import hash_of
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.errors import is_corruption, is_disk_full, is_malformed
from kvstore.storage.sqlite.indexes import RESET_INVALID_SHARD
from kvstore.storage.sqlite.pragmas import read_pragma
from kvstore.storage.sqlite.rows import SIZE, SqlRow, find_row_corruption, hint_of, marks_of, state_of

ROWS_PER_STEP = 16
"""The number of rows that the corruption check fetches with one query. It is small because a row can hold a megabyte.
"""
SMALL_ROWS_PER_STEP = 64
SMALL_VALUE_BYTES_MAX = 16 << 10
"""A query fetches more rows if their values are small, because it costs the event loop as much as dozens of rows."""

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
        return cls._make((*columns[:5], columns[5:]))

    @property
    def key(self) -> Any:
        return self.row[0]

    @property
    def has_correct_hash(self) -> bool:
        return isinstance(self.key, bytes) and bool(self.key_hash == hash_of(self.key))

    def matches_key(self, key: bytes | None) -> bool:
        """Return True if the row's header passes its checksum with `key` in place of the stored key."""
        return find_row_corruption((key, *self.row[1 : SIZE + 1])) is None

    @property
    def corruption(self) -> str | None:
        """A description of what is corrupt, or None if the row is intact and every index finds it."""
        row_corruption = find_row_corruption(self.row)
        name = f"the record of key {key_for_error(self.key)}"
        if row_corruption is not None:
            return f"{name} {row_corruption}"
        if self.rowid_in_key_index != self.rowid:
            return f"{name} cannot be found by its key because an index is corrupt"
        if not self.has_correct_hash or not (self.is_in_hash_index and self.is_in_purge_index):
            return f"{name} cannot be found by its key hash because an index is corrupt"
        return None


async def scrub_step(fetch: Fetch, after: int, limit: int, pause: Pause = no_pause) -> ScrubPage:
    """Check up to `limit` rows after the rowid `after` for corruption, as described in StorageEngine.scrub."""
    corrupt = await _find_leftover_rows(fetch, after, limit)
    marks: list[tuple[bytes, bytes]] = []
    checked = 0
    last = after
    are_small = await _try_fetch(fetch, schema.ARE_NEXT_VALUES_SMALL, after, limit, SMALL_VALUE_BYTES_MAX) == [(1,)]
    while checked < limit:
        count = min(SMALL_ROWS_PER_STEP if are_small else ROWS_PER_STEP, limit - checked)
        step = await _check_rows(fetch, last, count)
        corrupt += step.corrupt
        checked += step.checked
        marks += step.marks
        if step.last is None:
            corrupt += await _find_lost_rows(fetch, pause)
            others = await _check_displaced_writes_and_hints(fetch)
            return ScrubPage(checked + others.checked, corrupt + others.corrupt, None, marks)
        last = step.last
    return ScrubPage(checked, corrupt, last, marks)


async def _find_leftover_rows(fetch: Fetch, after: int, limit: int) -> list[CorruptRow]:
    """Find a page that has kept rows which have moved to another page (see schema.py). Each copy looks intact."""
    rows = await _try_fetch(fetch, schema.COUNT_LEFTOVER_ROWS, after, limit)
    if isinstance(rows, sqlite3.DatabaseError) or rows == [(0,)]:
        return []
    return [_unrepairable(None, f"rows after rowid {after} are stored twice, so the disk has lost a write")]


async def _check_rows(fetch: Fetch, after: int, count: int) -> ScrubPage:
    rows = await _try_fetch(fetch, schema.SCRUB_RECORDS, after, count + 1)
    if isinstance(rows, sqlite3.DatabaseError) or not _rowids_increase(after, rows):
        return await _check_rows_one_by_one(fetch, after, count)
    checked = [_CheckedRow.from_columns(columns) for columns in rows[:count]]
    found = [await _corruption_of(fetch, each) for each in checked]
    intact = (each for each, corrupt in zip(checked, found, strict=True) if corrupt is None)
    return replace(_page_of(rows, found), marks=[(each.key, marks) for each in intact if (marks := marks_of(each.row))])


async def _check_rows_one_by_one(fetch: Fetch, after: int, count: int) -> ScrubPage:
    """Check rows with one query each, so that a corrupt page affects only the rows stored on it.

    The rowids come from the table, or from the key index if the table cannot be read.
    """
    for sql in (schema.ROWIDS_IN_TABLE, schema.ROWIDS_IN_KEY_INDEX):
        rows = await _try_fetch(fetch, sql, after, count + 1)
        if isinstance(rows, sqlite3.DatabaseError):
            problem = f"cannot be read or skipped ({rows})"
        elif not _rowids_increase(after, rows):
            problem = "are out of order in the table and its index"
        else:
            return _page_of(rows, [await _check_row(fetch, rowid, key) for rowid, key in rows[:count]])
    return ScrubPage(0, [_unrepairable(None, f"the rows after rowid {after} {problem}")], None)


def _rowids_increase(after: int, rows: list[SqlRow]) -> bool:
    """Return True if the first columns increase. A rowid may be corrupt, and continuing after it could skip many rows.

    A step therefore fetches one row more than it checks, so that its last rowid is also compared with a later one.
    """
    return all(rowid < following for rowid, following in pairwise([after, *(row[0] for row in rows)]))


def _page_of(rows: list[SqlRow], found: list[CorruptRow | None]) -> ScrubPage:
    """Return the result of a step that has fetched `rows`. `found` has an item for each row that it has checked."""
    last = rows[len(found) - 1][0] if len(rows) > len(found) else None
    return ScrubPage(len(found), list(filter(None, found)), last)


def _unrepairable(key: bytes | None, reason: str) -> CorruptRow:
    return CorruptRow(-1, key, f"{reason}; {NEEDS_NEW_DATABASE}")


async def _check_row(fetch: Fetch, rowid: int, key: bytes | None) -> CorruptRow | None:
    """Check a single row, and return None if it is intact. `key` is the row's key according to the index, if known."""
    rows = await _try_fetch(fetch, schema.SCRUB_RECORD, rowid)
    if isinstance(rows, sqlite3.DatabaseError):
        rows = await _try_fetch(fetch, schema.SCRUB_RECORD_WITHOUT_INDEXES, rowid)
    if isinstance(rows, sqlite3.DatabaseError):
        known = key if key is not None else await _key_in_index(fetch, rowid)
        return _unrepairable(known, f"the record of key {key_for_error(known)} in row {rowid} cannot be read ({rows})")
    if not rows and key is None:
        return None  # The row has been deleted since it was listed.
    checked = _CheckedRow.from_columns(rows[0]) if rows else None
    if checked is None or (key not in (None, checked.key) and not checked.matches_key(key)):
        return _unrepairable(key, f"the record of key {key_for_error(key)} is not in the row that the index points to")
    return await _corruption_of(fetch, checked)


async def _corruption_of(fetch: Fetch, checked: _CheckedRow) -> CorruptRow | None:
    """Return None if a row is intact and every index finds it. Otherwise describe it, with its key if that is known."""
    if (reason := checked.corruption) is None:
        return None
    key = checked.key
    is_confirmed = checked.rowid_in_key_index == checked.rowid and checked.has_correct_hash
    if not checked.matches_key(key) and not is_confirmed:  # The key stored in the row may be the corrupt part.
        key = await _key_in_index(fetch, checked.rowid)
        if not checked.matches_key(key):
            key = None
    return CorruptRow(checked.rowid, key, reason, is_index_fault=find_row_corruption(checked.row) is None)


async def _key_in_index(fetch: Fetch, rowid: int) -> bytes | None:
    """Return the key that the key index stores for a rowid, or None. This reads the whole index."""
    rows = await _try_fetch(fetch, schema.KEY_IN_INDEX, rowid)
    return rows[0][0] if isinstance(rows, list) and rows and isinstance(rows[0][0], bytes) else None


async def _find_lost_rows(fetch: Fetch, pause: Pause) -> list[CorruptRow]:
    """Find the keys whose index entry points to a row that does not exist in the table."""
    corrupt: list[CorruptRow] = []
    after = b""
    while len(corrupt) < LOST_ROWS_MAX:
        rows = await _try_fetch(fetch, schema.KEYS_AND_THEIR_ROWS, after, KEYS_PER_STEP)
        if isinstance(rows, sqlite3.DatabaseError):
            break  # The row-by-row check has already reported the unreadable page.
        lost = "is lost: the index points to a row that does not exist"
        corrupt += [
            _unrepairable(key, f"the record of key {key_for_error(key)} {lost}") for key, row in rows if not row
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
            rows = await _try_fetch(fetch, sql, after, ROWS_PER_STEP)
            if isinstance(rows, sqlite3.DatabaseError):
                corrupt.append(CorruptRow(0, None, f"{subject} after row {after} cannot be read: {rows}"))
                break
            corrupt += [
                CorruptRow(0, row[key_column], f"{subject} is unusable: {decoded.reason}")
                for row in rows
                if isinstance(decoded := read(row), CorruptState)
            ]
            checked += len(rows)
            if len(rows) < ROWS_PER_STEP or rows[-1][0] <= after:
                break
            after = rows[-1][0]
    return ScrubPage(checked, corrupt, None)


async def _try_fetch(fetch: Fetch, sql: str, *parameters: object) -> list[SqlRow] | sqlite3.DatabaseError:
    """Return the rows of a query, or its error if that shows corruption. Raises StorageError for any other error."""
    try:
        return await fetch(sql, parameters)
    except sqlite3.DatabaseError as error:
        if not is_corruption(error):
            raise StorageError(f"The background check for corruption failed and can be retried: {error}.") from error
        return error


def repair_rows(
    connection: sqlite3.Connection, directory: Path, rowids: Sequence[int], count_commit: schema.Statement
) -> bool:
    """Delete the given rows if they are still corrupt and rebuild the indexes. Return False if none were corrupt.

    The repair is one transaction. It includes `count_commit`, the statement that increments the database's commit
    counter. Raises RepairFailed after a rollback, or sqlite3.Error if the transaction may still be open or committed.
    """
    connection.execute(schema.DROP_PAGE_CACHE)  # Cached copies of the pages could hide the corruption on disk.
    connection.execute("BEGIN IMMEDIATE")
    try:
        corrupt = [checked for rowid in rowids if rowid > 0 for checked in _recheck_row(connection, rowid)]
        if corrupt:
            _delete_and_reindex(connection, corrupt)
            connection.execute(*count_commit)
    except (RepairFailed, sqlite3.DatabaseError) as error:
        if is_disk_full(error, directory):
            raise
        connection.rollback()
        error_type = RepairHitCorruption if is_malformed(error) else RepairFailed
        raise error_type(
            f"Repair failed: corrupt records cannot be removed ({error}). Nothing was changed. Other corrupt rows may "
            "be blocking the repair. If the next scrub finds none, move this data directory to another disk and start "
            "with an empty one."
        ) from error
    connection.execute("COMMIT")
    return bool(corrupt)


def _recheck_row(connection: sqlite3.Connection, rowid: int) -> list[_CheckedRow]:
    """Return a list with the row if it is still corrupt, or an empty list if it has been rewritten or deleted."""
    try:
        rows = connection.execute(schema.SCRUB_RECORD, (rowid,)).fetchall()
    except sqlite3.DatabaseError as error:
        if not is_corruption(error):
            raise
        rows = connection.execute(schema.SCRUB_RECORD_WITHOUT_INDEXES, (rowid,)).fetchall()
    return [checked for checked in map(_CheckedRow.from_columns, rows) if checked.corruption is not None]


def _delete_and_reindex(connection: sqlite3.Connection, corrupt: Sequence[_CheckedRow]) -> None:
    """Delete the corrupt rows, and then rebuild the indexes.

    The order matters, because an index that is rebuilt over a corrupt row could contain a key twice.
    """
    # An intact row that is only missing from an index is kept. However, if its key was written again in the meantime, a
    # newer row exists and the old one is deleted.
    intact = [checked for checked in corrupt if find_row_corruption(checked.row) is None]
    lost = [checked for checked in intact if not _was_rewritten(connection, checked)]
    latest = {checked.key: checked for checked in sorted(lost, key=attrgetter("rowid"))}.values()
    kept = {checked.rowid for checked in latest}
    to_delete = [checked for checked in corrupt if checked.rowid not in kept]
    new_hashes = [(hash_of(checked.key), checked.rowid) for checked in latest if not checked.has_correct_hash]
    with _records_without_indexes(connection):
        connection.executemany(schema.DELETE_WITHOUT_INDEXES, [(checked.rowid,) for checked in to_delete])
    connection.execute("REINDEX records")
    connection.executemany(schema.SET_KEY_HASH, new_hashes)
    connection.executemany(RESET_INVALID_SHARD, [(rowid,) for rowid in kept])
    if any(not isinstance(size := checked.row[SIZE], int) or size >= OVERFLOW_BYTES_MIN for checked in to_delete):
        # If a row's overflow pointer was corrupt, deleting the row has freed pages that belong to other rows.
        result = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        if result != "ok":
            raise RepairFailed(f"deleting the corrupt rows would leave the database inconsistent: {result}")


def _was_rewritten(connection: sqlite3.Connection, checked: _CheckedRow) -> bool:
    """Return True if a lookup of this row's key finds a different row that has the same key."""
    if checked.rowid_in_key_index in (None, checked.rowid):
        return False
    rows = connection.execute(schema.SCRUB_RECORD_WITHOUT_INDEXES, (checked.rowid_in_key_index,)).fetchall()
    return any(_CheckedRow.from_columns(columns).key == checked.key for columns in rows)


@contextmanager
def _records_without_indexes(connection: sqlite3.Connection) -> Iterator[None]:
    """Give the table of records a second name that has no indexes. After an error, the caller must roll back.

    SQLite 3.32 to 3.36 cannot delete a row whose index entries are missing, and have no setting that allows it.
    """
    _edit_schema(connection, schema.ADD_RECORDS_WITHOUT_INDEXES)
    yield
    _edit_schema(connection, schema.REMOVE_RECORDS_WITHOUT_INDEXES)


def _edit_schema(connection: sqlite3.Connection, sql: str) -> None:
    """Change sqlite_master, and make SQLite read it again. See https://sqlite.org/lang_altertable.html#otheralter"""
    connection.execute("PRAGMA writable_schema = 1").fetchall()
    try:
        connection.execute(sql)
        connection.execute(f"PRAGMA schema_version = {read_pragma(connection, 'schema_version') + 1}")
    finally:
        connection.execute("PRAGMA writable_schema = 0").fetchall()
    connection.execute("SELECT count(*) FROM sqlite_master").fetchall()  # A query notices the new schema version.
