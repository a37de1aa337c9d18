"""The reads and writes that are available inside a transaction on a shared file. Reads verify each row's checksum."""

import sqlite3
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from enum import Enum, auto
from functools import cached_property

from kvstore.storage.ballot import BALLOT_MAX, COUNTER_BITS, EPOCH_MS, NODE_ID_BITS
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record
from kvstore.storage.row_sizes import SizeBlock
from kvstore.storage.shared_file import schema
from kvstore.storage.shared_file.changes import FileChange, FileChangeLog
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.quota_sums import QuotaSums
from kvstore.storage.shared_file.rows import (
    EXPIRES_AT,
    FENCES,
    VERSION,
    RegisterRow,
    decode_entry_row,
    decode_register_row,
    entry_row,
    file_checksum,
    register_row,
    tombstone_of,
    verified_row,
    verify_headers,
)
from kvstore.storage.sqlite.ranges.sizes import size_block_of, sizes_query
from kvstore.storage.sqlite.rows import SIZE, SqlRow

_COUNT_BLOCK_ROWS = 500
"""The number of rows that a count fetches and verifies at a time."""
_MS_SHIFT = COUNTER_BITS + NODE_ID_BITS
"""The bit offset of the timestamp in a version number. The file backend's versions have a counter but no node id."""


class ReadTransaction:
    """A consistent, read-only view of a shared file for the duration of one transaction."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._scans: list[sqlite3.Cursor] = []

    def close_scans(self) -> None:
        """End the scans that an exception has left open. Each keeps the file locked, even after a rollback."""
        for cursor in self._scans:
            with suppress(sqlite3.Error):  # The connection is closed.
                cursor.close()

    @cached_property
    def changes(self) -> FileChangeLog:
        """The file's change log, which watches read."""
        return FileChangeLog(self._connection)

    @property
    def quota_sums(self) -> QuotaSums:
        """The usage of the file's quotas, which only a write transaction may change."""
        return QuotaSums(self._connection)

    def entry(self, key: bytes) -> Record | None:
        """Return a key's record with its value, or None if the key has no row. Raises EntryCorrupt."""
        row = self._connection.execute(schema.SELECT_ENTRY, (key,)).fetchone()
        return None if row is None else decode_entry_row(row)

    def header(self, key: bytes) -> Record | None:
        """Return a key's record without reading or verifying its value, or None if the key has no row.

        If the key has a value, b"" stands in for it. Raises EntryCorrupt.
        """
        row = self._connection.execute(schema.SELECT_HEADER, (key,)).fetchone()
        return None if row is None else decode_entry_row(row)

    def value_size(self, key: bytes) -> int | None:
        """Return the size of a key's value without verifying its row, or None if the key has no value."""
        row = self._connection.execute(schema.SELECT_HEADER, (key,)).fetchone()
        return None if row is None else row[SIZE]

    def rows(self, first: bytes, end: bytes, *, values: bool = False, reverse: bool = False) -> Generator[SqlRow]:
        """Yield the rows of the non-deleted keys in [first, end), in byte order or in reverse.

        A corrupt row is never returned or skipped: it raises EntryCorrupt. Close the generator before the transaction
        ends, because an unfinished statement would keep the transaction open.
        """
        with closing(self.unverified_rows(first, end, values=values, reverse=reverse)) as cursor:
            yield from map(verified_row, cursor)

    def unverified_rows(self, first: bytes, end: bytes, *, values: bool, reverse: bool) -> sqlite3.Cursor:
        """Return the rows of rows() for a caller that verifies them itself, in bulk or after the transaction."""
        cursor = self._connection.cursor()
        self._scans.append(cursor)
        return cursor.execute(schema.scan_entries(values, reverse), (first, end))

    def sizes(self, ranges: Sequence[KeyRange], limit: int, *, of_registers: bool) -> SizeBlock:
        """List the sizes of up to `limit` entries or registers in these ranges, without verifying them."""
        table, expiry = ("registers", "0") if of_registers else ("entries", "expires_at_ms")
        (result,) = self._connection.execute(*sizes_query(table, ranges, limit, expiry)).fetchall()
        return size_block_of(result, limit)

    def has_keys(self, first: bytes, end: bytes) -> bool:
        """Return True if [first, end) contains a key that is not deleted. The key may have expired."""
        return self._connection.execute(schema.ANY_ENTRY, (first, end)).fetchone() is not None

    def count(
        self, first: bytes, end: bytes, limit: int, now_ms: int, expired_limit: int
    ) -> tuple[int, list[SqlRow], bytes | None]:
        """Count the live keys in [first, end), and verify the header of each row. Raises EntryCorrupt.

        Stop after `limit` rows, or after `expired_limit` rows that have expired at `now_ms`. Return the number of live
        keys, the expired rows, and the key at which the count stopped, or None if it reached the end of the range.
        """
        visited = 0
        expired: list[SqlRow] = []
        with closing(self.unverified_rows(first, end, values=False, reverse=False)) as cursor:
            while rows := cursor.fetchmany(min(_COUNT_BLOCK_ROWS, limit - visited)):
                verify_headers(rows)
                found = [row for row in rows if 0 < row[EXPIRES_AT] <= now_ms]
                expired += found[: expired_limit - len(expired)]
                if len(expired) == expired_limit:
                    del rows[rows.index(expired[-1]) + 1 :]
                visited += len(rows)
                if visited == limit or len(expired) == expired_limit:
                    return visited - len(expired), expired, rows[-1][0]
        return visited - len(expired), expired, None

    def expired(self, now_ms: int, limit: int) -> list[bytes]:
        """Return up to `limit` keys whose TTL has run out at `now_ms`, earliest expiry first."""
        return [key for (key,) in self._connection.execute(schema.EXPIRED, (now_ms, limit)).fetchall()]

    def deleted_keys(self, position: int, limit: int) -> tuple[list[bytes], int | None]:
        """Return the deleted keys among `limit` rows, and the position of the next row if any. The first is at 0."""
        rows = self._connection.execute(schema.SCAN_DELETED, (position, limit + 1)).fetchall()
        return [key for _, key, is_deleted in rows[:limit] if is_deleted], rows[-1][0] if len(rows) > limit else None

    def next_expiry_ms(self, now_ms: int) -> int | None:
        """Return the earliest expiry time after `now_ms`, or None if no key expires later."""
        expires_at_ms: int | None = self._connection.execute(schema.NEXT_EXPIRY, (now_ms,)).fetchone()[0]
        return expires_at_ms

    def register(self, key: bytes) -> RegisterRow:
        """Return an internal record, such as the state of a lock, or an empty RegisterRow if there is none. Raises
        EntryCorrupt.
        """
        row = self._connection.execute(schema.SELECT_REGISTER, (key,)).fetchone()
        return RegisterRow() if row is None else decode_register_row(row)

    def registers(self, first: bytes, bound: bytes, limit: int) -> list[tuple[bytes, RegisterRow]]:
        """Return up to `limit` internal records, such as locks, with keys in [first, bound), in byte order.

        Raises EntryCorrupt.
        """
        rows = self._connection.execute(schema.SCAN_REGISTERS, (first, bound, limit)).fetchall()
        return [(row[0], decode_register_row(row)) for row in rows]

    def held_locks(self, first: bytes, bound: bytes, limit: int) -> list[tuple[bytes, RegisterRow]]:
        """Like registers(), but return only the locks that may have holders."""
        rows = self._connection.execute(schema.SCAN_HELD_LOCKS, (first, bound, limit)).fetchall()
        return [(row[0], decode_register_row(row)) for row in rows]

    def intact_registers(
        self, first: bytes, bound: bytes, limit: int, bytes_max: int
    ) -> tuple[list[tuple[bytes, RegisterRow]], bytes | None]:
        """Like registers(), but skip corrupt records, and also return the key at which to continue, if any."""
        found: list[tuple[bytes, RegisterRow]] = []
        self._scans.append(cursor := self._connection.cursor())
        with closing(cursor):
            for count, row in enumerate(cursor.execute(schema.SCAN_REGISTERS, (first, bound, limit + 1))):
                if count == limit or bytes_max <= 0:
                    return found, row[0]
                with suppress(EntryCorrupt):
                    found.append((row[0], register := decode_register_row(row)))
                    bytes_max -= len(register.value or b"")
        return found, None

    def register_keys(self, first: bytes, bound: bytes, limit: int) -> list[bytes]:
        """Return the keys of the records that registers() would return, without reading or verifying those."""
        return [key for (key,) in self._connection.execute(schema.SCAN_REGISTER_KEYS, (first, bound, limit)).fetchall()]

    def copy_pages(self, target: sqlite3.Connection) -> None:
        """Replace the contents of another database with those of the file."""
        self._connection.backup(target)

    def last_version(self) -> int:
        """Return the highest version that was assigned to a committed write. Raises EntryCorrupt."""
        row = self._connection.execute(schema.SELECT_FILE).fetchone()
        if row is None or not isinstance(row[0], int) or file_checksum(row[0]) != row[1]:
            raise EntryCorrupt(
                "Corrupt file: the version counter does not match its checksum, so new versions might not be unique. "
                "Restore the file from a backup, or copy its readable data into a new file."
            )
        last: int = row[0]
        return last


class CommitState(Enum):
    """What is known about the changes of a write transaction."""

    NOT_APPLIED = auto()
    UNKNOWN = auto()
    COMMITTED = auto()


class WriteTransaction(ReadTransaction):
    """A transaction that can read and change a shared file while all other writers are locked out."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__(connection)
        self.is_dirty = False
        """True if the transaction has changed anything and so needs a commit."""
        self.commit_state = CommitState.NOT_APPLIED
        self.clears_journal = False
        """True if the commit must truncate the journal, which otherwise keeps the old contents of changed pages."""
        self._last_version: int | None = None

    def next_version(self, now_ms: int) -> int:
        """Return a new version that is higher than every version that any process has assigned in this file."""
        last = self.last_version() if self._last_version is None else self._last_version
        physical = (now_ms - EPOCH_MS) << _MS_SHIFT
        if physical > BALLOT_MAX:  # A wildly wrong clock must not use up the range of versions.
            physical = 0
        self._last_version = max(physical, last + 1)
        return self._last_version

    def skip_versions(self, version: int) -> None:
        """Make all later versions in this file higher than `version`."""
        self.is_dirty = True
        self._last_version = max(version, self._last_version or self.last_version())

    def clear_journal(self) -> None:
        """Have the commit truncate the journal. SQLite does that only if a page changes, so use up a version."""
        self.clears_journal = True
        self.skip_versions((self._last_version or self.last_version()) + 1)

    def put(self, key: bytes, record: Record) -> None:
        """Store a key's record. If the record is a tombstone without fencing tokens, delete the key's row instead."""
        self.is_dirty = True
        self.changes.record_write(key, record)
        if record.value is None and not record.fences:
            self._connection.execute(schema.DROP_ENTRY, (key,))
        else:
            self._connection.execute(schema.PUT_ENTRY, entry_row(key, record))

    def delete_rows(self, rows: Sequence[SqlRow], now_ms: int, *, only_expired: bool) -> None:
        """Delete the values of consecutive rows that rows() has returned. Fencing tokens are kept.

        With `only_expired`, the rows must be those of one range that have expired at `now_ms`.
        """
        if not rows:
            return
        self.is_dirty = True

        def deletion(row: SqlRow) -> FileChange:
            if 0 < row[EXPIRES_AT] <= now_ms:
                return FileChange(row[0], "expire", row[VERSION])
            return FileChange(row[0], "delete", self.next_version(now_ms))

        if self.changes.is_enabled:
            self.changes.add([deletion(row) for row in rows if row[FENCES] is None])
        for row in rows:
            if row[FENCES] is not None:
                self.put(row[0], tombstone_of(row, deletion(row).version))
        bounds = sorted([rows[0][0], rows[-1][0]])
        if only_expired:
            self._connection.execute(schema.DROP_EXPIRED_UNFENCED, (*bounds, now_ms))
        else:
            self.next_version(now_ms)
            self._connection.execute(schema.DROP_UNFENCED, bounds)

    def put_register(self, key: bytes, register: RegisterRow) -> None:
        """Create or replace the internal record with this key, such as the state of a lock."""
        self.is_dirty = True
        self._connection.execute(schema.PUT_REGISTER, register_row(key, register))

    def drop_register(self, key: bytes) -> None:
        """Delete the internal record with this key, such as the state of a lock, if it exists."""
        self.is_dirty = True
        self._connection.execute(schema.DROP_REGISTER, (key,))

    def index_held_locks(self) -> None:
        """Add the index for held_locks(), which an existing file may lack."""
        self._connection.execute(schema.INDEX_HELD_LOCKS)

    @property
    def changed_rows(self) -> int:
        """A running count of the rows that were written or deleted. Only differences have a meaning."""
        return self._connection.total_changes

    def without_secure_delete[T](self, work: Callable[[WriteTransaction], T]) -> T:
        """Run `work` without overwriting the data that it deletes.

        Overwriting needs as much journal space as the deleted data takes up.
        """
        (setting,) = self._connection.execute("PRAGMA secure_delete").fetchone()
        self._connection.execute("PRAGMA secure_delete = OFF")
        try:
            return work(self)
        finally:
            self._connection.execute(f"PRAGMA secure_delete = {('OFF', 'ON', 'FAST')[setting]}")

    def in_savepoint[T](
        self, work: Callable[[WriteTransaction], T], errors: tuple[type[Exception], ...]
    ) -> tuple[T | None, Exception | None, bool]:
        """Run `work` in a SQLite savepoint. Return its result, its error, and whether it changed anything.

        One of `errors` undoes only this work's changes. Any other exception is raised. That includes SQLite's own
        errors, after which SQLite may have rolled back the whole transaction.
        """
        was_dirty = self.is_dirty
        self.is_dirty = False
        result = failure = None
        self._connection.execute("SAVEPOINT one_write")
        try:
            result = work(self)
        except errors as error:
            self._connection.execute("ROLLBACK TO one_write")
            vars(self).pop("changes", None)  # the work may have created the table of changes
            failure = error
            self.is_dirty = False
        self._connection.execute("RELEASE one_write")
        has_changes = self.is_dirty
        self.is_dirty = self.is_dirty or was_dirty
        return result, failure, has_changes

    def finish(self) -> None:
        """Store the highest version that this transaction assigned. Call this just before the commit."""
        if self._last_version is not None:
            self._connection.execute(schema.UPDATE_FILE, (self._last_version, file_checksum(self._last_version)))
