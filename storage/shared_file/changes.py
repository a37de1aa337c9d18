"""The change log in the file backend's SQLite file, which watches read.

The first watch creates the log's table. Until then, writes are not logged.
"""

import sqlite3
from collections.abc import Callable, Iterable
from typing import Literal
from zlib import crc32

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.storage.record import Record

CHANGES_KEPT = 10_000
"""The number of recent key changes that the file backend keeps for watches."""
VALUE_BYTES_MAX = 4 * 1024
"""A value larger than this is left out of the change log, so that it is not written to the file twice."""


class FileChange(Struct, frozen=True, array_like=True):
    """One entry in the file backend's log of key changes: a put, a delete or an expiry."""

    key: bytes
    kind: Literal["put", "delete", "expire"]
    version: int
    value: bytes | None = None
    erased_checksum: int | None = None
    """If an erasure has removed the value, the checksum that the entry had before, which cursors may still contain."""


ChangeCursor = tuple[int, int]
"""A watch's position in the file backend's log of key changes: the number and the checksum of one log entry.

The checksum makes the position invalid in another file, or in this file after it is restored from an older copy.
"""


def _is_intact(checksum: int, encoded: object) -> bool:
    return type(encoded) is bytes and crc32(encoded) == checksum


def _is_at(cursor: ChangeCursor, number: int, checksum: int, encoded: bytes) -> bool:
    """Return True if a row of the log is the entry that the cursor names, even if its value was erased since."""
    if (number, checksum) == cursor:
        return True
    return (
        _is_intact(checksum, encoded) and (number, msgpack.decode(encoded, type=FileChange).erased_checksum) == cursor
    )


class FileChangeLog:
    """Reads and appends to the file backend's log of key changes within one transaction."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._execute = connection.execute
        self._execute_many = connection.executemany
        self.is_enabled = self._execute("SELECT 1 FROM sqlite_master WHERE name = 'changes'").fetchone() is not None

    def enable(self, version: int) -> None:
        """Create the log of key changes that watches read, with a placeholder as its first entry. All later writes are
        logged.
        """
        self._execute(
            "CREATE TABLE changes (number INTEGER PRIMARY KEY, checksum INTEGER NOT NULL, change BLOB NOT NULL)"
        )
        self.is_enabled = True
        self.add([FileChange(b"\0", "delete", version)])

    def record_write(self, key: bytes, record: Record) -> None:
        """Log that `record` is about to be stored under `key`. Updates of fencing tokens alone are not logged."""
        if not self.is_enabled:
            return
        row = self._execute("SELECT version, value IS NOT NULL FROM entries WHERE key = ?", (key,)).fetchone()
        version, had_value = row or (1, False)
        if record.value is None and had_value and record.version == version:
            self.add([FileChange(key, "expire", version)])
        elif record.version != version:
            value = record.value if len(record.value or b"") <= VALUE_BYTES_MAX else None
            self.add([FileChange(key, "delete" if record.value is None else "put", record.version, value)])

    def add(self, changes: Iterable[FileChange]) -> None:
        """Append changes to the log, which must be enabled, and drop its oldest entries."""
        rows = [(crc32(encoded), encoded) for encoded in map(msgpack.encode, changes)]
        if rows:
            self._execute_many("INSERT INTO changes (checksum, change) VALUES (?, ?)", rows)
            self._execute("DELETE FROM changes WHERE number <= last_insert_rowid() - ?", (CHANGES_KEPT,))

    def erase(self, prefix: bytes, is_erased: Callable[[bytes, bytes], bool]) -> None:
        """Remove the values for which `is_erased(key, value)` holds from the keys with a prefix."""
        if not self.is_enabled:
            return
        updates = []
        for number, checksum, encoded in self._execute("SELECT * FROM changes WHERE instr(change, ?)", (prefix,)):
            if not _is_intact(checksum, encoded):  # No watch delivers a corrupt entry.
                continue
            change = msgpack.decode(encoded, type=FileChange)
            if change.value is not None and change.key.startswith(prefix) and is_erased(change.key, change.value):
                erased = msgpack.encode(replace(change, value=None, erased_checksum=checksum))
                updates.append((crc32(erased), erased, number))
        self._execute_many("UPDATE changes SET checksum = ?, change = ? WHERE number = ?", updates)

    def last(self) -> ChangeCursor:
        """Return the position of the newest entry in the change log."""
        cursor: ChangeCursor = self._execute("SELECT max(number), checksum FROM changes").fetchone()
        return cursor

    def read_after(self, cursor: ChangeCursor, limit: int) -> list[tuple[ChangeCursor, FileChange]] | None:
        """Return up to `limit` logged key changes after `cursor`, or None if the log no longer has the cursor or is
        corrupt.
        """
        rows = self._execute("SELECT * FROM changes WHERE number >= ? ORDER BY number LIMIT ?", (cursor[0], limit + 1))
        first, *others = rows.fetchall() or [(None, None, None)]
        if not (_is_at(cursor, *first) and all(_is_intact(*row[1:]) for row in others)):
            return None
        return [(row[:2], msgpack.decode(row[2], type=FileChange)) for row in others]
