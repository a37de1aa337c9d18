"""Helpers that open a SQLite connection, and set, verify and read its PRAGMAs.

schema.py lists the settings and their reasons.
"""

import sqlite3
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from kvstore.storage.engine import DataDirectoryUnusable
from kvstore.storage.sqlite.rows import SqlRow, decode_text
from kvstore.storage.sqlite.schema import PragmaSetting

SQLITE_MIN = (3, 34)
"""The oldest supported SQLite, which is that of RHEL 9."""


def require_supported_sqlite() -> None:
    """Raise DataDirectoryUnusable if Python's SQLite is older than SQLITE_MIN."""
    if sqlite3.sqlite_version_info < SQLITE_MIN:
        raise DataDirectoryUnusable(
            f"Unsupported SQLite: this Python uses SQLite {sqlite3.sqlite_version}, but kvstore needs "
            f"{SQLITE_MIN[0]}.{SQLITE_MIN[1]} or newer. Upgrade the system's SQLite, or use another build of Python."
        )


def connect(database: str | Path, settings: Iterable[PragmaSetting] = (), **options: Any) -> sqlite3.Connection:
    """Open a connection in autocommit mode, and apply the settings. `options` are passed to sqlite3.connect().

    Raises DataDirectoryUnusable or sqlite3.Error.
    """
    require_supported_sqlite()
    connection: sqlite3.Connection = sqlite3.connect(database, isolation_level=None, **options)
    try:
        connection.text_factory = decode_text
        apply_settings(connection, settings)
    except BaseException:
        connection.close()
        raise
    return connection


def apply_settings(connection: sqlite3.Connection, settings: Iterable[PragmaSetting]) -> None:
    """Set each PRAGMA and read it back. Raises DataDirectoryUnusable if SQLite ignored a setting."""
    for setting in settings:
        connection.execute(f"PRAGMA {setting.name} = {setting.value}").fetchall()
        verify_setting(setting, connection.execute(f"PRAGMA {setting.name}").fetchall())


def verify_setting(setting: PragmaSetting, rows: Sequence[SqlRow]) -> None:
    """Raise DataDirectoryUnusable unless `rows`, the result of reading the PRAGMA back, show the required value."""
    actual = rows[0][0] if rows else 0  # A SQLite build without the feature returns no row; the feature is then off.
    if actual != setting.value:
        raise DataDirectoryUnusable(
            f"Unsupported SQLite setting: SQLite {sqlite3.sqlite_version} ignored PRAGMA {setting.name} = "
            f"{setting.value} (the value is {actual}). kvstore needs this setting because {setting.reason}. "
            "Use a local file system and a standard build of SQLite."
        )


def read_pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])
