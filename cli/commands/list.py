"""`list`, `count` and `delete --prefix`: all keys that begin alike, page by page."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import click

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends import prefixes
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_requests import ask, described, heed_only_the_flag, show_number, show_receipt
from kvstore.cli.common.options import (
    KEY,
    DashArgumentCommand,
    file_flag,
    file_option,
    option,
    reading_options,
    request_options,
)
from kvstore.cli.common.output import RowStream, escape_unprintable, show_fields
from kvstore.cli.common.progress import ProgressDisplay

QUIET_S = 0.5
"""What is over by then shows no progress."""


@click.command("list", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@option("--limit", type=click.IntRange(min=1), help="Show so many keys at most; all if not said.")
@option("--values", is_flag=True, help="Show the values, too.")
@file_flag
@reading_options
@click.pass_obj
def list_command(choices: CliOptions, *, prefix: str, limit: int | None, values: bool) -> None:
    """Show the keys that start with PREFIX, in byte order. A listing is no snapshot: each page is read anew."""
    heed_only_the_flag(choices)
    columns = ["key", "version", "size", "content_type", "expires_in", *(["value"] if values else [])]

    async def work(store: Store, terms: CallOptions) -> None:
        left = limit or sys.maxsize
        after = None
        with RowStream("keys", columns, choices.output) as rows:
            while left > 0:
                page = await store.page(prefix, after, min(left, LIST_LIMIT_MAX), terms, with_values=values)
                rows.add([described(entry) for entry in page.entries])
                show_receipt(choices, page.receipt)
                if page.next is None:
                    return
                left = left - len(page.entries)
                after = page.next

    ask(choices, work)


@click.command("count", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@file_option
@request_options
@click.pass_obj
def count_command(choices: CliOptions, *, prefix: str) -> None:
    """Show how many keys start with PREFIX. No snapshot: they are counted page by page."""
    with _progress("counted") as told:
        count = ask(choices, lambda store, terms: prefixes.count(store, prefix, terms, told))
    show_number({"prefix": prefix}, "count", count, choices.output)


def delete_prefix(choices: CliOptions, prefix: str) -> None:
    """Deletes them, and shows how many they were."""
    what = f"the deletion of the keys below {escape_unprintable(prefix)!r}"
    with _progress("deleted") as told:
        deleted = ask(choices, lambda store, terms: prefixes.delete(store, prefix, terms, told), what)
    show_fields({"prefix": prefix, "deleted": deleted}, choices.output)


@contextmanager
def _progress(done: str) -> Iterator[prefixes.Progress]:
    with ProgressDisplay(quiet_s=QUIET_S) as progress:
        yield lambda count: progress.show(f"{count:,} keys {done}", count, None)
