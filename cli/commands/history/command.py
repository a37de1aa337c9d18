"""The command line of `kvstore history`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import click

from kvstore.api.paths import value_fields
from kvstore.cli.commands.history.diff import diff_lines
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.client import with_client
from kvstore.cli.common.keys.results import time_text
from kvstore.cli.common.options import KEY, DashArgumentCommand, option, store_options, timeout_option
from kvstore.cli.common.terminal.confirmation import confirm, yes_option
from kvstore.cli.common.terminal.output import RowStream, escape_unprintable, note, show_fields, wants_json
from kvstore.values import HistoryEntry


@click.command("history", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@option("--limit", type=click.IntRange(1), help="Show only this many of the newest entries.")
@click.option("--erase", is_flag=True, help="Erase the key's whole history, and keep its current value.")
@yes_option
@timeout_option
@store_options
@click.pass_obj
def history_command(options: CliOptions, *, key: str, limit: int | None, erase: bool, yes: bool) -> None:
    """Show who changed KEY, when and how.

    Lists the changes newest first, each with a diff. The JSON output has the complete values instead. Changes are
    recorded only after `kvstore policy set` has turned history on.
    """
    if erase:
        if limit is not None:
            raise click.UsageError("--erase erases all entries, so it cannot take --limit. Nothing was erased.")
        change = f"erasing the history of {key!r}"
        if not yes:
            confirm(f"Erase the history of {key!r}? This cannot be undone.")
        erased = with_client(options, lambda client: client.erase_history(key, timeout=options.timeout), change)
        show_fields({"key": key, "erased": erased}, options.output)
    else:
        show = _show_json if wants_json(options.output) else _show_diffs
        with_client(options, lambda client: show(client.history(key, timeout=options.timeout), limit))


async def _show_json(entries: AsyncIterator[HistoryEntry], limit: int | None) -> None:
    with RowStream("entries", (), "json") as rows:
        count = 0
        while count != limit and (entry := await anext(entries, None)):
            rows.add([_entry_fields(entry)])
            count += 1


async def _show_diffs(entries: AsyncIterator[HistoryEntry], limit: int | None) -> None:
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
