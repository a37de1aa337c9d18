"""A temporary map from one 64-bit hash to another, whose memory does not grow with the number of entries."""

import sqlite3

CACHE_KIB = 16 << 10
"""The memory for the entries, which is enough for about 700,000 of them. Further ones go to a temporary file."""


class TemporaryHashes:
    """One thread at a time may use the map. It is deleted when the last thread drops this object."""

    def __init__(self) -> None:
        # An empty name gives a private database that SQLite deletes when the connection or the process ends.
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        self._db.execute("CREATE TABLE hashes (key INTEGER PRIMARY KEY, value INTEGER)")

    def put(self, key: int, value: int) -> bool:
        """Set an entry, and return whether it had another value. Raise OSError if the file cannot be written."""
        try:
            if self._db.execute("INSERT OR IGNORE INTO hashes VALUES (?, ?)", (key, value)).rowcount:
                return False
            update = "UPDATE hashes SET value = ? WHERE key = ? AND value != ?"
            return self._db.execute(update, (value, key, value)).rowcount > 0
        except sqlite3.Error as error:
            raise OSError(str(error)) from error

    def __del__(self) -> None:
        self._db.close()
