"""The `list` command, which lists the keys with a prefix."""

from __future__ import annotations

import sys

import click

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_options import ignore_file_variable
from kvstore.cli.common.key_output import entry_fields, show_receipt
from kvstore.cli.common.key_requests import run_request
from kvstore.cli.common.options import KEY, DashArgumentCommand, file_flag, option, reading_options
from kvstore.cli.common.output import RowStream


@click.command("list", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@option("--limit", type=click.IntRange(min=1), help="Maximum number of keys to list. [default: no limit]")
@option("--values", is_flag=True, help="Include the values.")
@file_flag
@reading_options
@click.pass_obj
def list_command(options: CliOptions, *, prefix: str, limit: int | None, values: bool) -> None:
    """List the keys that start with PREFIX, in byte order.

    The keys are read page by page, so the listing is not a consistent snapshot.
    """
    ignore_file_variable(options)
    columns = ["key", "version", "size", "content_type", "expires_in", *(["value"] if values else [])]

    async def print_pages(store: Store, call_options: CallOptions) -> None:
        remaining = limit or sys.maxsize
        after = None
        with RowStream("keys", columns, options.output) as rows:
            while remaining > 0:
                page = await store.page(prefix, after, min(remaining, LIST_LIMIT_MAX), call_options, with_values=values)
                rows.add([entry_fields(entry) for entry in page.entries])
                show_receipt(options, page.receipt)
                if page.next is None:
                    return
                remaining -= len(page.entries)
                after = page.next

    run_request(options, print_pages)
