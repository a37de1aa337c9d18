"""Notices a key that has two different values in one file, in memory that does not grow with the file."""

from __future__ import annotations

import sqlite3

from kvstore.tools.transfer.formats.records import InvalidInput, Record

CACHE_KIB = 16 << 10
"""The memory for the hashes, which is enough for about 700,000 keys. Further ones go to a temporary file."""


class RepeatedKeys:
    """The hashes of the keys that an import has read, and of their latest contents. One thread may use it at a time."""

    def __init__(self) -> None:
        # An empty name gives a private database that SQLite deletes when the connection or the process ends.
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        self._db.execute("CREATE TABLE seen (key INTEGER PRIMARY KEY, contents INTEGER)")

    def add(self, record: Record) -> bool:
        """Return whether the record replaces another value, content type or expiry of its key. Raises InvalidInput."""
        key, contents = hash(record.key), hash((record.value, record.content_type, record.expiry))
        try:
            if self._db.execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", (key, contents)).rowcount:
                return False
            update = "UPDATE seen SET contents = ? WHERE key = ? AND contents != ?"
            return self._db.execute(update, (contents, key, contents)).rowcount > 0
        except sqlite3.Error as error:
            cause = f"the check for repeated keys cannot write a temporary file ({error}); set TMPDIR to another place"
            raise InvalidInput(record.position, cause) from None

    def __del__(self) -> None:
        self._db.close()  # After an interruption, the reading thread may outlive the import.
