"""Prints the history of one key, or the changes under a prefix, newest first."""

from collections.abc import AsyncIterator
from typing import Any

from msgspec.structs import asdict

from kvstore.api.paths import value_fields
from kvstore.cli.commands.history.diff import diff_lines
from kvstore.cli.common.keys.results import time_text
from kvstore.cli.common.terminal.output import RowStream, escape_unprintable, note, wants_json
from kvstore.client.methods.history_gaps import gap_text
from kvstore.values import HistoryChange, HistoryEntry, HistoryGap

TABLE_ROWS = 1_000
"""A longer list is printed as several tables, because all rows of a table are formatted before the first is printed."""
GAPS_SHOWN = 3
"""The number of warnings for each reason. More would push the changes off the screen."""


async def show_json(entries: AsyncIterator[HistoryEntry], limit: int | None) -> None:
    with RowStream("entries", (), "json") as rows:
        count = 0
        while count != limit and (entry := await anext(entries, None)):
            rows.add([_entry_fields(entry)])
            count += 1


async def show_diffs(entries: AsyncIterator[HistoryEntry], limit: int | None) -> None:
    count = 0
    if (entry := await anext(entries, None)) is None:
        note("kvstore: the key has no recorded changes")
    while entry is not None and count != limit:
        older = await anext(entries, None)
        details = [entry.version, time_text(entry.time), entry.token and f"by {entry.token}"]
        details.append("deleted" if entry.deleted else entry.content_type)
        if entry.expires_at is not None:
            details.append(f"expires {time_text(entry.expires_at)}")
        print(("\n" if count else "") + escape_unprintable("  ".join(filter(None, details))))
        for line in () if entry.value is None else diff_lines(older.value if older else None, entry.value):
            print(f"  {escape_unprintable(line)}")
        entry = older
        count += 1


def _entry_fields(entry: HistoryEntry) -> dict[str, Any]:
    """Return the same fields as in a node's HTTP response."""
    fields = {"version": entry.version, "time": time_text(entry.time), "token": entry.token, "deleted": entry.deleted}
    if entry.expires_at is not None:
        fields["expires_at"] = time_text(entry.expires_at)
    if entry.value is not None:
        fields |= {"content_type": entry.content_type, **value_fields(entry.value)}
    return fields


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


def show_changes(changes: list[HistoryChange], gaps: list[HistoryGap], output: str | None) -> None:
    is_json = wants_json(output)
    if not changes and not is_json:
        note("kvstore: no recorded changes were found")
    row_of = _json_fields if is_json else _table_row
    fields = {"gaps": [*map(_gap_fields, gaps)]} if gaps else {}
    with RowStream("changes", ("key", "time", "change", "token", "version"), output, fields) as stream:
        for start in range(0, len(changes), TABLE_ROWS):
            stream.add([*map(row_of, changes[start : start + TABLE_ROWS])])
    _warn_of(gaps)


def _warn_of(gaps: list[HistoryGap]) -> None:
    for reason in dict.fromkeys(gap.reason for gap in gaps):
        similar = [gap for gap in gaps if gap.reason == reason]
        for gap in similar[:GAPS_SHOWN]:
            note(f"kvstore: warning: incomplete history: {gap_text(gap)}")
        if len(similar) > GAPS_SHOWN:
            note(f"kvstore: warning: the JSON output lists {len(similar) - GAPS_SHOWN:,} more of these gaps.")


def _gap_fields(gap: HistoryGap) -> dict[str, Any]:
    return asdict(gap) | {"until": gap.until and time_text(gap.until)}


def _json_fields(change: HistoryChange) -> dict[str, Any]:
    """Return the same fields as in a node's HTTP response."""
    fields = {"key": change.key, "version": change.version, "time": time_text(change.time), "token": change.token}
    return {**fields, "deleted": change.deleted, "size": change.size}


def _table_row(change: HistoryChange) -> dict[str, Any]:
    return _json_fields(change) | {"change": "deleted" if change.deleted else "written"}
