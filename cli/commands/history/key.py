"""Prints the history of one key."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from kvstore.api.paths import value_fields
from kvstore.cli.commands.history.diff import diff_lines
from kvstore.cli.common.keys.results import time_text
from kvstore.cli.common.terminal.output import RowStream, escape_unprintable, note
from kvstore.values import HistoryEntry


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
    return (
        fields if entry.value is None else {**fields, "content_type": entry.content_type, **value_fields(entry.value)}
    )
