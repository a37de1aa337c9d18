"""The `list` command, which lists the keys with a prefix."""

import sys
from functools import partial
from typing import Any

import click
from msgspec.structs import replace

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends import snapshots
from kvstore.backends.arguments import to_list_options
from kvstore.backends.stalls import StallLimit
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.keys.requests import run_request
from kvstore.cli.common.keys.results import entry_fields, show_receipt
from kvstore.cli.common.options import KEY, DashArgumentCommand, file_option, option, reading_options
from kvstore.cli.common.terminal.output import Row, RowStream
from kvstore.values import Entry


@click.command("list", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@option("--limit", type=click.IntRange(min=1), help="Maximum number of keys and common prefixes. [default: no limit]")
@option("--after", type=KEY, help="Resume after this key or common prefix, in the direction of the listing.")
@option("--start", type=KEY, help="List only this key and higher keys. It is the lower bound with --reverse too.")
@option("--end", type=KEY, help="List only the keys below this key. It is the upper bound with --reverse too.")
@option("--reverse", is_flag=True, help="List the keys in descending order.")
@option("--delimiter", type=KEY, metavar="TEXT", help="List one level: group the keys that contain TEXT after PREFIX.")
@option("--values", is_flag=True, help="Include the values.")
@option("--snapshot", is_flag=True, help="List the keys as they were at one moment.")
@file_option
@reading_options
@click.pass_obj
def list_command(
    options: CliOptions, /, prefix: str, limit: int | None, after: str | None, values: bool, snapshot: bool, **view: Any
) -> None:
    """List the keys that start with PREFIX, in byte order.

    Without --snapshot, the keys are read page by page, so the listing may show only a part of a transaction.
    """
    refuse_inherited_fence("A listing")
    columns = ["key", *(["is_prefix"] if view["delimiter"] else []), "version", "size", "content_type", "expires_in"]
    columns += ["value"] if values else []

    async def print_pages(store: Store, call_options: CallOptions) -> None:
        call_options = replace(call_options, listing=to_list_options(**view), with_values=values)
        remaining = limit or sys.maxsize
        position = after
        is_empty = True
        stall = StallLimit(call_options.timeout_s or store.timeout_s)
        with RowStream("keys", columns, options.output) as rows:
            while remaining > 0:
                page = await stall.read(
                    partial(store.page, prefix, position, min(remaining, LIST_LIMIT_MAX), call_options)
                )
                if page.entries or (page.next is None and is_empty):  # An empty page would repeat the table's header.
                    rows.add([_row(entry) for entry in page.entries])
                    is_empty = False
                show_receipt(options, page.receipt)
                if page.next is None:
                    return
                remaining -= len(page.entries)
                position = page.next

    async def print_snapshot(store: Store, call_options: CallOptions) -> None:
        snapshots.require_strong(options.consistency)
        call_options = replace(call_options, listing=to_list_options(**view), with_values=values)
        listed = snapshots.MemorySink()
        await snapshots.scan(store, prefix, after, limit, call_options, listed)
        with RowStream("keys", columns, options.output) as rows:
            for first in range(0, len(listed.entries) or 1, LIST_LIMIT_MAX):
                rows.add([_row(entry) for entry in listed.entries[first : first + LIST_LIMIT_MAX]])
        show_receipt(options, listed.receipt)

    run_request(options, print_snapshot if snapshot else print_pages)


def _row(entry: Entry) -> Row:
    return {"key": entry.key, "is_prefix": True} if entry.is_prefix else entry_fields(entry)
