"""Lists the changes under a prefix, newest first."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from kvstore.cli.common.keys.results import time_text
from kvstore.cli.common.terminal.output import RowStream, note, wants_json
from kvstore.values import HistoryChange

TABLE_ROWS = 1_000
"""A longer list is printed as several tables, because all rows of a table are formatted before the first is printed."""


async def read_newest(changes: AsyncIterator[HistoryChange], limit: int | None) -> list[HistoryChange]:
    """Return up to `limit` changes, newest first. Changes with the same time keep their order."""
    newest: list[HistoryChange] = []
    async for change in changes:
        newest.append(change)
        if limit is not None and len(newest) > 2 * limit:
            newest = _newest_first(newest)[:limit]
    return _newest_first(newest)[:limit]


def _newest_first(changes: list[HistoryChange]) -> list[HistoryChange]:
    return sorted(changes, key=lambda change: change.time, reverse=True)


def show_changes(changes: list[HistoryChange], output: str | None) -> None:
    is_json = wants_json(output)
    if not changes and not is_json:
        note("kvstore: no recorded changes were found")
    row_of = _json_fields if is_json else _table_row
    with RowStream("changes", ("key", "time", "change", "token", "version"), output) as stream:
        for start in range(0, len(changes), TABLE_ROWS):
            stream.add([*map(row_of, changes[start : start + TABLE_ROWS])])


def _json_fields(change: HistoryChange) -> dict[str, Any]:
    """Return the same fields as in a node's HTTP response."""
    fields = {"key": change.key, "version": change.version, "time": time_text(change.time), "token": change.token}
    return {**fields, "deleted": change.deleted, "size": change.size}


def _table_row(change: HistoryChange) -> dict[str, Any]:
    return _json_fields(change) | {"change": "deleted" if change.deleted else "written"}
