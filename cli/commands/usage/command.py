"""The `usage` command, which shows what takes the space in a store."""

from functools import partial

import click
from msgspec.structs import replace

from kvstore.backends.stalls import StallLimit
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.commands.usage.render import show_report
from kvstore.cli.commands.usage.report import UsageReport
from kvstore.cli.common.admin.membership_progress import format_size
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.keys.requests import run_request
from kvstore.cli.common.keys.results import PROGRESS_DELAY_S
from kvstore.cli.common.options import KEY, DashArgumentCommand, option, timed_store_options
from kvstore.cli.common.terminal.output import wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cluster.model.usage import DEPTH_MAX, UsageQuery

TABLE_FOLDERS = 50
"""About one screen."""
JSON_FOLDERS = 10_000
"""This many folders take a few megabytes of memory."""


@click.command("usage", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@option("-d", "--depth", type=click.IntRange(0, DEPTH_MAX), default=1, metavar="N", help="Show N levels of folders.")
@option("--delimiter", type=KEY, default="/", metavar="TEXT", help="The text that ends the name of a folder.")
@option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help=f"Show the N largest folders. The default is {TABLE_FOLDERS} in a table and {JSON_FOLDERS:,} in JSON.",
)
@timed_store_options
@click.pass_obj
def usage_command(options: CliOptions, *, prefix: str, depth: int, delimiter: str, limit: int | None) -> None:
    """Show what takes the space under PREFIX.

    The command lists the keys and bytes of each folder, as `du` does. It then lists the totals of keys, history,
    tombstones, expired values, locks, votes and other internal data. A size is the length of the keys plus the length
    of their values, for one replica.
    """
    refuse_inherited_fence("A usage report")
    report = UsageReport(prefix, limit or (JSON_FOLDERS if wants_json(options.output) else TABLE_FOLDERS))

    async def measure(store: Store, call_options: CallOptions) -> None:
        query = UsageQuery(prefix, depth, delimiter)
        stall = StallLimit(call_options.timeout_s or store.timeout_s)
        while True:
            report.add(page := await stall.read(partial(store.usage_page, query, timeout_s=call_options.timeout_s)))
            if page.next is None:
                return
            total = report.total
            progress.show(f"{total.count:,} records measured ({format_size(total.bytes)})", total.count, None)
            query = replace(query, cursor=page.next)

    with ProgressDisplay(quiet_s=PROGRESS_DELAY_S) as progress:
        run_request(options, measure, is_bulk=True)
    show_report(report, options.output)
