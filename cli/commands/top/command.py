"""The command `top`."""

from __future__ import annotations

import os
import shutil
import sys

import click
import msgspec

from kvstore.cli.commands.top.source import StatsSource
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, connection_options, option, output_option
from kvstore.cli.common.output import show_fields

INTERVAL_S_MIN = 0.1
"""Each look is a question to every member."""


@click.command("top")
@option("--once", is_flag=True, help="Print one snapshot and end, as when piped.")
@option("--interval", type=DURATION, default="1s", help="Between two looks: 500ms, 5s.")
@connection_options
@output_option("Tables, also when piped; or one snapshot as JSON.")
@click.pass_obj
def top_command(options: CliOptions, once: bool, interval: float) -> None:
    """Show requests and times live, and which node is slow.

    `commit` is the time of a write to the disk, `link` a round trip to the nearest peer, `lag` how long the process
    keeps things waiting (99 of 100). Errors are answers with a status of 500 or more. p50 and p99 are estimated from
    the buckets of a histogram. q quits.
    """
    from kvstore.cli.commands.top.render import render_report  # noqa: PLC0415
    from kvstore.cli.commands.top.screen import show_live  # noqa: PLC0415 - help does not pay for drawing

    if interval < INTERVAL_S_MIN:
        raise click.BadParameter(f"it is {INTERVAL_S_MIN}s at least", param_hint="--interval")
    has_screen = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
    if has_screen and not once and options.output != "json":
        with_nodes(options, lambda nodes: show_live(StatsSource(nodes), interval))
        return
    report = with_nodes(options, lambda nodes: StatsSource(nodes).fetch_report())
    if options.output == "json":
        show_fields(msgspec.to_builtins(report), options.output)
    else:
        print(render_report(report, shutil.get_terminal_size().columns).plain)
