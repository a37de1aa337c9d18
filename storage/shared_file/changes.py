"""The last changes of a file, for those who watch it. The first of them makes the table: until then none are noted."""

from __future__ import annotations

import sqlite3
from typing import Literal
from zlib import crc32

from msgspec import Struct, msgpack

from kvstore.storage.record import Record

CHANGES_KEPT = 10_000
VALUE_BYTES_MAX = 4 * 1024
"""A larger value is not written twice."""


class FileChange(Struct, frozen=True, array_like=True):
    """One write, or expiry."""

    key: bytes
    kind: Literal["put", "delete", "expire"]
    version: int
    value: bytes | None = None


ChangeCursor = tuple[int, int]
"""The number and the checksum of a change: another file has no such, nor this one once it is put back from a copy."""


class FileChangeLog:
    """Within one transaction."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._execute = connection.execute
        self.is_enabled = self._execute("SELECT 1 FROM sqlite_master WHERE name = 'changes'").fetchone() is not None

    def enable(self, version: int) -> None:
        """From now on they are noted. The first is of no key."""
        self._execute(
            "CREATE TABLE changes (number INTEGER PRIMARY KEY, checksum INTEGER NOT NULL, change BLOB NOT NULL)"
        )
        self.is_enabled = True
        self._add(FileChange(b"\0", "delete", version))

    def record_write(self, key: bytes, record: Record) -> None:
        """The key is about to hold this record. To remember a fence is no change."""
        if not self.is_enabled:
            return
        row = self._execute("SELECT version, value IS NOT NULL FROM entries WHERE key = ?", (key,)).fetchone()
        version, had_value = row or (1, False)
        if record.value is None and had_value and record.version == version:
            self._add(FileChange(key, "expire", version))
        elif record.version != version:
            value = record.value if len(record.value or b"") <= VALUE_BYTES_MAX else None
            self._add(FileChange(key, "delete" if record.value is None else "put", record.version, value))

    def _add(self, change: FileChange) -> None:
        encoded = msgpack.encode(change)
        self._execute("INSERT INTO changes (checksum, change) VALUES (?, ?)", (crc32(encoded), encoded))
        self._execute("DELETE FROM changes WHERE number <= last_insert_rowid() - ?", (CHANGES_KEPT,))

    def last(self) -> ChangeCursor:
        """That of the newest."""
        cursor: ChangeCursor = self._execute("SELECT max(number), checksum FROM changes").fetchone()
        return cursor

    def read_after(self, cursor: ChangeCursor, limit: int) -> list[tuple[ChangeCursor, FileChange]] | None:
        """Those that follow; None where that one is not there, or one is damaged."""
        rows = self._execute("SELECT * FROM changes WHERE number >= ? ORDER BY number LIMIT ?", (cursor[0], limit + 1))
        first, *others = rows.fetchall() or [()]
        if first[:2] != cursor or any(type(row[2]) is not bytes or crc32(row[2]) != row[1] for row in others):
            return None
        return [(row[:2], msgpack.decode(row[2], type=FileChange)) for row in others]
