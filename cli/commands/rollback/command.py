"""The command line of `kvstore rollback`."""

from datetime import datetime

import click

from kvstore.cli.common.connect import with_client
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import if_match_option, parse_if_match, refuse_inherited_fence
from kvstore.cli.common.keys.results import write_result_fields
from kvstore.cli.common.options import KEY, DashArgumentCommand, timed_store_options
from kvstore.cli.common.terminal.confirmation import yes_option
from kvstore.cli.common.terminal.output import show_fields
from kvstore.cli.common.times import PAST_TIME


@click.command("rollback", cls=DashArgumentCommand)
@click.argument("key", type=KEY, required=False)
@click.argument("version", required=False)
@if_match_option
@click.option("--prefix", type=KEY, metavar="PREFIX", help="Roll back all keys that start with PREFIX.")
@click.option(
    "--to",
    type=PAST_TIME,
    help="With --prefix, the time to return to, such as '2026-05-04 09:30 UTC', or 1h30m for that long ago.",
)
@click.option("--dry-run", is_flag=True, help="With --prefix, print the whole plan and write nothing.")
@yes_option
@timed_store_options
@click.pass_obj
def rollback_command(
    options: CliOptions,
    *,
    key: str | None,
    version: str | None,
    if_match: str | None,
    prefix: str | None,
    to: datetime | None,
    dry_run: bool,
    yes: bool,
) -> ExitCode:
    """Restore an earlier value of KEY, or of all keys with a prefix.

    \b
      kvstore rollback KEY VERSION           restore a version from `kvstore history`
      kvstore rollback --prefix P --to TIME  undo the changes since TIME

    Old values are written as new versions, with their original expiry times. With --prefix, the command shows its
    plan, asks before it writes, and retries each request for 60s by default. It skips keys that change after the plan
    was made, or that a live registration or Consul session owns (exit code 4). It exits with code 1 if it cannot
    restore a key, or if the history may lack changes since TIME.
    """
    if not dry_run:
        refuse_inherited_fence("A rollback")
    if prefix is not None and to is not None and key is None and if_match is None:
        from kvstore.cli.commands.rollback.prefix import roll_back_prefix  # noqa: PLC0415 - `--help` starts faster

        return roll_back_prefix(options, prefix, to, dry_run=dry_run, yes=yes)
    if key is None or version is None or prefix is not None or to is not None or dry_run:
        raise click.UsageError(
            "Give either KEY VERSION [--if-match V], or --prefix P --to TIME [--dry-run]. Nothing was changed."
        )
    written = with_client(
        options,
        lambda client: client.rollback(key, version, if_match=parse_if_match(if_match), timeout=options.timeout),
        f"the rollback of {key!r}",
    )
    show_fields(write_result_fields(written), options.output)
    return ExitCode.DONE
