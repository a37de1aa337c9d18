"""Supports the databases of older releases, which created both indexes of indexes.py on the key hash alone.

migrate_indexes() replaces these legacy indexes when a node starts. Until it has succeeded, every query must pass
through for_legacy_indexes(). Existing rows stay in shard 0.

The schema version, the names of the indexes and the condition of the partial index do not change, so an older release
can still use the database. It inserts its rows into shard 0, and scans the new purge index instead of searching it.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path

from kvstore.storage.sqlite import indexes
from kvstore.storage.sqlite.errors import roll_back
from kvstore.storage.sqlite.indexes import HAS_SAME_PURGE_TIME, HAS_SAME_SHARD, IN_ANY_SHARD, IS_DUE_FOR_PURGE

LEGACY_INDEXES = {
    "records_by_place": "CREATE INDEX records_by_place ON records (place)",
    "records_to_purge": f"CREATE INDEX records_to_purge ON records (place) WHERE {indexes.MAY_BE_PURGED}",
}
FREE_BYTES_PER_ROW = 128
"""The free disk space that the migration requires for each row.

A row's two index entries take up to 40 bytes. They are stored in the sorter's temporary file, in the write-ahead log
and in the database.
"""
FREE_BYTES_MIN = 256 * 1024
"""The free disk space that the migration requires in addition, for the pages that it changes in any database."""


def has_legacy_indexes(connection: sqlite3.Connection) -> bool:
    """Return True unless the database has both indexes of indexes.INDEXES."""
    defined = {sql for (sql,) in connection.execute("SELECT sql FROM sqlite_master")}
    return not defined.issuperset(indexes.INDEXES.values())


def for_legacy_indexes(sql: str) -> str:
    """Rewrite a query for a database that still has the legacy indexes. The query returns the same rows."""
    for condition in (IN_ANY_SHARD, IS_DUE_FOR_PURGE, HAS_SAME_SHARD, HAS_SAME_PURGE_TIME):
        sql = sql.replace(condition, "")
    return sql


def migrate_indexes(connection: sqlite3.Connection, directory: Path, free_bytes: int) -> str | None:
    """Replace the legacy indexes in one transaction. Return None on success, or the reason why nothing was changed.

    The node also works with the legacy indexes, so a full disk or a corrupt page only postpones the migration to the
    next start. SQLite sorts in a temporary file in `directory`, because /tmp can be tiny in a container.

    Raises sqlite3.Error if the outcome of the commit is unknown.
    """
    (temp_store,) = connection.execute("PRAGMA temp_store").fetchone()
    connection.execute("PRAGMA temp_store = FILE")  # In MEMORY mode, SQLite would sort a whole index in memory.
    with suppress(UnicodeEncodeError):  # SQLite then uses its default directory.
        quoted = str(directory.absolute()).replace("'", "''")
        connection.execute(f"PRAGMA temp_store_directory = '{quoted}'")
    try:
        return _replace_indexes(connection, directory, free_bytes)
    finally:
        if not connection.in_transaction:
            connection.execute("PRAGMA temp_store_directory = ''")
            connection.execute(f"PRAGMA temp_store = {temp_store}")


def _replace_indexes(connection: sqlite3.Connection, directory: Path, free_bytes: int) -> str | None:
    try:
        (rows,) = connection.execute("SELECT count(*) FROM records").fetchone()
        needed = FREE_BYTES_MIN + rows * FREE_BYTES_PER_ROW
        if free_bytes < needed:
            return f"it needs {needed} bytes of free disk space, but only {free_bytes} are free"
        connection.execute("BEGIN IMMEDIATE")
        indexes.create_indexes(connection)
    except sqlite3.DatabaseError as error:
        connection.rollback()
        return str(error)
    try:
        connection.execute("COMMIT")
    except sqlite3.OperationalError as error:
        if roll_back(connection, error, directory) is None:
            raise
        return str(error)
    return None
