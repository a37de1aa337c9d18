"""The options and help text of the `top` command."""

import os
import shutil
import sys

import click
import msgspec

from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, connection_options, option, output_option
from kvstore.cli.common.terminal.output import show_fields

INTERVAL_S_MIN = 0.1
"""The shortest refresh interval. Each refresh causes a request to every member."""


@click.command("top")
@option("--keys", variable_prefix="KVSTORE_TOP_", is_flag=True, help="Show the busiest keys and prefixes instead.")
@option("--once", is_flag=True, help="Print the statistics once and exit. This is the default without a terminal.")
@option("--interval", type=DURATION, default="1s", help="Refresh interval, such as 500ms or 5s.")
@connection_options
@output_option("Output format. json prints the statistics once. [default: table, even to a pipe]")
@click.pass_obj
def top_command(options: CliOptions, keys: bool, once: bool, interval: float) -> None:
    """Show live request rates, latencies and slow nodes.

    The column `commit` is the latency of a disk write, `link` is the round-trip time to the nearest peer, and `lag` is
    the 99th percentile of the node's event loop delay. `errors` counts responses with a status of 500 or higher, and
    `denied` those with 401, 403 or 429. p50 and p99 are estimated from histogram buckets. Press q to quit.

    With --keys, the rates are estimated from a sample, and cover only what your token may read.
    """
    from kvstore.cli.commands.top.render import render_report  # noqa: PLC0415
    from kvstore.cli.commands.top.screen import show_live  # noqa: PLC0415 - `--help` must not load rich
    from kvstore.cli.commands.top.source import StatsSource  # noqa: PLC0415

    if interval < INTERVAL_S_MIN:
        raise click.BadParameter(f"the refresh interval must be at least {INTERVAL_S_MIN}s", param_hint="--interval")
    has_screen = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
    if has_screen and not once and options.output != "json":
        with_nodes(options, lambda nodes: show_live(StatsSource(nodes, of_keys=keys), interval))
        return
    report = with_nodes(options, lambda nodes: StatsSource(nodes, of_keys=keys).fetch_report())
    if options.output == "json":
        show_fields(msgspec.to_builtins(report), options.output)
    else:
        print(render_report(report, shutil.get_terminal_size().columns).plain)
