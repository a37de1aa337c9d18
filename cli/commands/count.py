"""The `count` command, which counts the keys with a prefix."""

import click

from kvstore.backends import prefixes, snapshots
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.keys.requests import run_request
from kvstore.cli.common.keys.results import key_count_progress, show_number
from kvstore.cli.common.options import KEY, DashArgumentCommand, file_option, option, request_options


@click.command("count", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@option("--snapshot", is_flag=True, help="Count the keys that existed at one moment.")
@file_option
@request_options
@click.pass_obj
def count_command(options: CliOptions, *, prefix: str, snapshot: bool) -> None:
    """Count the keys that start with PREFIX.

    Without --snapshot, the keys are counted page by page, so a key that moves may be counted twice or not at all.
    """
    refuse_inherited_fence("A count")
    if snapshot:
        snapshots.require_strong(options.consistency)
    with key_count_progress("counted") as on_progress:
        count = run_request(
            options,
            lambda store, call_options: prefixes.count(store, prefix, call_options, on_progress, snapshot=snapshot),
        )
    show_number({"prefix": prefix}, "count", count, options.output)
