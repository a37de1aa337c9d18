"""Brings a node's database to the current layout when it is opened, so that all other code knows only that layout.

In a database that 0.1.0 created, the records table can lack the columns `history` and `shard`, and both indexes of
indexes.py can be on the key hash alone. The schema version does not show that. Existing rows go to shard 0.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kvstore.storage.engine import DataDirectoryUnusable
from kvstore.storage.sqlite import indexes, schema
from kvstore.storage.sqlite.data_directory import DataDirectory
from kvstore.storage.sqlite.errors import is_disk_full
from kvstore.storage.sqlite.pragmas import read_pragma

FREE_BYTES_PER_ROW = 128
"""The free disk space that the index rebuild requires for each row.

A row's two index entries take up to 40 bytes. They are stored in the sorter's temporary file, in the write-ahead log
and in the database.
"""
FREE_BYTES_MIN = 256 * 1024
"""The free disk space that the rebuild requires in addition, for the pages that it changes in any database."""


def missing_columns(connection: sqlite3.Connection) -> list[str]:
    """Return the definitions of the columns that the records table lacks."""
    names = {column[1] for column in connection.execute("PRAGMA table_info(records)")}
    return [column for column in schema.ADDED_COLUMNS if column.split()[0] not in names]


def has_current_indexes(connection: sqlite3.Connection) -> bool:
    defined = {sql for (sql,) in connection.execute("SELECT sql FROM sqlite_master")}
    return defined.issuperset(indexes.INDEXES.values())


def migrate(connection: sqlite3.Connection, directory: DataDirectory) -> bool:
    """Add the missing columns and rebuild outdated indexes. Return False if the layout was already current.

    All of that is one transaction, so the next start repeats it after a crash. Raises DataDirectoryUnusable if the disk
    lacks the space, and sqlite3.Error for any other failure.
    """
    columns, needs_rebuild = missing_columns(connection), not has_current_indexes(connection)
    if not (columns or needs_rebuild):
        return False
    rows = connection.execute("SELECT count(*) FROM records").fetchone()[0] if needs_rebuild else 0
    needed = FREE_BYTES_MIN + rows * FREE_BYTES_PER_ROW
    free, _ = directory.free_bytes()
    if needs_rebuild and free < needed:
        raise _disk_full_error(directory, needed, f"only {free:,} are free")
    try:
        with _sort_on_disk(connection, directory), connection:
            connection.execute("BEGIN IMMEDIATE")
            schema.add_columns(connection, columns)
            if needs_rebuild:
                indexes.create_indexes(connection)
    except sqlite3.OperationalError as error:
        if is_disk_full(error, directory.path):
            raise _disk_full_error(directory, needed, "the space or a disk quota ran out") from error
        raise
    return True


@contextmanager
def _sort_on_disk(connection: sqlite3.Connection, directory: DataDirectory) -> Iterator[None]:
    """Make SQLite sort in a file in the data directory. Memory may not hold a whole index, and /tmp can be tiny."""
    temp_store = read_pragma(connection, "temp_store")
    connection.execute("PRAGMA temp_store = FILE")
    with suppress(UnicodeEncodeError):  # SQLite then uses its default directory.
        quoted = str(directory.path.absolute()).replace("'", "''")
        connection.execute(f"PRAGMA temp_store_directory = '{quoted}'")
    try:
        yield
    finally:
        if not connection.in_transaction:
            connection.execute("PRAGMA temp_store_directory = ''")
            connection.execute(f"PRAGMA temp_store = {temp_store}")


def _disk_full_error(directory: DataDirectory, needed: int, reason: str) -> DataDirectoryUnusable:
    return DataDirectoryUnusable(
        f"Disk full: the indexes of {directory.database} must be rebuilt once, which needs {needed:,} bytes of free "
        f"disk space, but {reason}. No data was changed. Free that space or move the data directory to a larger disk, "
        "and start the node again."
    )
