"""The steps that check or create a node's database when the storage engine opens it."""

import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path

from kvstore.storage.engine import DataDirectoryCorrupt, DataDirectoryUnusable
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.indexes import create_indexes
from kvstore.storage.sqlite.integrity import directory_checksum
from kvstore.storage.sqlite.pragmas import apply_settings, read_pragma

CORRUPTION_ADVICE = (
    "If this data directory is a copy, copy it again while its node is stopped. Otherwise move it to another disk and "
    "start with an empty one. The node then recovers its data from the other nodes. Without any, restore a backup."
)


def check_schema(connection: sqlite3.Connection, database: Path) -> int:
    """Return the schema version, or 0 for a new database, without writing. Raises DataDirectoryUnusable."""
    _check_format(connection, database)
    version = read_pragma(connection, "user_version")
    if version:
        _verify_columns(connection, database)
    return version


def prepare_database(connection: sqlite3.Connection, database: Path, cache_bytes: int) -> None:
    """Check the schema, apply the writer's settings, and create the tables if there are none."""
    is_new = check_schema(connection, database) == 0
    if is_new:
        apply_settings(connection, schema.NEW_FILE_SETTINGS)
    apply_settings(connection, (*schema.WRITER_SETTINGS, schema.cache_setting(cache_bytes)))
    read_pragma(connection, "user_version")  # A copy that was not in WAL mode gets its log files at the next read.
    if is_new:
        _create_tables(connection)


@contextmanager
def commit_unless_refused(connection: sqlite3.Connection) -> Iterator[None]:
    """Run repairs and checks in one transaction, of which nothing reaches the log if one of them raises."""
    connection.execute("PRAGMA cache_spill = OFF")
    connection.execute("BEGIN")
    with connection:
        yield
    connection.execute("PRAGMA cache_spill = ON")


def _verify_columns(connection: sqlite3.Connection, database: Path) -> None:
    """Detect damage to the stored table definitions, which have no checksum. A later release may add columns."""
    if missing := _required_columns() - _columns_of(connection):
        raise DataDirectoryCorrupt(
            f"Corrupt database: the schema of {database} lacks the column {min(missing)}. {CORRUPTION_ADVICE}"
        )


@cache
def _required_columns() -> set[str]:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(";".join(schema.TABLES))
        return _columns_of(connection)


def _columns_of(connection: sqlite3.Connection) -> set[str]:
    tables = [statement.split()[2] for statement in schema.TABLES]
    return {f"{table}.{column[1]}" for table in tables for column in connection.execute(f"PRAGMA table_info({table})")}


def verify_after_log_truncation(connection: sqlite3.Connection, truncation_reason: str) -> None:
    """Raise DataDirectoryCorrupt if the database is inconsistent with its truncated log, even after a REINDEX.

    A checkpoint may already have copied pages into the database from the lost part of the write-ahead log. The pages
    that remain in the log are then older than their neighbours in the database.
    """
    try:
        if (result := _check_integrity(connection)) != "ok":
            connection.execute("REINDEX")
            result = _check_integrity(connection)
        if result == "ok":
            return
    except sqlite3.DatabaseError as error:
        result = str(error)
    raise DataDirectoryCorrupt(
        f"Corrupt database: {truncation_reason}. The rest of the log is inconsistent with the database ({result}). "
        f"{CORRUPTION_ADVICE}"
    )


def _check_integrity(connection: sqlite3.Connection) -> str:
    return " ".join(connection.execute("PRAGMA integrity_check(1)").fetchone()[0].split())


def checksum_error(database: Path, part: str) -> DataDirectoryCorrupt:
    """Return the error for a checksum mismatch in a part of the database that the whole node depends on."""
    return DataDirectoryCorrupt(
        f"Corrupt database: {database} cannot be used because {part} does not match its checksum. Nothing was changed. "
        f"{CORRUPTION_ADVICE}"
    )


def _check_format(connection: sqlite3.Connection, database: Path) -> None:
    """Reject another program's database or an unsupported schema version, before anything in the file is changed."""
    version = read_pragma(connection, "user_version")
    tables = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
    is_new = version == 0 and tables == 0
    if not is_new and read_pragma(connection, "application_id") != schema.APPLICATION_ID:
        raise DataDirectoryUnusable(
            f"Invalid data directory: {database} is another program's database. Nothing was changed. "
            "Choose another data directory."
        )
    if not is_new and version < schema.SCHEMA_VERSION:
        raise DataDirectoryUnusable(
            f"Unsupported schema: {database} has schema version {version}, which no release has written. Nothing was "
            "changed. Export the data with the build that wrote it, and import it into a new cluster."
        )
    if version > schema.MEMBERS_CHANGED_VERSION:
        raise DataDirectoryUnusable(
            f"Unsupported schema: {database} has schema version {version}, but this release supports versions up to "
            f"{schema.MEMBERS_CHANGED_VERSION}. Nothing was changed. Start the node with the newer release that wrote "
            "the database."
        )


def _create_tables(connection: sqlite3.Connection) -> None:
    """Create all tables in one transaction, so that a crash leaves either a complete database or an empty file."""
    incarnation = secrets.token_hex(16)
    connection.execute("BEGIN IMMEDIATE")
    for statement in schema.TABLES:
        connection.execute(statement)
    schema.add_columns(connection, schema.ADDED_COLUMNS)
    create_indexes(connection)
    connection.execute(schema.INSERT_DIRECTORY, (incarnation, 0, directory_checksum(incarnation, 0)))
    connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION}")
    connection.execute("COMMIT")
