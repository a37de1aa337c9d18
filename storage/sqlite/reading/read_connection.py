"""A read-only aiosqlite connection to a node's database."""

import sqlite3
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

import aiosqlite

from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.pragmas import verify_setting
from kvstore.storage.sqlite.rows import SqlRow, decode_text
from kvstore.storage.sqlite.thread import DatabaseThread


def read_only_uri(database: Path) -> str:
    return f"{database.absolute().as_uri()}?mode=ro&cache=private"


class ReadConnection:
    """Runs read-only queries on the thread of one aiosqlite connection.

    Each query is executed and fetched in a single call to that thread, so no cursor stays open across an await. An open
    cursor would pin a snapshot: later queries would miss new commits, and the write-ahead log could not be emptied.
    """

    def __init__(self, database: Path, cache_bytes: int) -> None:
        self._uri = read_only_uri(database)
        self._cache_bytes = cache_bytes
        self._connection: aiosqlite.Connection | None = None

    async def open(self, daemon_thread: DatabaseThread) -> None:
        """Connect and apply the read settings. Raises DataDirectoryUnusable or sqlite3.Error.

        A process that exits without closing the connection must not wait for aiosqlite's thread. aiosqlite has no
        option for that, but a new thread inherits the daemon flag of its creator, so `daemon_thread` creates the
        connection object.
        """
        connecting = await daemon_thread.submit(partial(aiosqlite.connect, self._uri, uri=True, isolation_level=None))
        self._connection = await connecting
        self._connection.text_factory = decode_text
        for setting in (*schema.READER_SETTINGS, schema.cache_setting(self._cache_bytes)):
            await self.fetch(f"PRAGMA {setting.name} = {setting.value}")
            verify_setting(setting, await self.fetch(f"PRAGMA {setting.name}"))

    async def fetch(self, sql: str, parameters: Sequence[Any] = ()) -> list[SqlRow]:
        """Return all rows of a query. The query finishes even if the caller is cancelled. Raises sqlite3.Error."""
        if self._connection is None:
            raise sqlite3.ProgrammingError("the database connection is closed")
        fetched = cast("list[SqlRow]", await self._connection.execute_fetchall(sql, parameters))
        # aiosqlite's thread keeps its last result until the next query, and the rows may hold megabytes of values.
        rows = fetched.copy()
        fetched.clear()
        return rows

    async def close(self) -> None:
        """Wait for the queued queries, then close the connection and stop its thread. Safe to call twice."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()
